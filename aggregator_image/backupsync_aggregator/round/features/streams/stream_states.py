"""Keeps the states from which a worker can continue a stream. Only workers can load them."""

from dataclasses import dataclass, field
from typing import Final

from backupsync import reasons
from backupsync.protocol.wire.stream_start import DIGEST_BYTES, SAVED_EXAMPLES, is_other_start
from backupsync_aggregator.round.events import StreamStarted

ESTIMATED_POSITIONS: Final = reasons.Remark(
    reasons.SHARE_TAKEN_OVER,
    "the checkpoint does not say how far each data shard of the stream was read, so the job estimates that, "
    "and some examples are repeated or skipped",
    "no action is needed; later checkpoints say it",
)
SHARED: Final = -1
"""Stands for a stream that all workers share, where the index of a data shard is expected."""
MAX_WAITING_STATES: Final = 8
"""The most states that are kept beyond an unfinished mini-batch, where they cannot be used yet."""


@dataclass(frozen=True, slots=True)
class SavedState:
    """A streamed dataset's serialized `state_dict`, from which mini-batch `first` and later can be read."""

    first: int
    data: bytes


@dataclass(frozen=True, slots=True)
class SavedDataShard:
    """A checkpoint's record of how far one data shard has been trained on."""

    position: int
    """The first mini-batch that is still to be trained on. Earlier ones are applied or given up."""
    state: SavedState | None
    """The latest state from which `position` can be read, if a worker has sent one."""
    finished: tuple[int, ...]
    """The later mini-batches that are already applied or given up."""
    trained: int


@dataclass(frozen=True, slots=True)
class SavedStream:
    """What a checkpoint holds in order to continue a streamed dataset: its saved states and positions."""

    shared: SavedState | None = None
    shards: dict[int, SavedDataShard] = field(default_factory=dict)
    total: int | None = None
    """The number of data shards; None if all workers share the stream."""
    is_exact: bool | None = None
    """Whether a data shard continues with the same examples after a restore; None until one was tried."""
    passes: int = 1
    """In a job without `epochs`, how many passes over the data shards have begun."""
    starts: dict[int, bytes] | None = field(default_factory=dict)
    """The hashes of the first examples, by data shard or under `SHARED`; None if they vary each time."""
    seeds: dict[int, bytes] = field(default_factory=dict)
    """For each of `starts`, the hash of the seeds with which it was read."""


class StreamStarts:
    """The fingerprint of a stream: the hashes of its first examples, or of each data shard's."""

    def __init__(self, saved: SavedStream) -> None:
        self.digests = None if saved.starts is None else dict(saved.starts)
        """As in `SavedStream.starts`."""
        self.seeds = dict(saved.seeds)
        self.unchecked = dict(saved.starts or {})
        """Those of the checkpoint that no worker has compared with its own stream yet."""
        self.latest: StreamStarted | None = None
        """The last complete report, with which the next one is compared."""
        self.is_comparable = True
        """False if the workers' streams may differ on purpose: training feeds them, or a script switches."""

    def add(self, key: int, digests: bytes, seeds: bytes) -> None:
        """Record a worker's hashes. If they contradict another's, the stream has no fingerprint."""
        self.is_comparable = self.is_comparable and bool(digests)
        if self.digests is None:
            return
        new = digests[: SAVED_EXAMPLES * DIGEST_BYTES]
        shorter, longer = sorted((self.digests.get(key, b""), new), key=len)
        if not digests or is_other_start(shorter, longer):
            self.digests = None
        else:
            self.digests[key] = longer
            self.seeds.setdefault(key, seeds)

    def forget(self) -> None:
        """Forget the fingerprint, because the data has changed."""
        self.digests = {} if self.is_comparable else None
        self.seeds = {}
        self.unchecked = {}
        self.latest = None


class StateHistory:
    """A stream's latest state before the first unfinished mini-batch, and a few after that."""

    def __init__(self, saved: SavedState | None = None) -> None:
        self._states = [] if saved is None else [saved]

    def before(self, position: int) -> SavedState | None:
        """Return the stream's latest saved state from which mini-batch `position` can be read, or None."""
        usable = (state for state in self._states if state.first <= position)
        return max(usable, key=lambda state: state.first, default=None)

    def add(self, new: SavedState, position: int) -> None:
        """Store a state, and discard useless ones; `position` is the first mini-batch that may be read."""
        self._states = [new, *(state for state in self._states if state.first != new.first)]
        latest = self.before(position)
        waiting = [state for state in self._states if state.first > position]
        waiting.sort(key=lambda state: state.first)
        self._states = [*filter(None, [latest]), *waiting[:MAX_WAITING_STATES]]
