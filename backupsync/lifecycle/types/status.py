"""The planner's stored state of a job: `JobStatus`, at the end of this module, and its parts.

`JobStatus` is persisted before the actions run, so a crash in between neither loses nor repeats them. The
local backend stores it in a file, the operator in the custom resource's status. Times are Unix seconds,
and those that a timer counts from are declared as `Timestamp`.
"""

from operator import attrgetter
from typing import Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.control_api import SHARD_LOST, AggregatorStatus, AggregatorTiming, Desired, PartStatus
from backupsync.lifecycle.types.observed import ReplicaId, Role
from backupsync.lifecycle.types.quota_order import QuotaWait
from backupsync.lifecycle.types.stored_status import FLAT_FIELDS
from backupsync.lifecycle.types.time_account import TimeAccount
from backupsync.memory_needs import MemoryNeeds
from backupsync.reasons import Remark
from backupsync.spec.stragglers import StragglerRule
from backupsync.stragglers import StragglerHistory
from backupsync.timestamps import Timestamp

JobPhase = Literal["Pending", "Running", "Suspended", "Succeeded", "Failed"]
Halt = Literal["", "Suspended", "Stopped"]
RelocationStage = Literal["Reserving", "Stopping", "Starting", "Backoff"]


class MemberIntent(Struct, frozen=True, kw_only=True):
    """A worker, identified by rank and attempt, that should exist."""

    rank: int
    attempt: int
    candidate: bool = False
    seen: bool = False
    """Its replica has been observed. If it is missing now, it has disappeared and needs a new attempt."""
    joined: bool = False
    """It has joined an aggregator. If the current one does not know it, it has become unresponsive."""
    joined_start: int = 0
    """Its number of in-place restarts when it last joined."""
    starts: int = 0
    """The number of in-place restarts that it should have had by now."""
    running_since: Timestamp | None = None
    """Since when it has been running without joining; None before it runs and after it joins."""
    dismissed: bool = False
    """An externally terminated aggregator told it to exit, so its exit is not a crash."""
    after_loop: bool = False
    """Training is over and its script has left the loop, so the job waits for it."""
    avoid: tuple[str, ...] = ()
    """Nodes that its pod should avoid. For a straggler's surge replica, avoiding the first is required."""
    pod_attempt: int = 0
    """In a DDP job, the attempt in which its pod was created, if that is not `attempt`."""
    supervised: bool = False
    """In a DDP job, its pod can restart its ranks. A pod that is created with this waits for their start."""

    @property
    def id(self) -> ReplicaId:
        """The ID of its pod or process."""
        return ReplicaId("worker", self.rank, self.pod_attempt or self.attempt)


class ShardIntent(Struct, frozen=True, kw_only=True):
    """A shard, identified by index and attempt, that should exist."""

    index: int
    attempt: int
    candidate: bool = False
    """It is the target of a move, and takes over once it has received the state."""
    seen: bool = False
    joined: bool = False
    """It has connected to an aggregator."""
    silent_since: Timestamp | None = None
    """Since when it has been running without a connection to the current aggregator."""
    leaves: str = ""
    """The node on which its pod must not run."""
    avoid: tuple[str, ...] = ()
    """Nodes that its pod should avoid if it can."""
    moves: int = 0
    """The number of candidates that were allocated to take over from it."""
    moved_at: Timestamp | None = None
    """When its latest candidate was allocated or given up."""
    told: tuple[str, ...] = ()
    """Reasons of the events that were emitted since it became slow."""
    follows_workers: bool = False
    """The planner chooses its node. False for the pod of an earlier operator, which an upgrade must keep."""
    target: str = ""
    """The worker's node that its pod prefers."""
    requires_target: bool = False
    """Its pod may run only there, because it was started to follow a worker."""
    tried: tuple[str, ...] = ()
    """The workers' nodes to which it is moving or could not move."""

    @property
    def id(self) -> ReplicaId:
        """Its replica ID."""
        return ReplicaId("shard", self.index, self.attempt)


class RestartIntent(Struct, frozen=True, kw_only=True):
    """A requested in-place restart, which is complete once the worker's starts exceed `start`."""

    rank: int
    attempt: int
    start: int


class Migration(Struct, frozen=True, kw_only=True):
    """The migration of a worker off a node that is about to be terminated."""

    rank: int
    attempt: int
    successor: int
    """Attempt of its surge replica; 0 during the backoff after a failed one."""
    at: Timestamp
    """When the surge replica was allocated, or the backoff began."""
    tries: int = 1
    running_since: Timestamp | None = None
    """When the surge replica was first seen to run."""


class Relocation(Struct, frozen=True, kw_only=True):
    """A move of replicas that must stop before their successors start: the aggregator, or DDP workers.

    DDP workers move this way only if their image is too old for a `Replacement` with pods.
    """

    role: Role
    attempt: int
    """The attempt that moves; in the stage Starting, that of the successors."""
    stage: RelocationStage
    since: Timestamp
    """When the stage began."""
    cause: str = ""
    nodes: tuple[str, ...] = ()
    """The nodes that the replicas leave."""
    placeholders: tuple[int, ...] = ()
    """The numbers of the placeholder pods that should exist, one for each replica on `nodes`."""
    tries: int = 1


class RankHistory(Struct, frozen=True, kw_only=True):
    """The counters of a rank, a shard, the chief or the aggregator, over all of its attempts."""

    rank: int
    attempts: int = 0
    """The highest attempt allocated for this rank, counting from 1."""
    crashes: int = 0
    """Crashes that count against backoffLimit, until the rank has trained for a while without one."""
    trained_since: Timestamp | None = None
    """When the first gradient after the last crash was seen."""
    trained_gradients: int = 0
    pardoned: bool = False
    """The mini-batch that caused crashes has been skipped, so the next gradient resets the count."""
    crashes_total: int = 0
    crash_node: str = ""
    """The node of its latest crash; empty for a process."""
    commits_seen: int = 0
    """The current attempt's COMMIT count at the last reconcile."""
    retry_at: Timestamp = 0.0
    """The rank is not restarted before this time (exponential backoff)."""
    losses: int = 0
    """Consecutive disruptions. They delay the next start but do not count against backoffLimit."""
    losses_total: int = 0
    """All disruptions other than evictions: deletions, lost nodes, an unreachable aggregator."""
    evictions: int = 0
    """All evictions, preemptions and node shutdowns."""
    gpu_failures: int = 0
    """Consecutive attempts that could not use their GPU. They also count as disruptions."""
    start_failures: int = 0
    """Consecutive attempts that failed before they could train, although earlier workers could."""
    restarts_total: int = 0
    """All in-place restarts, requested or not."""
    hung_attempt: int = 0
    """The attempt whose hang was counted as a crash. The crash is undone if its node turns out to be lost."""
    late_attempt: int = 0
    """The attempt that was stopped before it joined. Its log is reported, and no crash is counted."""
    start_seconds: float = 0.0
    """Seconds from its last start until it joined."""
    lost_since: Timestamp | None = None
    """Since when it has not responded although its replica runs (frozen or disconnected)."""
    left_since: Timestamp | None = None
    """When it was first seen to have exited while the job was still running."""
    pod_attempt: int = 0
    """In a DDP job, the attempt in which the pod of its latest attempt was created; 0 for `attempts`."""
    replaced_pod: tuple[int, int] = (0, 0)
    """In a DDP job, the first and the last attempt that the pod before that one has run."""

    @property
    def latest_pod(self) -> int:
        """The attempt in the name of the pod of its latest attempt."""
        return self.pod_attempt or self.attempts


class CrashNode(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node on which workers have crashed or hung, and the latest such crash."""

    node: str
    rank: int
    attempt: int = 0
    steps: int = 0
    """The steps that this attempt had completed."""
    at: Timestamp
    previous_at: Timestamp
    """The time of the crash before it; `at` if there was none."""
    crashes: int = 0
    """Reset when the rank recovers on this node, or the node becomes suspected."""
    unexplained: int = 0
    """How many of the latest crashes had no known cause, such as a lack of memory."""
    trained_since: Timestamp | None = None
    """Since when a later attempt of the rank has been training."""
    suspected: bool = False


class AggregatorIntent(Struct, frozen=True, kw_only=True):
    """The job's latest aggregator. A field is stored only if `FLAT_FIELDS` lists it."""

    attempt: int = 0
    """Its epoch; 0 before the first start."""
    seen: bool = False
    history: RankHistory = RankHistory(rank=0)
    iteration: int = 0
    """The highest iteration at which an aggregator exited. Only progress beyond it resets the crash count."""
    durable: bool | None = None
    """Whether checkpoints outlive the most recently started aggregator, or chief; None if unknown."""


class AggregatorMove(Struct, frozen=True, kw_only=True):
    """The move of a slow aggregator, from its request until it is known to have helped."""

    node: str
    """The node that it leaves."""
    timing: AggregatorTiming
    workers: int
    """N + b at that time."""
    successor: int = 0
    """The attempt that has taken over; 0 until then."""


class SlowAggregatorState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What was reported and done about a slow aggregator."""

    attempt: int = 0
    """The attempt that the next three fields are about; 0 if there is none."""
    reported: AggregatorTiming | None = None
    """The figures in the condition, while it is slow."""
    told: tuple[str, ...] = ()
    """Reasons of the events that were emitted about this slowdown."""
    move: AggregatorMove | None = None
    moved_at: tuple[Timestamp, ...] = ()
    """The times of the moves within `stragglers.budget.periodSeconds`."""
    useless_moves: int = 0


class ChiefIntent(Struct, frozen=True, kw_only=True):
    """The job's latest chief. It is started with `resume` if the job has `begun`."""

    attempt: int
    workers: int
    """The value of `aggregation.workers` from which its script derives the length of an epoch."""
    seen: bool = False
    history: RankHistory = RankHistory(rank=0)
    """The failures of all attempts."""
    iteration: int = 0
    """The highest iteration at which a chief was lost. Only progress beyond it resets the crash count."""
    noticed: bool = False
    """The termination notice of its node has been reported."""
    followers: tuple[RestartIntent, ...] = ()
    """Workers that trained with an earlier chief. They restart themselves when they meet this one."""

    @property
    def id(self) -> ReplicaId:
        """Its replica ID."""
        return ReplicaId("chief", 0, self.attempt)


class Replacement(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """New pods for some workers of a DDP job, which start while the old ones still hold their nodes."""

    purpose: Literal["Straggler", "Notice", "Restart"]
    """Restart: the ranks have stopped anyway, so the workers move only if there is room at once."""
    cause: str
    ranks: tuple[int, ...]
    nodes: tuple[str, ...] = ()
    """The nodes on which the new pods must not run."""
    avoid: tuple[str, ...] = ()
    """Those that they should avoid if they can."""
    pods: tuple[MemberIntent, ...] = ()
    """One for each rank, except during a backoff and with placeholders."""
    must_leave: tuple[int, ...] = ()
    """The ranks that crash so often that staying would fail the job."""
    stage: Literal["Starting", "Stopping", "Backoff"] = "Starting"
    """Stopping: the ranks have been asked to stop once their step has ended."""
    since: Timestamp
    """When the stage began."""
    tries: int = 1


class Downtime(Struct, frozen=True, kw_only=True):
    """The time for which a restart keeps a DDP job from training."""

    since: Timestamp
    cause: str
    later_cause: str = ""
    """That of the latest restart, if there has been another one since."""


class GroupCrash(Struct, frozen=True, kw_only=True):
    """A crash that has restarted the workers of a DDP job."""

    iterations: int
    """The iterations that the attempt had completed."""
    rank: int | None = None
    """The worker that has failed; None if several have, or if it is unknown."""


class WorkerGroup(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state that the workers of a DDP job share.

    The first six fields outlast a restart. The others describe the current attempt.
    """

    restarts: int = 0
    """Restarts of all workers that count against backoffLimit. Training gives them back."""
    refund_from: float | None = None
    """The job's `running_seconds` from which the training that gives back the next one is counted."""
    crashes: tuple[GroupCrash, ...] = ()
    """The latest crashes, the oldest first."""
    interruptions: int = 0
    """Evictions and other interruptions since the job last trained. They count only until it trains again."""
    unsaved_attempt: int = 0
    """The latest attempt that has crashed, hung or failed to save, and has been reported."""
    awaits_save_error: bool = False
    """That report names only a lost connection, and gives way to one that names the cause."""
    iteration: int = 0
    """The job's iteration when they were allocated."""
    retry_at: Timestamp = 0.0
    succeeded: tuple[int, ...] = ()
    """The ranks of the workers that have exited with 0, whose pods may be deleted before the job ends."""
    finished: tuple[int, ...] = ()
    """Those whose script had returned before anything terminated them, so that losing them is harmless."""
    reported: str = ""
    """The reason of the event that was emitted for the current hang, if any."""
    follows_hang: bool = False
    """The previous attempt hung or lost a rank, so the others are blocked and cannot use a grace period."""
    abandoned: tuple[int, ...] = ()
    """The workers of the previous attempt that were silent."""
    exited_at: Timestamp | None = None
    """When the failure of a rank was first observed."""
    closing_since: Timestamp | None = None
    """Since when the job has been waiting only for the aggregator's final status."""
    in_place: bool = False
    """The attempt runs in supervised pods, which start their ranks only when they are told to."""
    started_at: Timestamp | None = None
    """When they were told to."""
    previous_attempt: int = 0
    """The latest earlier attempt whose ranks may have started."""
    unreachable_since: Timestamp | None = None
    """Since when the start has been waiting for an aggregator that can pass it on."""
    failed_first: int | None = None
    """The worker whose crash or hang has ended the previous attempt."""
    stop_requests: int = 0
    """How often the ranks were asked to stop once their step has ended."""
    replacement: Replacement | None = None
    downtime: Downtime | None = None
    """Set from a restart until the next iteration."""

    @property
    def awaits_start(self) -> bool:
        """Whether the pods have yet to be told to start the ranks of the current attempt."""
        return self.in_place and self.started_at is None


class ScriptWait(Struct, frozen=True, kw_only=True):
    """The state of a job that has finished training and waits for the code after the scripts' loops."""

    since: Timestamp
    announced: bool = False
    failure: tuple[reasons.Reason, str] | None = None
    """Reason and message of the first script that failed."""
    empty_loop: str = ""
    """The first failure of a script whose loop ran no step. It counts only if no script succeeds."""
    one_succeeded: bool = False
    closing_since: Timestamp | None = None
    """Since when the job has been waiting only for the aggregator's final status."""


class JobKey(Struct, frozen=True, kw_only=True):
    """The key that a job's pods hold."""

    id: str = ""
    """Its `Observed.key_id`; empty until that is known, if an earlier version has started the job."""
    renewed: bool = False
    """It is not in the job's first Secret, but in one whose name ends with `id`."""
    refused: bool = False
    """The aggregator refuses the operator, although `id` does not show a difference."""
    restarts_from: int | None = None
    """The iteration at which a restart with a new key began; None unless one is in progress."""


class RuleChoice(Struct, frozen=True, kw_only=True):
    """The rule for stragglers that applies to a job."""

    rule: StragglerRule = StragglerRule.THRESHOLD
    reason: str = ""
    """Why, as a clause that can follow `because`; empty before the first plan."""
    is_new_job: bool = False
    """False if a version without the break-even rule has started the job."""
    lacks_metrics: bool = False
    """The latest usable samples came from an aggregator that does not measure losses."""


class StartTimer(Struct, frozen=True, kw_only=True):
    """Measures how long a job's workers take to start."""

    seconds: float = 0.0
    """The latest result; 0 before the first."""
    pull_seconds: float = 0.0
    """The part of it in which pods pulled their images and ran their init containers."""
    pulling_seconds: float = 0.0
    """That part of the start that is being timed, so far."""
    is_pulling: bool = False
    """Whether a pod was still doing that in the last plan."""
    timed_attempts: int = 0
    """The sum of the workers' attempts at that time, which changes with every new worker."""
    since: Timestamp | None = None
    """Since when the new workers have had their nodes."""
    iteration: int | None = None
    """The iteration at which all of them had joined."""

    @property
    def load_seconds(self) -> float:
        """The part of the latest result that remains if a pod has been prepared while the job trains."""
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
    """An unreachable node to which the volume of a replaced aggregator or chief may still be attached."""

    node: str
    since: Timestamp
    """When that pod was replaced."""


class JobStatus(Struct, frozen=True, kw_only=True):
    """The planner's stored state of one job."""

    phase: JobPhase = "Pending"
    conditions: tuple[JobCondition, ...] = ()
    members: tuple[MemberIntent, ...] = ()
    ranks: tuple[RankHistory, ...] = ()
    shards: tuple[ShardIntent, ...] = ()
    """Ordered by index and attempt. An index has one entry, and a second one during a move."""
    shard_histories: tuple[RankHistory, ...] = ()
    """Like `ranks`, with a shard's index as the rank."""
    slow_shard_moves: tuple[tuple[int, Timestamp], ...] = ()
    """Index and time of each move of a slow shard within `stragglers.budget.periodSeconds`."""
    chief: ChiefIntent | None = None
    """None before the first start, and without `program.chief`. It is kept when the job stops or ends."""
    group: WorkerGroup = WorkerGroup()
    """Used only in a DDP job."""
    aggregator: AggregatorIntent = AggregatorIntent()
    slow_aggregator: SlowAggregatorState = SlowAggregatorState()
    key: JobKey = JobKey()
    restarts: tuple[RestartIntent, ...] = ()
    moves: tuple[Migration, ...] = ()
    relocations: tuple[Relocation, ...] = ()
    """At most one for each role."""
    last_placeholder: int = 0
    """The highest number that a placeholder pod has had."""
    noticed_nodes: tuple[str, ...] = ()
    """The nodes of a DDP job's workers whose termination notice was reported."""
    noticed_epoch: int = 0
    """The aggregator epoch for which a node termination notice was reported, or 0."""
    stragglers: StragglerHistory = StragglerHistory()
    straggler_rule: RuleChoice = RuleChoice()
    start_timer: StartTimer = StartTimer()
    halt: Halt = ""
    """Why the job is suspended or suspending: by its spec, or by Ctrl-C (Stopped)."""
    halting_since: Timestamp | None = None
    """When the aggregator was first asked to suspend; None unless the job is suspending."""
    halted_at: Timestamp | None = None
    desired: Desired | None = None
    start_time: float | None = None
    active_seconds: float = 0.0
    """Time spent running, excluding suspensions."""
    time: TimeAccount = TimeAccount()
    observed_at: Timestamp | None = None
    completion_time: float | None = None
    pending_since: Timestamp | None = None
    """Since when training has been waiting for pods that cannot start."""
    last_failure: str = ""
    """What happened to the replica that failed last, for as long as training waits."""
    pending_told: tuple[str, ...] = ()
    """Reasons already reported for the pods that are currently pending."""
    volume_holder: VolumeHolder | None = None
    quota_wait: QuotaWait | None = None
    """Set while a ResourceQuota keeps the job from starting."""
    suspend_refused: bool = False
    """A suspension was refused because there would be no checkpoint to resume from."""
    evaluation_problem: str = ""
    """The last reported evaluation error; empty if the latest evaluation succeeded."""
    remarked: tuple[str, ...] = ()
    """Reasons of the aggregator's warnings that were already emitted as events."""
    left_out: int = 0
    """The number of mini-batches that the aggregator had skipped at the last reconcile."""
    fault: str = ""
    """Digest of the last worker error before the job's first gradient, if any."""
    crash_nodes: tuple[CrashNode, ...] = ()
    """The node of the latest crash comes first."""
    nodes_without_gpu: tuple[str, ...] = ()
    """Nodes on which a pod could not use its GPU. Later workers and chiefs avoid them if they can."""
    gpu_problem: str = ""
    """The name and the error of the latest such pod."""
    memory_needs: MemoryNeeds | None = None
    """The latest estimate of any aggregator, which outlives one that is killed for memory."""
    scripts: ScriptWait | None = None
    """Set while the job waits for its scripts to exit."""
    remarks: tuple[Remark, ...] = ()
    """The planner's own warnings, such as those about how the scripts exited."""
    origin: str = ""
    """For a job restored from a backup, the UID under which its checkpoints are stored."""
    restored_as: str = ""
    """The UID of such a job, or of one that resumes an earlier job, when the operator last adopted it."""
    progress: AggregatorStatus | None = None
    """The aggregator's last status, kept so that a finished job still shows its metrics."""

    @property
    def active(self) -> bool:
        """Whether the job is neither suspended nor finished."""
        return self.phase in ("Pending", "Running")

    @property
    def trained(self) -> bool:
        """Whether the final model is written, even if a script still runs or has failed since."""
        return self.phase == "Succeeded" or (self.progress is not None and self.progress.phase == "Succeeded")

    @property
    def begun(self) -> bool:
        """Whether at least one iteration has been observed, so that there is progress to lose."""
        return self.progress is not None and self.progress.iteration > 0

    @property
    def workers(self) -> tuple[MemberIntent, ...]:
        """All workers that should have a pod: the members, and in a DDP job their replacements."""
        replacement = self.group.replacement
        return self.members if replacement is None else (*self.members, *replacement.pods)

    def relocation(self, role: Role) -> Relocation | None:
        """Return the relocation of a role's replicas, if there is one."""
        return next((relocation for relocation in self.relocations if relocation.role == role), None)

    @property
    def handover(self) -> Relocation | None:
        """The relocation for which the current aggregator has been asked to hand over, if any."""
        relocation = self.relocation("aggregator")
        if relocation is None or relocation.stage != "Stopping":
            return None
        return relocation if relocation.attempt == self.aggregator.attempt else None

    @property
    def awaits_turn(self) -> bool:
        """Whether the job may create no pod, because it waits for its next try to fit a ResourceQuota."""
        return self.quota_wait is not None and not self.quota_wait.trying

    @property
    def parts(self) -> tuple[PartStatus, ...]:
        """Where the parts of the model are, while the job trains with shards that can fail over."""
        last = self.progress
        if last is None or last.epoch != self.aggregator.attempt or not self.shards:
            return ()
        ended = last.reason == SHARD_LOST or last.phase in ("Suspended", "Succeeded", "Failed")
        return () if ended else last.parts


for _name, _path in FLAT_FIELDS.items():  # for programs that read these attributes
    setattr(JobStatus, _name, property(attrgetter(f"aggregator.{_path}")))
