"""The aggregator's HTTP control API: the desired state that a backend sends, and the status it reads.

The API is level-triggered: the backend always sends the complete state. States are ordered by (term,
generation); the aggregator rejects older ones, and reports the applied one in its status.
"""

from typing import Final, Literal, NamedTuple, Self

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.memory_needs import MemoryNeeds
from backupsync.reasons import Remark
from backupsync.spec import JobSpec
from backupsync.status_fields import ChiefMetrics, Hang, ShardMetrics, TrainingMetrics, WorkerMetrics

TERMINATED: Final = reasons.TERMINATED
"""Status reason: the aggregator was terminated (pod deleted, node drained), but the job continues. It has
written a checkpoint, and the workers wait for the next aggregator."""

SHARD_LOST: Final = reasons.SHARD_LOST
"""Status reason: the last copy of a shard's part is gone. This aggregator cannot continue, and waits
for the backend to replace it. The next one fills all shards from the newest checkpoint."""

WAITING_FOR_CHIEF: Final = reasons.WAITING_FOR_CHIEF
"""Status reason: the chief has not connected and sent its parameters yet, or it has been lost."""

CONTROL_VERSION: Final = 7
"""The version of `Desired` that the aggregator understands."""

BLOCKED_GRACE_SECONDS: Final = 5.0
"""The grace period after a hang or a crash. A rank that waits in a collective, as it does for a dead peer
with NCCL, never runs its handler for SIGTERM."""
SUPERVISOR_WAIT_SECONDS: Final = 240.0
"""How long a DDP worker without ranks waits for an aggregator, which may first have to leave a lost node. It
then exits, so that the planner learns from the pod how the ranks have ended."""

Phase = Literal["Joining", "Training", "Evaluating", "Suspended", "Succeeded", "Failed"]
SlowdownCause = Literal["throttling", "contention", "compute"]
"""A slow aggregator is stopped by its CPU limit, waits for a CPU, or needs more CPU time for its work."""


class DesiredMember(Struct, frozen=True, forbid_unknown_fields=True):
    """A (rank, attempt) that the planner has assigned."""

    rank: int
    attempt: int
    candidate: bool = False
    """Whether it is a surge replacement, which is promoted at its first complete gradient."""


class DesiredShard(Struct, frozen=True, forbid_unknown_fields=True):
    """A shard replica that the planner has assigned.

    If an index is listed twice, the aggregator moves the state to the higher attempt once that connects.
    """

    index: int
    attempt: int


class JobOutcome(Struct, frozen=True, forbid_unknown_fields=True):
    """How a DDP job has ended, which the planner decides from the exits of its workers."""

    phase: Literal["Succeeded", "Failed"]
    reason: reasons.Reason
    message: str = ""


class DesiredGroup(Struct, frozen=True, kw_only=True):
    """What the supervisors of a DDP job's workers should do. `Desired.members` has the ranks' attempt."""

    pods: tuple[int, ...]
    """For each worker, the attempt in which its pod was created."""
    may_start: bool
    """Whether these pods may start their ranks."""
    grace_seconds: float
    """The time between SIGTERM and SIGKILL for the ranks of earlier attempts."""
    stop_request: int = 0
    """The number of a request to stop the ranks once their step has ended; 0 if there is none."""


class LiveSettings(Struct, frozen=True, kw_only=True):
    """The fields of the spec, besides N and b, whose edits a running aggregator applies."""

    window_iterations: int
    window_seconds: float
    suspend_grace_seconds: float

    @classmethod
    def of(cls, spec: JobSpec) -> Self:
        """Return the settings that `spec` asks for."""
        return cls(
            window_iterations=spec.stragglers.window.iterations,
            window_seconds=spec.stragglers.window.seconds,
            suspend_grace_seconds=spec.run_policy.suspend_grace_seconds,
        )


class Desired(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """The complete desired state of a running job.

    The aggregator rejects unknown fields and may be one version older than the backend. A newer field must
    therefore keep its default, which omits it, unless the aggregator `speaks` that version.
    """

    term: int
    """Term of the operator's leader lease; always 0 in local runs."""
    generation: int
    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    """Write a checkpoint, release the workers and exit (Ctrl-C)."""
    restart: tuple[tuple[int, int], ...] = ()
    """(rank, attempt) pairs to restart in place. The backend removes a pair once it has restarted."""
    waiting: bool = False
    """Missing workers cannot start yet, so `belowQuorum`'s deadline is paused. Since version 2."""
    notice: str = ""
    """The taints that announce the loss of the aggregator's node, or of every copy of some part. After each
    change, the aggregator writes checkpoints without waiting for their interval. Since version 3."""
    shards: tuple[DesiredShard, ...] = ()
    """Empty unless `aggregation.shards` is above 1. Since version 4."""
    chief: int = 0
    """The attempt of the chief; 0 unless `program.chief` is true. Since version 4."""
    outcome: JobOutcome | None = None
    """Only in a DDP job. The aggregator ends the trace with it, and reports it until it is told to stop."""
    continues_from: tuple[int, int] = (0, 0)
    """Only in a DDP job: the iterations and examples that earlier aggregators had counted."""
    settings: LiveSettings | None = None
    """Set once they differ from those that the aggregator was launched with. Since version 5."""
    hand_over: bool = False
    """Write a checkpoint and exit as after SIGTERM, so that the next aggregator can continue elsewhere. If
    the checkpoint fails, the aggregator acknowledges this state and keeps training. Since version 6."""
    group: DesiredGroup | None = None
    """Only in a DDP job whose ranks can restart inside their pods. Since version 7."""

    @property
    def order(self) -> tuple[int, int]:
        """The key by which desired states are ordered."""
        return (self.term, self.generation)


class MemberId(NamedTuple):
    """Identifies a worker: one attempt of one rank, as assigned by the planner."""

    rank: int
    attempt: int


class MemberStatus(WorkerMetrics, frozen=True, kw_only=True):
    """The status of one worker, as the aggregator sees it."""

    attempt: int
    start: int
    state: Literal["Live", "Candidate", "Lost", "Fenced"]
    phase: str
    """The phase that the worker reports: starting, waiting, data, compute, push or evaluate."""
    accepted: int = 0
    dropped: int = 0
    refused: int = 0
    commits: int = 0
    """Gradients of this attempt that reached COMMIT, whatever their outcome."""
    busy_p50_seconds: float | None = None
    """Median time from sending the parameters to COMMIT in the last window, on the aggregator's clock."""
    last_outcome: str | None = None
    is_catching_up: bool = False
    """Whether it is still reading its stream up to the job's position, and so cannot stand in for another."""
    silent_seconds: float | None = None
    """In a DDP job, for how long neither its agent nor its ranks have been heard, while other workers were.
    None until that has lasted for `wire.timeoutSeconds`; from then on, `state` is Lost."""
    finished: bool = False
    """In a DDP job, whether the script has returned without an error in all its ranks."""


class SupervisorStatus(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest report of the process that starts and stops the ranks in a DDP worker's pod."""

    rank: int
    pod_attempt: int
    """The attempt in which the pod was created."""
    attempt: int
    """That of the ranks that it runs, or ran last; 0 before the first."""
    phase: Literal["Running", "Stopping", "Waiting"]
    """Waiting: no process of that attempt is left."""
    exit_code: int | None = None
    message: str = ""
    """The exit code and the termination message with which the attempt has ended."""
    was_stopped: bool = False
    """Whether it was told to stop the attempt, because a later one had been allocated."""
    called_off: int = 0
    """The latest `DesiredGroup.stop_request` for which no step ended in time."""


class ShardStatus(ShardMetrics, frozen=True, kw_only=True):
    """The status of one shard replica that has connected to this aggregator."""

    attempt: int
    state: Literal["Waiting", "Live", "Leaving", "Lost"]
    """Waiting: it holds nothing yet. Leaving: it is live, but has received SIGTERM."""
    detail: str = ""
    """Why it is lost."""


class ShardSilence(Struct, frozen=True, kw_only=True):
    """A wait for shards that have been silent for a timeout, and have the last copy of some part."""

    number: int
    """It is the aggregator's first, second, ... such wait."""
    shards: tuple[tuple[int, int], ...]
    """(index, attempt) of all shards that are silent; after the wait, of those that were at its beginning."""
    seconds: float
    has_ended: bool = False


class PartStatus(Struct, frozen=True, kw_only=True):
    """Where the part that belongs to the shard `index` is."""

    index: int
    primary: int
    """The shard that serves it to the workers."""
    mirror: int | None = None
    """The shard that holds a second, up-to-date copy, if there is one."""
    same_node: bool = False
    """Whether both copies are on one node."""


class ChiefStatus(ChiefMetrics, frozen=True, kw_only=True):
    """The status of the chief that has connected to this aggregator."""

    attempt: int
    state: Literal["Live", "Lost"]
    """Lost: its connection has closed, or it has sent no heartbeat for `wire.stallSeconds`."""


class Refusal(Struct, frozen=True):
    """A rejected connection, reported to explain why a worker never joins."""

    peer: str
    code: str
    detail: str
    count: int = 1


class SplitChoice(Struct, frozen=True):
    """The latest result of `aggregation.choose`."""

    reason: reasons.Reason
    """SplitKept, SplitRecommended, SplitChanged or SplitUnknown."""
    message: str


class AggregatorTiming(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last few seconds of training, compared with this aggregator's past."""

    iteration_seconds: float
    exchange_seconds: float
    """The part of an iteration in which neither the slowest accepted worker nor the chief was working."""
    usual_exchange_seconds: float
    cause: SlowdownCause | None = None
    """Why the aggregator is slow; None if it is not."""
    slow_seconds: float = 0.0
    """How long the slowdown has lasted."""
    lost_seconds: float = 0.0
    """The time that it has cost the job."""

    @property
    def delay_seconds(self) -> float:
        """By how much the exchange takes longer than usual."""
        return max(0.0, self.exchange_seconds - self.usual_exchange_seconds)


class VirtualStatus(Struct, frozen=True, kw_only=True):
    """The simulated workers of a job in virtual time."""

    seconds: float
    """Time on the virtual clock."""
    required: int
    backups: int
    members: tuple[MemberStatus, ...]


class AggregatorStatus(TrainingMetrics, frozen=True, kw_only=True):
    """The response to `GET /status`."""

    job: str
    uid: str
    epoch: int
    phase: Phase
    reason: reasons.Reason = reasons.NONE
    """CamelCase reason for the phase, such as Completed, Diverged or BelowQuorum."""
    message: str = ""
    speaks: int = 1
    """Version of the desired state that this aggregator understands (see `CONTROL_VERSION`)."""
    applied: tuple[int, int] = (0, 0)
    """(term, generation) of the applied desired state."""
    settings: LiveSettings | None = None
    """The settings in use; None before version 5."""
    trace_limit: int | None = None
    """The trace's size limit in bytes, which is fixed at launch; None before version 5."""
    required: int = 0
    backups: int = 0
    fewest_workers: int = 0
    """While `belowQuorum.policy: Redistribute` applies, the live workers that are enough to train. It is 0
    during the wait for N workers before the first start, and if the workers cannot redistribute."""
    iterations_total: int | None = None
    """Total number of updates, exact or estimated."""
    examples_total: int | None = None
    rate: float = 0.0
    """Recent iterations per second."""
    learning_rate: float | None = None
    evaluation_problem: str = ""
    """The message or traceback that explains why the latest evaluation has no result; else empty."""
    members: tuple[MemberStatus, ...] = ()
    supervisors: tuple[SupervisorStatus, ...] = ()
    """In a DDP job with `program.resumes`, those that have been heard within `wire.timeoutSeconds`."""
    shards: tuple[ShardStatus, ...] = ()
    parts: tuple[PartStatus, ...] = ()
    """Empty until the shards are filled, and in a job whose shards cannot take over from each other."""
    shard_silence: ShardSilence | None = None
    """The current or the latest one. An older aggregator gives silent shards up instead."""
    chief: ChiefStatus | None = None
    refusals: tuple[Refusal, ...] = ()
    left_out: int = 0
    """Mini-batches skipped because every worker that tried them exited, which explains those exits."""
    remarks: tuple[Remark, ...] = ()
    """Warnings about the run; see `backupsync.run_warnings`."""
    after_loop: tuple[tuple[int, int], ...] | None = None
    """(rank, attempt) of the workers whose script has left its loop at the end of training. None for a
    Program, and from an older aggregator."""
    choice: SplitChoice | None = None
    standstill: Hang | None = None
    """Like `hang`, but set after a few seconds, when the wait may still be normal. It stays as it was when
    a waiting rank fails, so that it explains a timeout, and is cleared by progress or a restart."""
    timing: AggregatorTiming | None = None
    """None until the aggregator knows its usual times, in a local run or a DDP job, and from an older one."""
    memory_needs: MemoryNeeds | None = None
    """None until the model is known, in a DDP job, and from an older aggregator."""
    virtual: VirtualStatus | None = None
    """Set in virtual time; `members` are then the processes that compute."""

    @property
    def is_training(self) -> bool:
        """Whether it is in a phase in which iterations run."""
        return self.phase in ("Training", "Evaluating")

    @property
    def live_workers(self) -> int:
        """The number of workers that are connected."""
        return sum(member.state == "Live" for member in self.members)

    @property
    def older_evaluation(self) -> int | None:
        """The iteration of `evaluation`, if updates were applied after it."""
        return None if self.evaluation_iteration == self.iteration else self.evaluation_iteration

    def for_display(self) -> Self:
        """Return the status to display, which lists the simulated workers of a job in virtual time."""
        virtual = self.virtual
        if virtual is None:
            return self
        return structs.replace(
            self, required=virtual.required, backups=virtual.backups, members=virtual.members
        )
