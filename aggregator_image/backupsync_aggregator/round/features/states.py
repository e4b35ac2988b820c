"""What the optional features remember. `State` has one attribute for each, which only that feature changes.

Evaluation has its state in its own folder. Balancing keeps its state in `SizedTickets` and each worker's
`Speed`, and a failover needs only `CurrentIteration.unrecorded`.
"""

import math
from typing import Literal

from backupsync.wire.messages import DataShard, Mobility
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.features.redistribution.global_batch import ProgramLimits
from backupsync_aggregator.round.features.streams.shard_positions import ShardPositions
from backupsync_aggregator.round.features.streams.shard_readers import ShardReaders
from backupsync_aggregator.round.features.streams.stream_states import SavedStream, StateHistory
from backupsync_aggregator.round.workers.worker_state import Assignment

Obstacle = Mobility | Literal["older-image"]
"""Why a worker cannot read the data shards of others. It is never `movable`."""


class AdaptiveWaitState:
    """What `adaptiveWait` knows about the gradients that are still being computed."""

    def __init__(self) -> None:
        self.deadline: float | None = None
        """While the iteration has N gradients and waits for more, when it stops waiting."""
        self.silent: frozenset[MemberId] = frozenset()
        """The workers that have missed two heartbeats, and are not waited for."""
        self.announcements = 0
        """How many finishes have been announced in the current iteration."""
        self.previous_arrival: tuple[float, Assignment] | None = None
        """When the previous iteration accepted its N-th gradient, and that gradient's assignment."""


class RedistributionState:
    """What the policy Redistribute knows about the workers and the program. It outlives a `GlobalBatch`."""

    def __init__(self) -> None:
        self.unresponsive: set[MemberId] = set()
        """The live workers that count as missing, because they are silent."""
        self.lagging: set[MemberId] = set()
        """The live workers that count as missing, because they are catching up while others can train."""
        self.program_limits = ProgramLimits()
        self.last_loss_at = -math.inf
        """When the loss of a worker was last counted against its mini-batches."""
        self.has_own_loader = False
        """Whether a worker has computed a gradient, and still reports no dataset."""

    @property
    def missing(self) -> set[MemberId]:
        """The live workers whose mini-batches are redistributed."""
        return self.unresponsive | self.lagging


class ChiefState:
    """What the round knows about the job's chief."""

    def __init__(self) -> None:
        self.is_awaited = False
        """Whether the chief has yet to publish the parameters of the current iteration."""
        self.mean_loss: float | None = None
        """The loss of the last update, which the workers' scripts receive too."""
        self.whole_passes = False
        """Whether the chief starts each pass, perhaps on another dataset, whose length its workers check."""
        self.total_steps: int | None = None
        """How many steps the script will train, if it has said so."""


class DataShardsState:
    """The data shards of a sharded stream, their readers, and what the workers have reported about them."""

    def __init__(self, positions: ShardPositions, is_exact: bool | None) -> None:
        self.positions = positions
        self.readers = ShardReaders(positions.total)
        self.is_exact = is_exact
        """Whether a restored data shard continues with the same examples; None until a worker has tried."""
        self.trial_index: int | None = None
        """The data shard whose reader is asked to try that, before the first handover for balance."""
        self.obstacles: dict[MemberId, Obstacle | None] = {}
        """What each live worker has reported; None if it can read any data shard."""
        self.obstacle: Obstacle | None = None
        """The first of those. It stays while no worker is live."""
        self.opened: dict[MemberId, set[DataShard]] = {}
        """The data shards in which each worker has found its place, so that it needs no state."""
        self.last_readers: dict[int, int] = {}
        """The rank that has had the latest ticket of each data shard from this aggregator."""
        self.unconfirmed: set[tuple[int, int]] = set()
        """The rank and the data shard of each handover whose exactness has not been reported."""
        self.waiting_since: float | None = None
        """Since when the only data that is left waits for a lost worker."""


class StreamsState:
    """The saved states of the job's stream, its data shards, and the workers that are behind in it."""

    def __init__(self, saved: SavedStream) -> None:
        self.shared = StateHistory(saved.shared)
        """The states of a stream that all workers share."""
        self.shards: DataShardsState | None = None
        """Set if the stream is sharded, unless the job has a chief."""
        self.has_reported_shard = False
        """Whether a worker has told this aggregator that it reads a data shard."""
        self.catching_up: dict[MemberId, tuple[int, int]] = {}
        """The workers that are far behind in their stream, with their position and their target."""
