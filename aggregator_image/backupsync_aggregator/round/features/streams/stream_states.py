"""Keeps the states from which a worker can continue a stream. Only workers can load them."""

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
    """What a checkpoint holds of one data shard."""

    position: int
    """The first mini-batch that is neither in an update nor left out."""
    state: SavedState | None
    """A state before `position`."""
    finished: tuple[int, ...] = ()
    """The later mini-batches that are in an update or left out."""
    trained: int | None = None
    """The number of its mini-batches that are in an update. Older checkpoints lack it."""


@dataclass(frozen=True, slots=True)
class SavedStream:
    """What a checkpoint holds of a stream."""

    shared: SavedState | None = None
    shards: dict[int, SavedShard] = field(default_factory=dict)
    """The data shards by index. Older checkpoints have only those for which a worker has sent a state."""
    total: int | None = None
    """The number of data shards; None if all workers share the stream, and in older checkpoints."""
    is_exact: bool | None = None
    """Whether a restored data shard continues with the same examples; None until a worker has tried."""


class StreamStart(NamedTuple):
    """Where a worker that has joined continues."""

    state: bytes
    shard_position: int | None = None


class StateHistory:
    """A stream's latest state before a position that only rises, and the states after that position."""

    def __init__(self, saved: SavedState | None = None) -> None:
        self._states = [] if saved is None else [saved]

    def before(self, position: int) -> SavedState | None:
        """Return the latest state from which mini-batch `position` can be read."""
        usable = (state for state in self._states if state.first <= position)
        return max(usable, key=lambda state: state.first, default=None)

    def add(self, new: SavedState, position: int) -> None:
        """Keep a state. `position` is the first mini-batch that may still have to be read."""
        self._states = [new, *(state for state in self._states if state.first != new.first)]
        latest = self.before(position)
        waiting = [state for state in self._states if state.first > position]
        waiting.sort(key=lambda state: state.first)
        self._states = [*filter(None, [latest]), *waiting[:MAX_WAITING_STATES]]
