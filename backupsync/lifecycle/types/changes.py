"""The keyword arguments of the planner's `update` functions, so that mypy checks their names and values.

Each class repeats the fields of one struct in `status.py`, which documents them. A test keeps the two equal.
"""

from typing import TypedDict

from backupsync import reasons
from backupsync.control_api import AggregatorStatus, AggregatorTiming, Desired
from backupsync.lifecycle.types.quota_order import QuotaWait
from backupsync.lifecycle.types.status import (
    AggregatorIntent,
    AggregatorMove,
    ChiefIntent,
    CrashNode,
    Downtime,
    GroupCrash,
    Halt,
    JobCondition,
    JobKey,
    JobPhase,
    MemberIntent,
    Migration,
    RankHistory,
    Relocation,
    Replacement,
    RestartIntent,
    RuleChoice,
    ScriptWait,
    ShardIntent,
    SlowAggregatorState,
    StartTimer,
    WorkerGroup,
)
from backupsync.lifecycle.types.time_account import TimeAccount
from backupsync.memory_needs import MemoryNeeds
from backupsync.reasons import Remark
from backupsync.stragglers import StragglerHistory


class JobStatusChanges(TypedDict, total=False):
    """New values for fields of `JobStatus`."""

    phase: JobPhase
    conditions: tuple[JobCondition, ...]
    members: tuple[MemberIntent, ...]
    ranks: tuple[RankHistory, ...]
    shards: tuple[ShardIntent, ...]
    shard_histories: tuple[RankHistory, ...]
    slow_shard_moves: tuple[tuple[int, float], ...]
    chief: ChiefIntent | None
    group: WorkerGroup
    aggregator: AggregatorIntent
    slow_aggregator: SlowAggregatorState
    key: JobKey
    restarts: tuple[RestartIntent, ...]
    moves: tuple[Migration, ...]
    relocations: tuple[Relocation, ...]
    last_placeholder: int
    noticed_nodes: tuple[str, ...]
    noticed_epoch: int
    stragglers: StragglerHistory
    straggler_rule: RuleChoice
    start_timer: StartTimer
    halt: Halt
    halting_since: float | None
    halted_at: float | None
    desired: Desired | None
    start_time: float | None
    active_seconds: float
    time: TimeAccount
    observed_at: float | None
    completion_time: float | None
    pending_since: float | None
    pending_told: tuple[str, ...]
    quota_wait: QuotaWait | None
    suspend_refused: bool
    evaluation_problem: str
    remarked: tuple[str, ...]
    left_out: int
    fault: str
    crash_nodes: tuple[CrashNode, ...]
    nodes_without_gpu: tuple[str, ...]
    gpu_problem: str
    memory_needs: MemoryNeeds | None
    scripts: ScriptWait | None
    remarks: tuple[Remark, ...]
    origin: str
    restored_as: str
    progress: AggregatorStatus | None


class RankHistoryChanges(TypedDict, total=False):
    """New values for fields of `RankHistory`. Its rank identifies it, and never changes."""

    attempts: int
    crashes: int
    trained_since: float | None
    trained_gradients: int
    pardoned: bool
    crashes_total: int
    crash_node: str
    commits_seen: int
    retry_at: float
    losses: int
    losses_total: int
    evictions: int
    gpu_failures: int
    start_failures: int
    restarts_total: int
    hung_attempt: int
    late_attempt: int
    start_seconds: float
    lost_since: float | None
    left_since: float | None
    pod_attempt: int
    replaced_pod: tuple[int, int]


class AggregatorIntentChanges(TypedDict, total=False):
    """New values for fields of `AggregatorIntent`."""

    attempt: int
    seen: bool
    history: RankHistory
    iteration: int
    durable: bool | None


class SlowAggregatorStateChanges(TypedDict, total=False):
    """New values for fields of `SlowAggregatorState`."""

    attempt: int
    reported: AggregatorTiming | None
    told: tuple[str, ...]
    move: AggregatorMove | None
    moved_at: tuple[float, ...]
    useless_moves: int


class WorkerGroupChanges(TypedDict, total=False):
    """New values for fields of `WorkerGroup`."""

    restarts: int
    refund_from: float | None
    crashes: tuple[GroupCrash, ...]
    interruptions: int
    unsaved_attempt: int
    awaits_save_error: bool
    iteration: int
    retry_at: float
    succeeded: tuple[int, ...]
    finished: tuple[int, ...]
    reported: str
    follows_hang: bool
    abandoned: tuple[int, ...]
    exited_at: float | None
    closing_since: float | None
    in_place: bool
    started_at: float | None
    previous_attempt: int
    unreachable_since: float | None
    failed_first: int | None
    stop_requests: int
    replacement: Replacement | None
    downtime: Downtime | None


class ScriptWaitChanges(TypedDict, total=False):
    """New values for fields of `ScriptWait`."""

    since: float
    announced: bool
    failure: tuple[reasons.Reason, str] | None
    empty_loop: str
    one_succeeded: bool
    closing_since: float | None
