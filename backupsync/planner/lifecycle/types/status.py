"""The planner's stored state of a job: `JobStatus`, at the end of this module, and its parts.

`JobStatus` is persisted before the actions run, so a crash in between neither loses nor repeats them. The
local backend stores it in a file, the operator in the custom resource's status. Times are Unix seconds,
and those that a timer counts from are declared as `Timestamp`.
"""

from typing import Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.analysis.memory_needs import MemoryNeeds
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.quota_order import QuotaWait
from backupsync.planner.lifecycle.types.time_account import TimeAccount
from backupsync.planner.stragglers.types import StragglerHistory
from backupsync.planner.timestamps import Timestamp
from backupsync.protocol.control_api import (
    SHARD_LOST,
    AggregatorStatus,
    AggregatorTiming,
    Desired,
    PartStatus,
)
from backupsync.reasons import Remark
from backupsync.spec.stragglers import StragglerRule

JobPhase = Literal["Pending", "Running", "Suspended", "Succeeded", "Failed"]
Halt = Literal["", "Suspended", "Stopped"]
RelocationStage = Literal["Reserving", "Stopping", "Starting", "Backoff"]


class MemberIntent(Struct, frozen=True, kw_only=True):
    """A worker that should exist."""

    rank: int
    attempt: int
    candidate: bool = False
    seen: bool = False
    """Whether the replica has ever been observed. If it is missing now, it must be replaced."""
    joined: bool = False
    """Whether it has ever joined. If the current aggregator does not list it, it is unresponsive."""
    joined_start: int = 0
    """The number of its in-place restarts when it last joined."""
    starts: int = 0
    """The in-place restarts that were requested or counted. A higher observed number shows a new one."""
    running_since: Timestamp | None = None
    """Since when the worker has been running without joining."""
    dismissed: bool = False
    """Whether an aggregator has told it to exit although the job continues. Its exit is then no crash."""
    after_loop: bool = False
    """Whether its script is running the code after its training loop, for which the job waits."""
    avoid: tuple[str, ...] = ()
    """Nodes to avoid if possible. A pod that starts beside a straggler must not run on the first."""
    pod_attempt: int = 0
    """In a DDP job, the attempt in which the pod was created; 0 means the current `attempt`."""
    supervised: bool = False
    """In a DDP job, whether the pod's supervisor has reported, or waits for orders. Only then does the pod
    stay through a restart. A pod that is created with this flag starts its ranks only when it is told to.
    """

    @property
    def id(self) -> ReplicaId:
        """The ID of the worker's pod or process."""
        return ReplicaId("worker", self.rank, self.pod_attempt or self.attempt)


class ShardIntent(Struct, frozen=True, kw_only=True):
    """A shard that should exist."""

    index: int
    attempt: int
    candidate: bool = False
    """Whether it runs beside the old shard of its index, until it has received that shard's state."""
    seen: bool = False
    joined: bool = False
    """Whether the shard has ever connected to an aggregator, even if it is disconnected now."""
    silent_since: Timestamp | None = None
    """Since when it has been running without a connection to the current aggregator."""
    leaves: str = ""
    """The node that the shard was moved away from, and on which its pod must not run; empty for none."""
    avoid: tuple[str, ...] = ()
    moves: int = 0
    """How many replacements have been started for it, which determines the backoff before the next."""
    moved_at: Timestamp | None = None
    """When the latest replacement for this shard was requested or given up; None if there was none."""
    told: tuple[str, ...] = ()
    """The reasons of the events that were emitted since the shard became slow."""
    follows_workers: bool = False
    """Whether the shard is deliberately placed on a node that runs one of the job's workers."""
    target: str = ""
    """The node, chosen among those of the job's workers, that the shard's pod prefers; empty for none."""
    requires_target: bool = False
    """Whether the pod must run on `target`, because it was created to move the shard there."""
    tried: tuple[str, ...] = ()
    """The workers' nodes to which it has tried to move, or is moving. They are not tried again."""

    @property
    def id(self) -> ReplicaId:
        """The ID of the shard's pod or process."""
        return ReplicaId("shard", self.index, self.attempt)


class DefaultShards(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of shards that the job has only by default, and may therefore give up."""

    mebibytes: int = 0
    """The memory that each new shard requests, by the aggregator's highest estimate; 0 if there is none."""
    blocked_since: Timestamp | None = None
    """Since when the shards have been holding up this job or another one; None while they are not."""
    restart_from: int = 0
    """The attempt of the aggregator that must exit so that the shards can change; 0 for none."""
    cause: str = ""
    """Why the job is giving up its shards, or has done so; empty while it keeps them."""
    is_given_up: bool = False


class RestartIntent(Struct, frozen=True, kw_only=True):
    """A request for an in-place restart, complete once the worker has had more than `start` of them."""

    rank: int
    attempt: int
    start: int


class Migration(Struct, frozen=True, kw_only=True):
    """The migration of a worker off a node that is about to be terminated."""

    rank: int
    attempt: int
    successor: int
    """The attempt of the new pod; 0 during the backoff after one has failed."""
    at: Timestamp
    """When the new pod was requested, or the backoff began."""
    tries: int = 1
    running_since: Timestamp | None = None


class Relocation(Struct, frozen=True, kw_only=True):
    """A move of the aggregator. It must stop before its successor starts, so a placeholder goes first."""

    attempt: int
    """The attempt of the aggregator that is being moved, or in the stage Starting, of its successor."""
    stage: RelocationStage
    since: Timestamp
    cause: str = ""
    nodes: tuple[str, ...] = ()
    """The node that the aggregator is to leave."""
    placeholder: int = 0
    """The number of the placeholder pod that should exist; 0 for none."""
    tries: int = 1

    @property
    def has_stopped(self) -> bool:
        """Whether the aggregator has been told to stop, and its successor has no node yet."""
        return self.stage in ("Stopping", "Starting")


class RankHistory(Struct, frozen=True, kw_only=True):
    """The failure counts and timers of a rank, a shard or the aggregator, which outlast a replacement."""

    rank: int
    attempts: int = 0
    crashes: int = 0
    """The crashes that count against backoffLimit. Training for a while without one resets them."""
    trained_since: Timestamp | None = None
    """When the first gradient after the last crash was seen; None again once `crashes` is reset."""
    trained_gradients: int = 0
    pardoned: bool = False
    """Whether the next gradient resets `crashes` at once, because a suspect mini-batch was skipped."""
    crashes_total: int = 0
    crash_node: str = ""
    """The node of the rank's latest crash; empty if it has not crashed, and in a local run."""
    commits_seen: int = 0
    """How many gradients the rank's current worker had delivered to the aggregator at the last reconcile."""
    retry_at: Timestamp = 0.0
    """The Unix time before which a failed replica is not started again (exponential backoff)."""
    losses: int = 0
    """The consecutive disruptions. They delay the next start, but do not count against backoffLimit."""
    losses_total: int = 0
    """All disruptions other than evictions. It is never reset."""
    evictions: int = 0
    """The total number of the rank's evictions, preemptions and node shutdowns. It is never reset."""
    gpu_failures: int = 0
    """How many pods in a row could not use their GPU. They count as disruptions, and not as crashes."""
    start_failures: int = 0
    """How many new workers in a row failed before their first gradient, after the job had trained."""
    restarts_total: int = 0
    hung_attempt: int = 0
    """The attempt that hung, until its exit is examined. If its node was down, the crash is taken back."""
    late_attempt: int = 0
    """The attempt that was stopped before it joined, until an event has reported the end of its log."""
    start_seconds: float = 0.0
    """How long the latest worker took from running to joining; 0 if none has joined."""
    lost_since: Timestamp | None = None
    """Since when the rank has not responded although its replica runs."""
    left_since: Timestamp | None = None
    """When its exit was first seen. It times the wait for the aggregator to say if training is over."""
    pod_attempt: int = 0
    """In a DDP job, the attempt in which the latest pod was created; 0 means `attempts`."""
    replaced_pod: tuple[int, int] = (0, 0)
    """In a DDP job, the first and the last attempt that ran in the previous pod."""

    @property
    def latest_pod(self) -> int:
        """The attempt in which the latest pod was created, as in its name."""
        return self.pod_attempt or self.attempts


class CrashNode(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node on which workers have crashed or hung, and the latest such crash."""

    node: str
    rank: int
    attempt: int = 0
    steps: int = 0
    """The training steps that the worker of the latest crash on this node had completed since its start."""
    at: Timestamp
    previous_at: Timestamp
    """The time of the crash before the latest one, or `at` if there was none."""
    crashes: int = 0
    """It is reset when the crashed rank trains here again, or when the node becomes suspected."""
    unexplained: int = 0
    """How many crashes in a row may be the node's fault, because nothing else explains them."""
    trained_since: Timestamp | None = None
    """Since when a later worker of the crashed rank has been training."""
    suspected: bool = False


class AggregatorIntent(Struct, frozen=True, kw_only=True):
    """The job's latest aggregator. A field is stored only if `stored_status.FLAT_FIELDS` lists it."""

    attempt: int = 0
    """The aggregator's epoch; 0 before the first start."""
    seen: bool = False
    history: RankHistory = RankHistory(rank=0)
    iteration: int = 0
    """The highest iteration at which one failed or was lost. Only training beyond it resets crashes."""
    durable: bool | None = None
    """Whether it was started with storage that outlives it; None if that is unknown, and in a DDP job."""


class AggregatorMove(Struct, frozen=True, kw_only=True):
    """The move of a slow aggregator to another node, from its request until its effect is known."""

    node: str
    timing: AggregatorTiming
    workers: int
    """N + b when the move was requested. If that changes, the timings cannot be compared."""
    successor: int = 0
    """The attempt that has taken over; 0 until one has."""


class SlowAggregatorState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored record of a slow aggregator: the events emitted about it, and its moves to other nodes."""

    attempt: int = 0
    """The attempt that is slow, or has yet to be compared with the slow one that it replaced; or 0."""
    reported: AggregatorTiming | None = None
    """The timings that the condition SlowAggregator shows; None while the aggregator is not slow."""
    told: tuple[str, ...] = ()
    """The reasons of the events that were emitted about the current slowdown."""
    move: AggregatorMove | None = None
    moved_at: tuple[Timestamp, ...] = ()
    """The times of the moves within the last `stragglers.budget.periodSeconds`."""
    useless_moves: int = 0


class Replacement(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """New pods for some workers of a DDP job, which start while the old ones still hold their nodes."""

    purpose: Literal["Straggler", "Notice", "Restart"]
    """With Restart, all ranks restart anyway, and the workers move only if there is room at once."""
    cause: str
    ranks: tuple[int, ...]
    nodes: tuple[str, ...] = ()
    """The nodes that the workers are leaving, on which their new pods must not run."""
    avoid: tuple[str, ...] = ()
    pods: tuple[MemberIntent, ...] = ()
    """One new pod for each worker that is being replaced; empty during a backoff."""
    must_leave: tuple[int, ...] = ()
    """The ranks whose crashes would fail the job. Their pods may go before the new ones have a node."""
    stage: Literal["Starting", "Stopping", "Backoff"] = "Starting"
    """In the stage Stopping, the old ranks have been asked to stop after their current step."""
    since: Timestamp
    tries: int = 1


class Downtime(Struct, frozen=True, kw_only=True):
    """A period in which a restart of its ranks keeps a DDP job from training, with its cause."""

    since: Timestamp
    cause: str
    later_cause: str = ""
    """The cause of the latest restart, if there was another before training resumed."""


class GroupCrash(Struct, frozen=True, kw_only=True):
    """A crash that has restarted the workers of a DDP job."""

    iterations: int
    """The iterations between the latest start or restart and the crash."""
    rank: int | None = None
    """None if several ranks have crashed, or if it is unknown which."""


class WorkerGroup(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a DDP job's workers, which always restart together.

    The counts of restarts and interruptions, the crashes and the record of failed saves outlast a restart.
    The other fields describe the current attempt.
    """

    restarts: int = 0
    """The restarts that count against backoffLimit. Training refunds them, unless a crash repeats."""
    refund_from: float | None = None
    """The job's training time at which the current period of `REFUND_SECONDS` began."""
    crashes: tuple[GroupCrash, ...] = ()
    """The last few crashes, the oldest first. They show if the script always fails at the same point."""
    interruptions: int = 0
    """The external restarts before any training. They count against backoffLimit until it trains."""
    unsaved_attempt: int = 0
    """The latest attempt that is known to have ended without saving. That is not reported again."""
    awaits_save_error: bool = False
    """Whether the warning about a failed save names only a lost peer, so that the real error may follow."""
    iteration: int = 0
    """The iteration that the DDP job had reached when its workers last started or restarted."""
    retry_at: Timestamp = 0.0
    succeeded: tuple[int, ...] = ()
    """The ranks whose script has succeeded. Their pods may be deleted before the job ends."""
    finished: tuple[int, ...] = ()
    """The ranks whose script has returned by itself. Losing such a pod does not restart the job."""
    unconfirmed: tuple[int, ...] = ()
    """The ranks in `succeeded` whose worker has not confirmed the copy of its files by exiting with 0."""
    reported: str = ""
    """The reason of the event that was emitted for the current hang."""
    follows_hang: bool = False
    """Whether a crash, a hang or a lost node has blocked the old ranks, which then cannot save."""
    abandoned: tuple[int, ...] = ()
    """The ranks that had stopped responding. Their old pods are killed without a grace period."""
    exited_at: Timestamp | None = None
    """When a failure was first observed. It times the wait that shows which rank failed first."""
    closing_since: Timestamp | None = None
    """Since when the job has been waiting only for the aggregator's final status."""
    in_place: bool = False
    """Whether the latest restart reuses pods, whose supervisors start the ranks when they are told to."""
    started_at: Timestamp | None = None
    """When the pods were told to start their ranks, in a restart in place."""
    previous_attempt: int = 0
    """The last earlier attempt in which the ranks may have been started; 0 for none."""
    unreachable_since: Timestamp | None = None
    """Since when a restart in place has been waiting for an aggregator to relay the order to start."""
    failed_first: int | None = None
    """The rank whose crash or hang caused the latest restart, if it has kept its pod."""
    stop_requests: int = 0
    """How often the ranks were asked to stop for a replacement. It also identifies the latest request."""
    suspended_by_user: bool = False
    """Whether the spec has suspended the DDP job, which then resumes with the current version of its code."""
    replacement: Replacement | None = None
    downtime: Downtime | None = None
    """The period from a restart until the next iteration."""

    @property
    def awaits_start(self) -> bool:
        """Whether a DDP job restarts inside its pods, and has yet to tell them to start the ranks."""
        return self.in_place and self.started_at is None


class ScriptWait(Struct, frozen=True, kw_only=True):
    """The state of a job that has finished training, while scripts run the code after their loops."""

    since: Timestamp
    announced: bool = False
    failure: tuple[reasons.Reason, str] | None = None
    """The reason and the message of the first failure of a script after its loop."""
    empty_loop: str = ""
    """The first failure of a script whose loop ran no step. It fails the job only if none succeeds."""
    one_succeeded: bool = False
    closing_since: Timestamp | None = None
    """Since when the job has been waiting only for the aggregator's final status."""


class JobKey(Struct, frozen=True, kw_only=True):
    """What the operator stores about the authentication key that a job's pods got from their Secret."""

    id: str = ""
    """The ID of the pods' key. After a restore, it can be empty until the aggregator accepts a request."""
    renewed: bool = False
    """Whether the job has had a new key, whose Secret's name ends with `id`, unlike the first one's."""
    refused: bool = False
    """Whether the aggregator rejects a key that seems unchanged, as when the Secret was replaced."""
    restarts_from: int | None = None
    """The iteration at which the job began to restart with a new key, while it does so."""


class RuleChoice(Struct, frozen=True, kw_only=True):
    """Which rule decides when a job's slow workers are replaced (Threshold or BreakEven), and why."""

    rule: StragglerRule = StragglerRule.THRESHOLD
    reason: str = ""
    """Why the job uses `rule`, as a clause that can follow `because`; empty before the first plan."""


class StartTimer(Struct, frozen=True, kw_only=True):
    """Measures how long a job's workers take to start."""

    seconds: float = 0.0
    """How long the latest start took, from when all were scheduled until an iteration was complete."""
    pull_seconds: float = 0.0
    """The part of `seconds` in which pods pulled their images and ran their init containers."""
    pulling_seconds: float = 0.0
    """The seconds of pulls and init containers so far, for the workers that are starting now."""
    is_pulling: bool = False
    """Whether a pod was still pulling or initializing at the last reconcile."""
    timed_attempts: int = 0
    """The sum of the workers' attempts at the last measured start. Every new worker changes it."""
    since: Timestamp | None = None
    """When all the workers that are starting now had been scheduled."""
    iteration: int | None = None
    """The iteration at which all new workers had joined. The timing ends with the next one."""

    @property
    def load_seconds(self) -> float:
        """What a start takes once the pod has pulled its image and run its init containers."""
        return max(0.0, self.seconds - self.pull_seconds)


ConditionType = Literal[
    "Accepted",
    "Ready",
    "Suspended",
    "Succeeded",
    "Failed",
    "StragglersPresent",
    "MetricsAvailable",
    "CrashLooping",
    "WellSplit",
    "SlowShards",
    "ShardsRedundant",
    "KeyMismatch",
    "SlowAggregator",
]
"""The types of a job's conditions, in the order in which the status lists them."""
ConditionStatus = Literal["True", "False", "Unknown"]


class JobCondition(Struct, frozen=True, kw_only=True):
    """A job condition, following the Kubernetes API conventions."""

    type: ConditionType
    status: ConditionStatus
    reason: reasons.Reason
    message: str = ""
    last_transition_time: float = 0.0


class VolumeHolder(Struct, frozen=True):
    """An unreachable node to which the volume of a replaced aggregator may still be attached."""

    node: str
    since: Timestamp
    """When the pod was replaced. Kubernetes detaches the volume by force some minutes later."""


class JobStatus(Struct, frozen=True, kw_only=True):
    """Everything that a backend stores about one job between reconciles."""

    phase: JobPhase = "Pending"
    conditions: tuple[JobCondition, ...] = ()
    members: tuple[MemberIntent, ...] = ()
    ranks: tuple[RankHistory, ...] = ()
    shards: tuple[ShardIntent, ...] = ()
    """Ordered by index, and then from old to new. An index has two while a replacement starts."""
    shard_histories: tuple[RankHistory, ...] = ()
    """The failure counts and timers of each shard, with the shard's index in the field `rank`."""
    slow_shard_moves: tuple[tuple[int, Timestamp], ...] = ()
    """The index and time of each move of a slow shard within `stragglers.budget.periodSeconds`."""
    default_shards: DefaultShards = DefaultShards()
    group: WorkerGroup = WorkerGroup()
    """Only DDP jobs use it."""
    aggregator: AggregatorIntent = AggregatorIntent()
    slow_aggregator: SlowAggregatorState = SlowAggregatorState()
    key: JobKey = JobKey()
    restarts: tuple[RestartIntent, ...] = ()
    moves: tuple[Migration, ...] = ()
    relocation: Relocation | None = None
    last_placeholder: int = 0
    """The highest number given to a placeholder, so that no pod name is used twice."""
    noticed_nodes: tuple[str, ...] = ()
    """The nodes of a DDP job's workers whose termination notice an event has reported."""
    noticed_epoch: int = 0
    """The aggregator whose node's termination notice an event has reported; 0 for none."""
    stragglers: StragglerHistory = StragglerHistory()
    straggler_rule: RuleChoice = RuleChoice()
    start_timer: StartTimer = StartTimer()
    halt: Halt = ""
    """"Suspended" if the spec or a queue asks for that, "Stopped" after Ctrl-C, and empty otherwise."""
    halting_since: Timestamp | None = None
    """When the job's suspension began; None unless the job is still being suspended."""
    halted_at: Timestamp | None = None
    resumes: int = 0
    """How often a job with a parameter server has been resumed. Its program may change only then."""
    refused_at: Timestamp | None = None
    """When a new worker was last refused for running another program; None again once one has trained."""
    desired: Desired | None = None
    start_time: float | None = None
    active_seconds: float = 0.0
    """For how long a replica other than a shard has been running, not counting suspensions."""
    time: TimeAccount = TimeAccount()
    observed_at: Timestamp | None = None
    completion_time: float | None = None
    pending_since: Timestamp | None = None
    """Since when training has been waiting for pods that cannot start, for `pendingDeadlineSeconds`."""
    last_failure: str = ""
    """The latest failure of a replica, which the condition Ready gives while training waits."""
    pending_told: tuple[str, ...] = ()
    """The reasons of the events that were emitted about the pods that are pending now."""
    volume_holder: VolumeHolder | None = None
    quota_wait: QuotaWait | None = None
    """The job's state while a ResourceQuota keeps it from starting; None at any other time."""
    suspend_refused: bool = False
    """Whether a suspension was refused because there would be no checkpoint to resume from."""
    evaluation_problem: str = ""
    """The last reported evaluation error; empty if the latest evaluation succeeded."""
    remarked: tuple[str, ...] = ()
    """The reasons of the aggregator's warnings that were emitted as events."""
    left_out: int = 0
    """How many mini-batches the aggregator had left out of training at the last reconcile."""
    fault: str = ""
    """A digest of the latest error before the first gradient. If it repeats, the program is broken."""
    crash_nodes: tuple[CrashNode, ...] = ()
    """The nodes on which workers have crashed, that of the latest crash first."""
    nodes_without_gpu: tuple[str, ...] = ()
    """The nodes on which a pod could not use its GPU, and which later pods avoid if they can."""
    gpu_problem: str = ""
    """The name, node and error of the latest pod that could not use its GPU; empty if there was none."""
    memory_needs: MemoryNeeds | None = None
    """The aggregator's last estimate, which is still needed after it is killed for lack of memory."""
    scripts: ScriptWait | None = None
    """Set while training is over and the job waits for the workers' scripts to exit."""
    remarks: tuple[Remark, ...] = ()
    """The warnings that come from the planner, and not from the aggregator."""
    origin: str = ""
    """For a job restored from a backup, the original job's UID, under which its checkpoints are stored."""
    restored_as: str = ""
    """The job's own UID, if it was restored or resumes another. If that changes, it was restored again."""
    progress: AggregatorStatus | None = None
    """The aggregator's last status, kept so that a finished job still shows its metrics."""

    @property
    def active(self) -> bool:
        """Whether the job is neither suspended nor finished."""
        return self.phase in ("Pending", "Running")

    @property
    def trained(self) -> bool:
        """Whether training has succeeded, even if a worker's script still runs or has failed since."""
        return self.phase == "Succeeded" or (self.progress is not None and self.progress.phase == "Succeeded")

    @property
    def begun(self) -> bool:
        """Whether at least one iteration has been observed, so that there is progress to lose."""
        return self.progress is not None and self.progress.iteration > 0

    @property
    def workers(self) -> tuple[MemberIntent, ...]:
        """All workers that should have a pod, including replacements that have not taken over yet."""
        replacement = self.group.replacement
        return self.members if replacement is None else (*self.members, *replacement.pods)

    @property
    def handover(self) -> Relocation | None:
        """The aggregator's move to another node, while it is being asked to save and exit; otherwise None."""
        relocation = self.relocation
        if relocation is None or relocation.stage != "Stopping":
            return None
        return relocation if relocation.attempt == self.aggregator.attempt else None

    @property
    def awaits_turn(self) -> bool:
        """Whether the job may create no pod, because it waits for its next try to fit a ResourceQuota."""
        return self.quota_wait is not None and not self.quota_wait.trying

    @property
    def parts(self) -> tuple[PartStatus, ...]:
        """The primary and the mirror of each part; empty unless the job is training with mirrors."""
        last = self.progress
        if last is None or last.epoch != self.aggregator.attempt or not self.shards:
            return ()
        ended = last.reason == SHARD_LOST or last.phase in ("Suspended", "Succeeded", "Failed")
        return () if ended else last.parts
