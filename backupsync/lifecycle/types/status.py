"""The planner's stored state of a job: `JobStatus`, at the end of this module, and its parts.

`JobStatus` is persisted before the actions run, so a crash in between neither loses nor repeats them. The
local backend stores it in a file, the operator in the custom resource's status. Times are Unix seconds,
and those that a timer counts from are declared as `Timestamp`.
"""

from typing import Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.control_api import (
    SHARD_LOST,
    AggregatorStatus,
    AggregatorTiming,
    Desired,
    PartStatus,
)
from backupsync.lifecycle.types.observed import ReplicaId
from backupsync.lifecycle.types.quota_order import QuotaWait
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
    """The record of a worker that should exist, as stored in the job's status.

    The worker is identified by its rank and its attempt, a number that rises with each replacement.
    """

    rank: int
    attempt: int
    candidate: bool = False
    seen: bool = False
    """Whether the worker's pod or process has ever been observed. If it has been and is missing now, it has
    disappeared and must be replaced."""
    joined: bool = False
    """Whether the worker has ever joined an aggregator. If it has, but the current aggregator does not list
    it, the worker counts as unresponsive."""
    joined_start: int = 0
    """How often the worker's process had been restarted in place, without a new pod, when it last joined the
    aggregator."""
    starts: int = 0
    """The number of in-place restarts of the worker's process that the operator has asked for or already
    counted. A higher observed number means that there is a new restart to handle."""
    running_since: Timestamp | None = None
    """The Unix time since which the worker has been running without joining the aggregator; None before it
    runs and after it joins."""
    dismissed: bool = False
    """Whether an aggregator has told the worker to exit although the job continues, as when that aggregator
    was terminated externally. The worker's exit is then not a crash."""
    after_loop: bool = False
    """Whether training is over and the worker's script is running the code after its training loop, for which
    the job waits."""
    avoid: tuple[str, ...] = ()
    """Nodes that the worker's pod should avoid if it can. If the pod starts beside a straggler to replace it,
    it must not run on the first of them."""
    pod_attempt: int = 0
    """In a DDP job, each restart of the ranks is a new attempt, and a pod can outlast several. This is the
    attempt in which the worker's pod was created; 0 means the worker's current `attempt`."""
    supervised: bool = False
    """In a DDP job, whether the supervisor in the worker's pod has reported, or waits for orders. Only
    then does the pod stay through a restart. A pod that is created with this flag starts its ranks only when
    the operator tells it to."""

    @property
    def id(self) -> ReplicaId:
        """The ID of the worker's pod or process."""
        return ReplicaId("worker", self.rank, self.pod_attempt or self.attempt)


class ShardIntent(Struct, frozen=True, kw_only=True):
    """The record of a parameter server shard that should exist, as stored in the job's status.

    The shard is identified by its index and its attempt, a number that rises with each replacement.
    """

    index: int
    attempt: int
    candidate: bool = False
    """Whether this shard is a replacement that runs beside the old shard of its index, and takes over once it
    has received that shard's weights and optimizer state."""
    seen: bool = False
    joined: bool = False
    """Whether the shard has ever connected to an aggregator, even if it is disconnected now."""
    silent_since: Timestamp | None = None
    """Since when the shard has been running without a connection to the current aggregator; None while it is
    not."""
    leaves: str = ""
    """The node that the shard was moved away from, and on which its pod must not run; empty for none."""
    avoid: tuple[str, ...] = ()
    """Nodes that the shard's pod should avoid if it can."""
    moves: int = 0
    """How many replacements have been started to take over from this shard. It determines the backoff before
    the next one."""
    moved_at: Timestamp | None = None
    """When the latest replacement for this shard was requested or given up; None if there was none."""
    told: tuple[str, ...] = ()
    """The reasons of the events that were emitted since the shard became slow, so that none is repeated.
    Empty while the shard is not slow."""
    follows_workers: bool = False
    """Whether the shard is deliberately placed on a node that runs one of the job's workers."""
    target: str = ""
    """The node, chosen among those of the job's workers, that the shard's pod prefers; empty for none."""
    requires_target: bool = False
    """Whether the shard's pod must run on the node `target`, and does not only prefer it. That is so if the
    pod was created to move the shard beside a worker on that node."""
    tried: tuple[str, ...] = ()
    """The workers' nodes to which the shard has tried to move in order to run beside a worker, including the
    target of a move in progress. They are not tried again."""

    @property
    def id(self) -> ReplicaId:
        """The ID of the shard's pod or process."""
        return ReplicaId("shard", self.index, self.attempt)


class DefaultShards(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is stored about shards that the job has only by default, and may therefore give up."""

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
    """A request that a worker's process restart in place, inside its current pod.

    `start` is the worker's number of in-place restarts before the request, which is complete once that number
    has risen.
    """

    rank: int
    attempt: int
    start: int


class Migration(Struct, frozen=True, kw_only=True):
    """The migration of a worker off a node that is about to be terminated."""

    rank: int
    attempt: int
    successor: int
    """The attempt number (which rises with each replacement) of the new pod that starts on another node to
    take over from the worker; 0 during the backoff after such a pod has failed."""
    at: Timestamp
    """When a new pod was requested for the worker whose node is about to be terminated, or when the backoff
    after a failed one began."""
    tries: int = 1
    running_since: Timestamp | None = None
    """When the new pod for the worker whose node is about to be terminated was first seen running; None until
    then."""


class Relocation(Struct, frozen=True, kw_only=True):
    """The stored state of a move of the aggregator to another node.

    It must stop before its successor starts, so a placeholder pod first reserves room there.
    """

    attempt: int
    """The attempt number of the aggregator that is being moved, or in the stage Starting, of its
    successor."""
    stage: RelocationStage
    since: Timestamp
    """When the move entered its current `stage`."""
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
    """The failure counts and timers of a worker rank, a shard or the aggregator.

    They outlast the replacement of its pod or process.
    """

    rank: int
    attempts: int = 0
    """The highest attempt number allocated for this rank. Attempts count from 1, and each replacement is a
    new one."""
    crashes: int = 0
    """The number of crashes that count against backoffLimit. It is reset once the rank has trained for a
    while without a crash."""
    trained_since: Timestamp | None = None
    """When the rank's first gradient after its last crash was seen. Enough training from then on resets its
    crash count. None before that gradient, and once the count is reset."""
    trained_gradients: int = 0
    pardoned: bool = False
    """Whether the rank's next gradient resets its crash count at once. It is set when the aggregator skips a
    mini-batch, because that mini-batch may have caused the crashes."""
    crashes_total: int = 0
    crash_node: str = ""
    """The node of the rank's latest crash; empty if it has not crashed, and in a local run."""
    commits_seen: int = 0
    """How many gradients the rank's current worker had delivered to the aggregator at the last reconcile."""
    retry_at: Timestamp = 0.0
    """The Unix time before which a failed replica is not started again (exponential backoff)."""
    losses: int = 0
    """The number of the replica's consecutive disruptions, such as a deleted pod or a lost node. They delay
    the next start, but do not count against backoffLimit."""
    losses_total: int = 0
    """The total number of the rank's disruptions other than evictions, such as a deleted pod, a lost node or
    an unreachable aggregator. It is never reset."""
    evictions: int = 0
    """The total number of the rank's evictions, preemptions and node shutdowns. It is never reset."""
    gpu_failures: int = 0
    """How many of the rank's pods in a row could not use their GPU. They also count as disruptions, and not
    as crashes."""
    start_failures: int = 0
    """How many of the rank's new workers in a row have failed before their first gradient, in a job that had
    already trained."""
    restarts_total: int = 0
    """The total number of times that the rank's worker was restarted in place, without a new pod, whether on
    request or after a crash."""
    hung_attempt: int = 0
    """Which of the rank's successive workers (its attempt number, from 1) was stopped because it hung, until
    its exit has been examined; 0 for none. The hang was counted as a crash, which is taken back if the
    worker's node turns out to have been down."""
    late_attempt: int = 0
    """Which of the rank's successive workers (its attempt number, from 1) was stopped before it had joined
    the aggregator; 0 for none. The end of its log is yet to be reported in an event, and no crash is
    counted."""
    start_seconds: float = 0.0
    """The seconds that the rank's latest worker took from running to joining the aggregator; 0 if none has
    joined."""
    lost_since: Timestamp | None = None
    """Since when the rank has not responded although its replica runs (frozen or disconnected); None while it
    responds."""
    left_since: Timestamp | None = None
    """When the rank's current replica was first seen to have exited while the job was still running; None
    until then. It times the wait for the aggregator to say whether training is over."""
    pod_attempt: int = 0
    """In a DDP job, each restart of the ranks is a new attempt, and a pod can outlast several. This is the
    attempt in which the rank's latest pod was created; 0 means the rank's latest attempt, `attempts`."""
    replaced_pod: tuple[int, int] = (0, 0)
    """In a DDP job, the numbers of the first and the last attempt that ran in the rank's previous pod; (0, 0)
    if there is none. Each restart of the ranks is an attempt, and a pod can outlast several."""

    @property
    def latest_pod(self) -> int:
        """The attempt number that the rank had when its latest pod was created, as in that pod's name.

        The rank's attempt number rises with each replacement, and with each restart of a DDP job's ranks,
        even if that keeps the pod.
        """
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
    """The time of the crash on this node before the latest one. If there was none, it equals `at`, the time
    of the latest."""
    crashes: int = 0
    """The number of worker crashes on this node. It is reset when the crashed rank trains successfully on
    this node again, or when the node becomes suspected of being faulty."""
    unexplained: int = 0
    """How many of the latest consecutive crashes on this node may be the node's fault, because nothing else,
    such as a lack of memory, explains them."""
    trained_since: Timestamp | None = None
    """Since when a later worker at the rank that crashed on this node has been training; None while none
    is."""
    suspected: bool = False


class AggregatorIntent(Struct, frozen=True, kw_only=True):
    """What is stored between reconciles about the job's latest aggregator.

    A field is persisted only if `FLAT_FIELDS` in `stored_status.py` lists it.
    """

    attempt: int = 0
    """The aggregator's attempt number, which rises with each replacement and which the protocols call its
    epoch; 0 before the first start."""
    seen: bool = False
    history: RankHistory = RankHistory(rank=0)
    iteration: int = 0
    """The highest iteration at which one of the job's aggregators has failed or was lost. Only training
    beyond it resets the crash counts of the aggregator and the shards."""
    durable: bool | None = None
    """Whether the most recently started aggregator writes its checkpoints to storage that outlives it; None
    if that is unknown, and in a DDP job."""


class AggregatorMove(Struct, frozen=True, kw_only=True):
    """The move of a slow aggregator to another node, from its request until its effect is known."""

    node: str
    """The node that the aggregator leaves."""
    timing: AggregatorTiming
    workers: int
    """The job's number of workers, including backup workers, when the aggregator's move was requested. If it
    has changed since, the timings before and after the move cannot be compared."""
    successor: int = 0
    """Which of the job's successive aggregators (its attempt number, from 1) has taken over after the move; 0
    until one has."""


class SlowAggregatorState(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored record of a slow aggregator: the events emitted about it, and its moves to other nodes."""

    attempt: int = 0
    """Which of the job's successive aggregators (its attempt number, from 1) is being tracked: one that is
    slow, or one that has replaced a slow one and has yet to be compared with it. 0 if there is none."""
    reported: AggregatorTiming | None = None
    """The timings that the condition SlowAggregator shows; None while the aggregator is not slow."""
    told: tuple[str, ...] = ()
    """The reasons of the events that were emitted about the aggregator's current slowdown, so that none is
    repeated."""
    move: AggregatorMove | None = None
    moved_at: tuple[Timestamp, ...] = ()
    """The times at which the aggregator was moved for being slow, within the last
    `stragglers.budget.periodSeconds`."""
    useless_moves: int = 0


class Replacement(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """New pods for some workers of a DDP job, which start while the old ones still hold their nodes."""

    purpose: Literal["Straggler", "Notice", "Restart"]
    """Why some DDP workers get new pods: they are slow (Straggler), their nodes are about to be removed
    (Notice), or all of the job's ranks are restarting anyway (Restart). With Restart, they move only if other
    nodes have room at once."""
    cause: str
    ranks: tuple[int, ...]
    nodes: tuple[str, ...] = ()
    """The nodes that the DDP workers are leaving, on which their new pods must not run."""
    avoid: tuple[str, ...] = ()
    """The nodes that the DDP workers' new pods should avoid if they can, such as those of recent crashes."""
    pods: tuple[MemberIntent, ...] = ()
    """The new pods, one for each DDP worker that is being replaced. It is empty during the backoff after a
    failed try."""
    must_leave: tuple[int, ...] = ()
    """The ranks of the DDP workers that crash so often that keeping their current pods would fail the job.
    Their pods may be deleted before the new ones have a node."""
    stage: Literal["Starting", "Stopping", "Backoff"] = "Starting"
    """How far the replacement of DDP workers is: the new pods are starting (Starting), the old ranks have
    been asked to stop after their current step (Stopping), or a try has failed (Backoff)."""
    since: Timestamp
    """When the replacement of DDP workers entered its current `stage`: Starting, Stopping or Backoff."""
    tries: int = 1


class Downtime(Struct, frozen=True, kw_only=True):
    """A period in which a restart of its ranks keeps a DDP job from training, with its cause."""

    since: Timestamp
    cause: str
    later_cause: str = ""
    """The cause of the DDP job's latest restart, if it has restarted again before training resumed; otherwise
    empty."""


class GroupCrash(Struct, frozen=True, kw_only=True):
    """A crash that has restarted the workers of a DDP job."""

    iterations: int
    """The number of iterations that a DDP job's workers had completed between their latest start or restart
    and the crash."""
    rank: int | None = None
    """The rank of the DDP worker that has crashed; None if several have, or if it is unknown."""


class WorkerGroup(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is stored between reconciles about a DDP job's workers, which always restart together.

    Each start or restart is one attempt. The counts of restarts and interruptions, the crashes and the record
    of failed saves outlast a restart. The other fields describe the current attempt.
    """

    restarts: int = 0
    """The number of restarts of a DDP job's workers that count against backoffLimit. It goes down by one for
    every `REFUND_SECONDS` of training, unless the script keeps crashing at the same point."""
    refund_from: float | None = None
    """Every `REFUND_SECONDS` of training takes one off a DDP job's restarts that count against backoffLimit.
    This is the job's total training time, in seconds, at which the current such period began; None while none
    is being counted."""
    crashes: tuple[GroupCrash, ...] = ()
    """The DDP job's last few crashes, the oldest first. They show whether the script always fails at the same
    point."""
    interruptions: int = 0
    """The number of a DDP job's restarts for external causes, such as evictions, that came before it had
    trained since its previous start. They count against backoffLimit until it completes another iteration."""
    unsaved_attempt: int = 0
    """The latest attempt (start or restart) of a DDP job's workers that is known to have ended without saving
    a checkpoint, because it crashed, hung or failed to save; 0 for none. No failed save is reported again for
    it."""
    awaits_save_error: bool = False
    """Whether the warning about a DDP job's latest failed checkpoint save names only a lost connection
    between ranks. If another worker then reports the real error, that replaces the warning."""
    iteration: int = 0
    """The iteration that the DDP job had reached when its workers last started or restarted."""
    retry_at: Timestamp = 0.0
    succeeded: tuple[int, ...] = ()
    """The ranks of the DDP workers whose script has succeeded. They are stored because their pods may be
    deleted before the job ends."""
    finished: tuple[int, ...] = ()
    """The ranks of the DDP workers whose script has returned by itself, without being terminated, even if
    their pods still run. Losing such a pod does not restart the job."""
    unconfirmed: tuple[int, ...] = ()
    """In a DDP job that copies its workers' files to one volume, the ranks in `succeeded` whose worker has
    not exited with 0, which would show that its part of the copy is complete."""
    reported: str = ""
    """The reason of the event that was emitted for the DDP job's current hang, so that it is not repeated;
    empty if there is none."""
    follows_hang: bool = False
    """Whether the DDP job's latest restart follows a crash, a hang or a lost node. The old ranks are then
    blocked and cannot save, so they get only a short grace period."""
    abandoned: tuple[int, ...] = ()
    """The ranks of the DDP workers that had stopped responding before or during the latest restart. Their old
    pods are killed without a grace period."""
    exited_at: Timestamp | None = None
    """When the failure of a DDP rank was first observed; None if none has failed since the last restart. It
    times the wait for the other workers to exit, which shows which rank failed first."""
    closing_since: Timestamp | None = None
    """Since when a DDP job that is ending or being suspended has been waiting only for the aggregator's final
    status; None before then."""
    in_place: bool = False
    """Whether the DDP job's latest restart reuses existing pods. A supervisor process in each pod then starts
    the ranks only when the operator tells it to."""
    started_at: Timestamp | None = None
    """When a DDP job's pods were told to start their ranks again, in a restart that keeps the pods; None
    until then."""
    previous_attempt: int = 0
    """The number of the last attempt (start or restart of the DDP workers) before the current one in which
    the ranks may have been started; 0 for none."""
    unreachable_since: Timestamp | None = None
    """Since when a DDP job that restarts its ranks inside their pods has been waiting for a reachable
    aggregator, which must relay the order to start the ranks; None if it is not waiting."""
    failed_first: int | None = None
    """The rank of the DDP worker whose crash or hang caused the latest restart, if that worker has kept its
    pod; otherwise None."""
    stop_requests: int = 0
    """How often a DDP job's ranks were asked to stop after their current step, so that a slow worker could be
    replaced. The count also identifies the latest request."""
    suspended_by_user: bool = False
    """Whether the spec has suspended the DDP job, which then resumes with the current version of its code."""
    replacement: Replacement | None = None
    downtime: Downtime | None = None
    """The period in which the DDP job is not training, from a restart until the next iteration; None at any
    other time."""

    @property
    def awaits_start(self) -> bool:
        """Whether a DDP job restarts inside its pods, and has yet to tell them to start the ranks."""
        return self.in_place and self.started_at is None


class ScriptWait(Struct, frozen=True, kw_only=True):
    """The state of a job that has finished training, and waits for its workers' scripts to exit.

    The scripts may still run code after their training loops.
    """

    since: Timestamp
    announced: bool = False
    failure: tuple[reasons.Reason, str] | None = None
    """The reason and the message of the first failure of a worker's script after its training loop; None if
    there was none."""
    empty_loop: str = ""
    """A description of the first script failure on a worker whose training loop ran no step; empty if there
    was none. It fails the job only if the script succeeds on no worker."""
    one_succeeded: bool = False
    closing_since: Timestamp | None = None
    """Since when the job, having finished waiting for its workers' scripts, has been waiting only for the
    aggregator's final status; None before then."""


class JobKey(Struct, frozen=True, kw_only=True):
    """What the operator stores about the authentication key that a job's pods got from their Secret."""

    id: str = ""
    """The ID of the authentication key that the job's pods hold, to compare with that of the operator's key,
    `Observed.key_id`. After a restore from a backup, it can be empty until the aggregator has accepted a
    request."""
    renewed: bool = False
    """Whether the job has been given a new authentication key since it started. The name of that key's Secret
    ends with `id`, unlike that of the job's first Secret."""
    refused: bool = False
    """Whether the aggregator rejects the operator's requests as unauthenticated, although the operator's key
    is not known to have changed. That happens if the job's Secret was replaced."""
    restarts_from: int | None = None
    """The iteration at which the job began to restart with a new authentication key; None unless such a
    restart is in progress."""


class RuleChoice(Struct, frozen=True, kw_only=True):
    """Which rule decides when a job's slow workers are replaced (Threshold or BreakEven), and why."""

    rule: StragglerRule = StragglerRule.THRESHOLD
    reason: str = ""
    """Why the job uses `rule` (Threshold or BreakEven) to decide when slow workers are replaced, as a clause
    that can follow `because`; empty before the first reconcile."""


class StartTimer(Struct, frozen=True, kw_only=True):
    """Measures how long a job's workers take to start."""

    seconds: float = 0.0
    """The seconds that the latest start of new workers took, from when all of them were scheduled until the
    job had completed an iteration with them; 0 before the first."""
    pull_seconds: float = 0.0
    """The seconds of the workers' latest start in which pods pulled their images and ran their init
    containers. They are included in `seconds`."""
    pulling_seconds: float = 0.0
    """The seconds spent so far on pulling images and running init containers for the workers that are
    starting now."""
    is_pulling: bool = False
    """Whether, at the last reconcile, the pod of a starting worker was still pulling its image or running its
    init containers."""
    timed_attempts: int = 0
    """The sum of the workers' attempt numbers, which rise with each replacement, at the last start that was
    measured. Every new worker changes that sum, which shows that there is a new start to measure."""
    since: Timestamp | None = None
    """When all the workers that are starting now had been scheduled, which begins the timing of their start;
    None while no start is being timed."""
    iteration: int | None = None
    """The job's iteration when all new workers had joined the aggregator; None until they have. The timing of
    their start ends with the next iteration."""

    @property
    def load_seconds(self) -> float:
        """The seconds that the workers' latest start took, without image pulls and init containers.

        A new pod still needs this long if it has pulled its image and run its init containers in advance.
        """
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
    """When the pod whose volume is still attached to the unreachable node was replaced. Kubernetes detaches
    the volume by force some minutes later."""


class JobStatus(Struct, frozen=True, kw_only=True):
    """Everything that the operator, or `backupsync run`, stores about one job between reconciles.

    It says which pods or processes should exist, and has their failure counts and timers.
    """

    phase: JobPhase = "Pending"
    conditions: tuple[JobCondition, ...] = ()
    members: tuple[MemberIntent, ...] = ()
    ranks: tuple[RankHistory, ...] = ()
    shards: tuple[ShardIntent, ...] = ()
    """The parameter server shards that should exist, ordered by index and then from old to new. Each index
    has one entry, and a second one while a replacement starts beside the old shard."""
    shard_histories: tuple[RankHistory, ...] = ()
    """The failure counts and timers of each shard, with the shard's index in the field `rank`."""
    slow_shard_moves: tuple[tuple[int, Timestamp], ...] = ()
    """The shard's index and the time of each move of a slow shard to another node, within the last
    `stragglers.budget.periodSeconds`."""
    default_shards: DefaultShards = DefaultShards()
    group: WorkerGroup = WorkerGroup()
    """The stored state of a DDP job's workers as a whole, such as their count of restarts. Other jobs do not
    use it."""
    aggregator: AggregatorIntent = AggregatorIntent()
    slow_aggregator: SlowAggregatorState = SlowAggregatorState()
    key: JobKey = JobKey()
    restarts: tuple[RestartIntent, ...] = ()
    moves: tuple[Migration, ...] = ()
    relocation: Relocation | None = None
    last_placeholder: int = 0
    """The highest number given so far to a placeholder, a pod that reserves room on a node for a replica that
    will move there. It is stored so that no pod name is used twice."""
    noticed_nodes: tuple[str, ...] = ()
    """The nodes of a DDP job's workers for which an event has already reported that they are about to be
    removed."""
    noticed_epoch: int = 0
    """Which of the job's successive aggregators (its attempt number, from 1) was reported in an event to be
    on a node that is about to be removed; 0 for none. This keeps the event from being repeated."""
    stragglers: StragglerHistory = StragglerHistory()
    straggler_rule: RuleChoice = RuleChoice()
    start_timer: StartTimer = StartTimer()
    halt: Halt = ""
    """Why the job is suspended or being suspended: "Suspended" if its spec or a queue asks for it, "Stopped"
    after Ctrl-C, and empty otherwise."""
    halting_since: Timestamp | None = None
    """When the job's suspension began; None unless the job is still being suspended."""
    halted_at: Timestamp | None = None
    resumes: int = 0
    """How often a job with a parameter server has been resumed. Its program may change only then."""
    refused_at: Timestamp | None = None
    """When a new worker was last turned away because it runs another program; None if none was, or if a new
    worker has trained since."""
    desired: Desired | None = None
    start_time: float | None = None
    active_seconds: float = 0.0
    """The seconds for which the job has had a pod or process, other than a shard, that had not exited. Time
    in which the job was suspended does not count."""
    time: TimeAccount = TimeAccount()
    observed_at: Timestamp | None = None
    completion_time: float | None = None
    pending_since: Timestamp | None = None
    """Since when training has been waiting for pods that cannot start; None while it is not.
    `pendingDeadlineSeconds` counts from this time."""
    last_failure: str = ""
    """A description of the latest failure of a replica, which the condition Ready gives as the cause while
    training waits; empty once training can continue."""
    pending_told: tuple[str, ...] = ()
    """The reasons of the events that were already emitted about the pods that are pending now, so that none
    is repeated."""
    volume_holder: VolumeHolder | None = None
    quota_wait: QuotaWait | None = None
    """The job's state while a ResourceQuota keeps it from starting; None at any other time."""
    suspend_refused: bool = False
    """Whether a suspension was refused because there would be no checkpoint to resume from."""
    evaluation_problem: str = ""
    """The last reported evaluation error; empty if the latest evaluation succeeded."""
    remarked: tuple[str, ...] = ()
    """The reasons of the aggregator's warnings that were already emitted as events, so that none is
    repeated."""
    left_out: int = 0
    """The number of mini-batches that the aggregator had left out of training at the last reconcile, as it
    does with one on which workers keep crashing."""
    fault: str = ""
    """A digest of the latest error with which a worker crashed before the job's first gradient; empty if
    there was none. The same error a second time shows that the program is broken."""
    crash_nodes: tuple[CrashNode, ...] = ()
    """The nodes on which workers have crashed, that of the latest crash first."""
    nodes_without_gpu: tuple[str, ...] = ()
    """Nodes on which a pod could not use its GPU. Later pods that run the user's code avoid them if they
    can."""
    gpu_problem: str = ""
    """The name, node and error of the latest pod that could not use its GPU; empty if there was none."""
    memory_needs: MemoryNeeds | None = None
    """The memory that the aggregator and the shards need, as last estimated by an aggregator. It is stored so
    that it is still known after the aggregator is killed for lack of memory."""
    scripts: ScriptWait | None = None
    """The job's state while training is over and it waits for the workers' scripts to exit; None at any other
    time."""
    remarks: tuple[Remark, ...] = ()
    """The warnings for the user that come from reconciling the job, and not from its aggregator, such as
    those about how the scripts exited."""
    origin: str = ""
    """For a job restored from a backup, the UID of the original job, under which its checkpoints are stored;
    empty for any other job."""
    restored_as: str = ""
    """For a job that was restored from a backup or resumes an earlier job, the UID of its own BackupSyncJob
    object; empty for any other job. If the object has another UID later, the job has been restored again."""
    progress: AggregatorStatus | None = None
    """The aggregator's last status, kept so that a finished job still shows its metrics; None until an
    aggregator has responded."""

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
        """For each portion of the model's parameters, which shard serves it and which keeps a second copy.

        It is empty unless the job is training with shards that can take over from each other.
        """
        last = self.progress
        if last is None or last.epoch != self.aggregator.attempt or not self.shards:
            return ()
        ended = last.reason == SHARD_LOST or last.phase in ("Suspended", "Succeeded", "Failed")
        return () if ended else last.parts
