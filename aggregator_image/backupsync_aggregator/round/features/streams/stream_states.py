"""Keeps the states from which a worker can continue a stream. Only workers can decode them."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

MAX_WAITING_STATES: Final = 8
"""The most states that are kept until every mini-batch before them is finished. Later ones are ignored."""


@dataclass(frozen=True, slots=True)
class SavedState:
    """A stream's state, from which mini-batch `first` and all later ones can be read."""

    first: int
    data: bytes


@dataclass(frozen=True, slots=True)
class SavedShard:
    """How far a rank's shard has been trained on, and a state before that."""

    position: int
    state: SavedState | None


@dataclass(frozen=True, slots=True)
class SavedStream:
    """What a checkpoint holds of a stream."""

    shared: SavedState | None = None
    shards: dict[int, SavedShard] = field(default_factory=dict)


class StreamStart(NamedTuple):
    """Where a worker that has joined continues."""

    state: bytes
    shard_position: int | None = None


class _States:
    """The latest state before a position that only rises, and those after it."""

    def __init__(self, saved: SavedState | None) -> None:
        self._states = [] if saved is None else [saved]

    def before(self, position: int) -> SavedState | None:
        usable = (state for state in self._states if state.first <= position)
        return max(usable, key=lambda state: state.first, default=None)

    def add(self, new: SavedState, position: int) -> None:
        self._states = [new, *(state for state in self._states if state.first != new.first)]
        latest = self.before(position)
        waiting = [state for state in self._states if state.first > position]
        waiting.sort(key=lambda state: state.first)
        self._states = [*filter(None, [latest]), *waiting[:MAX_WAITING_STATES]]


class StreamStates:
    """The states of a stream that all workers share, or those of each rank's shard."""

    def __init__(self, saved: SavedStream) -> None:
        self._shared = _States(saved.shared)
        self._shards = {rank: _States(shard.state) for rank, shard in saved.shards.items()}
        self._positions = {rank: shard.position for rank, shard in saved.shards.items()}
        """For each rank, the first mini-batch of its shard that is in no update."""
        self._reads: dict[int, dict[int, int]] = {}
        """For each rank, its shard's position after each ticket that it has read since the last update."""

    def add_shared(self, state: SavedState, first_unfinished: int) -> None:
        """Keep a state of the shared stream."""
        self._shared.add(state, first_unfinished)

    def add_shard(self, rank: int, state: SavedState) -> None:
        """Keep a state of a rank's shard."""
        self._shards.setdefault(rank, _States(None)).add(state, self._positions.get(rank, 0))

    def note_read(self, rank: int, ticket: int, position: int) -> None:
        """Note where a worker's shard continues if the gradient of `ticket` is applied."""
        self._reads.setdefault(rank, {})[ticket] = position

    def note_applied(self, gradients: Iterable[tuple[int, int]]) -> None:
        """Advance the shards whose gradients are in an update. Each is a rank and a ticket."""
        if not self._reads:
            return
        for rank, ticket in gradients:
            if (position := self._reads.get(rank, {}).get(ticket)) is not None:
                self._positions[rank] = position
        # Only a rank's latest ticket can still be in a later update.
        self._reads = {rank: dict([reads.popitem()]) for rank, reads in self._reads.items()}

    def start_of(self, rank: int, first_unfinished: int) -> StreamStart | None:
        """Return where a worker of this rank continues, or None if it has to read from the start."""
        shard = self._saved_shard(rank)
        if shard.state is not None:
            return StreamStart(shard.state.data, shard.position)
        shared = self._shared.before(first_unfinished)
        return None if shared is None else StreamStart(shared.data)

    def saved(self, first_unfinished: int) -> SavedStream:
        """Return the states for a checkpoint."""
        shards = {rank: self._saved_shard(rank) for rank in self._shards}
        return SavedStream(self._shared.before(first_unfinished), shards)

    def _saved_shard(self, rank: int) -> SavedShard:
        position = self._positions.get(rank, 0)
        return SavedShard(position, self._shards[rank].before(position) if rank in self._shards else None)
