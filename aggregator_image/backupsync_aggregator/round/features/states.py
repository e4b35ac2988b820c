"""What the optional features remember. `State` has one attribute for each, which only that feature changes.

Evaluation has its state in its own folder. Balancing keeps its state in `SizedTickets` and each worker's
`Speed`, and a failover needs only `CurrentIteration.unrecorded`.
"""

import math
from typing import NamedTuple

from backupsync.wire.messages import DataShard, Mobility
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.features.redistribution.global_batch import ProgramLimits
from backupsync_aggregator.round.features.streams.shard_positions import ShardPositions
from backupsync_aggregator.round.features.streams.shard_readers import ShardReaders
from backupsync_aggregator.round.features.streams.stream_states import SavedStream, StateHistory, StreamStarts
from backupsync_aggregator.round.workers.worker_state import Assignment


class AdaptiveWaitState:
    """The state with which `adaptiveWait` decides how long to wait for gradients beyond the first N."""

    def __init__(self) -> None:
        self.deadline: float | None = None
        """The time on the aggregator's clock, in seconds, at which an iteration that has N gradients stops
        waiting for more; None while it does not wait."""
        self.silent: frozenset[MemberId] = frozenset()
        """The workers that have missed two heartbeats, and are not waited for."""
        self.announcements = 0
        """How many times in the current iteration a worker has announced when it expects to finish its
        gradient."""
        self.previous_arrival: tuple[float, Assignment] | None = None
        """When the previous iteration accepted its N-th gradient, and that gradient's assignment. None
        without `adaptiveWait`, before the first update, and after one that fewer than N workers computed."""


class RedistributionState:
    """What the policy Redistribute remembers across updates about the workers and the user's program.

    With this policy, the remaining workers compute the examples of those that are missing.
    """

    def __init__(self, *, is_default: bool) -> None:
        self.is_default = is_default
        """Whether the job has the policy by default, and so is not warned where it cannot apply."""
        self.unresponsive: set[MemberId] = set()
        """The workers that are still connected but have missed their heartbeats, so that others compute their
        examples."""
        self.lagging: set[MemberId] = set()
        """The workers that are still skipping ahead in a streamed dataset, so that others compute their
        examples. Empty unless enough others can train."""
        self.program_limits = ProgramLimits()
        self.most_live = 0
        """The most workers that were live at once. A worker that keeps reconnecting does not raise it."""
        self.most_live_since = -math.inf
        self.last_loss_at = -math.inf
        """When a lost worker was last counted as a failure of the mini-batches that it was computing. Workers
        that are lost right afterwards have probably died with it, and are not counted again."""
        self.has_own_loader = False
        """Whether the script reads its own data, so that the job cannot choose a worker's examples. It is set
        once a worker has computed a gradient and still reports no dataset."""

    @property
    def missing(self) -> set[MemberId]:
        """The workers that are connected, but whose examples others compute.

        They have missed their heartbeats, or are still skipping ahead in a streamed dataset.
        """
        return self.unresponsive | self.lagging


class DataShardsState:
    """The state of a stream that is split among the workers into data shards.

    It has each data shard's position, the rank that reads it, and what the workers have reported about it.
    """

    def __init__(self, positions: ShardPositions, is_exact: bool | None, passes: int) -> None:
        self.positions = positions
        self.passes = passes
        """In a job without `epochs`, how many passes have begun. All data shards begin the next together."""
        self.has_next_pass = False
        """Whether a data shard has ended its current pass, and has examples for another."""
        self.readers = ShardReaders(positions.total)
        self.is_exact = is_exact
        """Whether a data shard continues with exactly the same examples after its saved state is loaded; None
        until a worker has tried."""
        self.trial_index: int | None = None
        """The index of the data shard whose worker is asked to test whether loading a saved `state_dict`
        continues with exactly the same examples; None if no test is due. The test precedes the first swap of
        data shards between a slow and a fast worker."""
        self.obstacles: dict[MemberId, Mobility | None] = {}
        """For each live worker, why it cannot take over the data shards of others; None if it can."""
        self.obstacle: Mobility | None = None
        """The first reported reason why workers cannot take over each other's data shards; None if they can.
        It is kept while no worker is live."""
        self.opened: dict[MemberId, set[DataShard]] = {}
        """For each worker, the data shards that it has open at the right position, so that it need not be
        sent their saved state."""
        self.last_readers: dict[int, int] = {}
        """For each data shard, the rank to which this aggregator last assigned one of its mini-batches."""
        self.unconfirmed: set[tuple[int, int]] = set()
        """(rank, data shard) for each worker that has taken over a data shard, and has yet to report whether
        it continued with exactly the same examples."""
        self.behind: list[int] = []
        """The data shards that cannot move and have fallen behind, so that the current update waits for
        them."""
        self.waits = 0
        """How many of this aggregator's updates have waited for such a data shard."""
        self.waiting_since: float | None = None
        """Since when the job has waited for a lost worker, because only that worker can read the data that it
        needs; None if it does not wait."""
        self.missing_reader = 0
        """The rank of that worker."""


class StreamPosition(NamedTuple):
    """A mini-batch of a stream, by its index, and the rank of the worker that has reached it."""

    ticket: int
    rank: int


class StreamsState:
    """What the aggregator knows about the workers' progress through a streamed (iterable) dataset.

    That is the stream's saved states, its data shards, and the workers that are behind in it.
    """

    def __init__(self, saved: SavedStream) -> None:
        self.shared = StateHistory(saved.shared)
        """The saved `state_dict`s of a streamed dataset that is not sharded, so that every worker reads the
        same stream."""
        self.shards: DataShardsState | None = None
        """The progress and the readers of the stream's data shards. None if the stream is not sharded."""
        self.starts = StreamStarts(saved)
        self.cannot_restart = False
        """Whether the stream, or one of its data shards, had no examples in a later pass."""
        self.has_reported_shard = False
        """Whether a worker has told this aggregator that it reads a data shard."""
        self.catching_up: dict[MemberId, tuple[int, int]] = {}
        """The workers that are skipping far ahead in a streamed dataset to reach their mini-batch. Each has
        the number of the mini-batch that it has reached, and of the one that it needs."""
        self.furthest_read: StreamPosition | None = None
        """The highest mini-batch of a shared stream for which a worker has sent a gradient; None before the
        first gradient."""
        self.earliest_end: StreamPosition | None = None
        """The lowest mini-batch that a worker has found missing, because a shared stream had ended before it;
        None if no worker has reached the end."""
