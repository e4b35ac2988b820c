"""What the optional features remember. `State` has one attribute for each, which only that feature changes.

Evaluation has its state in its own folder. Balancing keeps its state in `SizedTickets` and each worker's
`Speed`, and a failover needs only `CurrentIteration.unrecorded`.
"""

import math
from typing import NamedTuple

from backupsync.protocol.wire.messages import DataShard, Mobility
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.features.redistribution.global_batch import ProgramLimits
from backupsync_aggregator.round.features.streams.data_shard_handovers import DataShardHandovers
from backupsync_aggregator.round.features.streams.data_shard_positions import DataShardPositions
from backupsync_aggregator.round.features.streams.stream_states import SavedStream, StateHistory, StreamStarts
from backupsync_aggregator.round.workers.worker_state import Assignment


class AdaptiveWaitState:
    """The state with which `adaptiveWait` decides how long to wait for gradients beyond the first N."""

    def __init__(self) -> None:
        self.deadline: float | None = None
        """When an iteration that has N gradients stops waiting for more; None while it does not wait."""
        self.silent: frozenset[MemberId] = frozenset()
        """The workers that have missed two heartbeats, and are not waited for."""
        self.announcements = 0
        self.previous_arrival: tuple[float, Assignment] | None = None
        """When the previous iteration accepted its N-th gradient, and its assignment; None if divided."""


class RedistributionState:
    """What the policy Redistribute remembers across updates about the workers and the user's program."""

    def __init__(self, *, is_default: bool) -> None:
        self.is_default = is_default
        """Whether the job has the policy by default, and so is not warned where it cannot apply."""
        self.unresponsive: set[MemberId] = set()
        """The connected workers that have missed their heartbeats."""
        self.lagging: set[MemberId] = set()
        """The workers that are catching up with a stream. Empty unless enough others can train."""
        self.program_limits = ProgramLimits()
        self.most_live = 0
        """The most workers that were live at once. A worker that keeps reconnecting does not raise it."""
        self.most_live_since = -math.inf
        self.last_loss_at = -math.inf
        """When a loss was last counted. Workers lost right afterwards have probably died with that one."""
        self.has_own_loader = False
        """Whether a worker has computed a gradient and still reports no dataset."""

    @property
    def missing(self) -> set[MemberId]:
        """The workers that are connected, but whose examples others compute."""
        return self.unresponsive | self.lagging


class DataShardsState:
    """Each data shard's position, the rank that reads it, and what the workers have reported about it."""

    def __init__(self, positions: DataShardPositions, is_exact: bool | None, passes: int) -> None:
        self.positions = positions
        self.passes = passes
        """In a job without `epochs`, how many passes have begun. All data shards begin the next together."""
        self.has_next_pass = False
        """Whether a data shard has ended its current pass, and has examples for another."""
        self.handovers = DataShardHandovers(positions.total)
        self.is_exact = is_exact
        self.trial_index: int | None = None
        """The data shard whose worker is asked to test a restore, before the first exchange; or None."""
        self.obstacles: dict[MemberId, Mobility | None] = {}
        """For each live worker, why it cannot take over the data shards of others; None if it can."""
        self.obstacle: Mobility | None = None
        """The first reported of those obstacles, which is kept while no worker is live."""
        self.opened: dict[MemberId, set[DataShard]] = {}
        """The data shards that each worker has open at the right position, and so needs no state for."""
        self.last_readers: dict[int, int] = {}
        """For each data shard, the rank to which this aggregator last assigned one of its mini-batches."""
        self.unconfirmed: set[tuple[int, int]] = set()
        """(rank, data shard) for each handover whose worker has yet to report whether it was exact."""
        self.behind: list[int] = []
        """The data shards that cannot move and have fallen behind, for which the update waits."""
        self.waits = 0
        """How many of this aggregator's updates have waited for such a data shard."""
        self.waiting_since: float | None = None
        """Since when the job has waited for a lost worker that alone can read the data that it needs."""
        self.missing_reader = 0
        """The rank of that worker."""


class StreamPosition(NamedTuple):
    """A mini-batch of a stream, by its index, and the rank of the worker that has reached it."""

    ticket: int
    rank: int


class StreamsState:
    """A stream's saved states, its data shards, and the workers that are behind in it."""

    def __init__(self, saved: SavedStream) -> None:
        self.shared = StateHistory(saved.shared)
        self.data_shards: DataShardsState | None = None
        """None if the stream is not sharded."""
        self.starts = StreamStarts(saved)
        self.cannot_restart = False
        """Whether the stream, or one of its data shards, had no examples in a later pass."""
        self.has_reported_data_shard = False
        self.catching_up: dict[MemberId, tuple[int, int]] = {}
        """The mini-batch reached and the one needed, of each worker that is skipping far ahead."""
        self.furthest_read: StreamPosition | None = None
        """The highest mini-batch of a shared stream for which a worker has sent a gradient."""
        self.earliest_end: StreamPosition | None = None
        """The lowest mini-batch that a worker has found beyond the end of a shared stream."""
