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
from backupsync.status_fields import Hang, ShardMetrics, TrainingMetrics, WorkerMetrics

TERMINATED: Final = reasons.TERMINATED
"""Status reason: the aggregator was terminated (pod deleted, node drained), but the job continues. It has
written a checkpoint, and the workers wait for the next aggregator."""

SHARD_LOST: Final = reasons.SHARD_LOST
"""Status reason: the last copy of some shard's parameters is gone. This aggregator cannot continue, and waits
for the operator or the local runner to replace it. The next one fills all shards from the newest
checkpoint."""

BLOCKED_GRACE_SECONDS: Final = 5.0
"""The time between SIGTERM and SIGKILL for the ranks of a DDP job after a hang or a crash. It is short
because a rank that waits in a collective, as it does for a dead peer with NCCL, never runs its handler for
SIGTERM."""
SUPERVISOR_WAIT_SECONDS: Final = 240.0
"""How long a DDP worker's pod whose training processes have ended waits for an aggregator, which may first
have to leave a lost node. The pod then exits, so that the operator learns from its status how those processes
ended."""

Phase = Literal["Joining", "Training", "Evaluating", "Suspended", "Succeeded", "Failed"]
SlowdownCause = Literal["throttling", "contention", "compute"]
"""Why the aggregator is slow: its CPU limit stops it (throttling), it waits for a CPU (contention), or it
needs more CPU time for its work (compute)."""


class DesiredMember(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A worker that the aggregator should admit to the job.

    It is identified by its rank and its attempt number, which rises each time that rank's worker is replaced.
    """

    rank: int
    attempt: int
    candidate: bool = False
    """Whether the worker is a replacement that starts while its predecessor still runs. It takes over when it
    delivers its first complete gradient."""


class DesiredShard(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A parameter server shard that should belong to the job.

    It is identified by its index and its attempt number, which rises with each replacement. If an index is
    listed twice, the shard is being replaced: the aggregator moves its state to the newer one once that
    connects.
    """

    index: int
    attempt: int


class JobOutcome(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How a DDP job has ended, which the operator or the local runner decides from the workers' exits."""

    phase: Literal["Succeeded", "Failed"]
    reason: reasons.Reason
    message: str = ""


class DesiredGroup(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The command to the supervisors, the processes that start and stop the ranks in a DDP job's pods.

    Each start of the ranks has a number, the attempt. The one that should run is in `Desired.members`.
    """

    pods: tuple[int, ...]
    """Identifies the pod of each DDP worker, in order of rank, by the job's attempt number when the pod was
    created. That number rises with each restart of the ranks, and a pod may outlive several restarts."""
    may_start: bool
    """Whether the worker pods listed in `pods` may start their training processes."""
    grace_seconds: float
    """The time between SIGTERM and SIGKILL when a DDP worker's pod stops its training processes to restart
    them."""
    stop_request: int = 0
    """Identifies a request to stop the ranks once their current training step has ended; 0 if there is no
    request."""


class CheckpointIntervals(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The values of `checkpoint.everyIterations` and `checkpoint.everySeconds`. At least one is set."""

    iterations: int | None = None
    seconds: float | None = None

    @classmethod
    def of(cls, spec: JobSpec) -> Self:
        """Return the intervals that `spec` asks for."""
        return cls(iterations=spec.checkpoint.every_iterations, seconds=spec.checkpoint.every_seconds)

    @property
    def manifest_fields(self) -> dict[str, float | None]:
        """The values by their names in the manifest's `checkpoint`."""
        return {"everyIterations": self.iterations, "everySeconds": self.seconds}


class LiveSettings(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of the spec, besides N and b, whose edits a running aggregator applies."""

    window_iterations: int
    window_seconds: float
    suspend_grace_seconds: float
    checkpoint_intervals: CheckpointIntervals | None = None
    """The edited checkpoint intervals. None leaves them as they are."""

    @classmethod
    def of(cls, spec: JobSpec) -> Self:
        """Return the values that `spec` has in the fields whose edits a running aggregator applies."""
        return cls(
            window_iterations=spec.stragglers.window.iterations,
            window_seconds=spec.stragglers.window.seconds,
            suspend_grace_seconds=spec.run_policy.suspend_grace_seconds,
            checkpoint_intervals=CheckpointIntervals.of(spec),
        )


class Desired(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """The complete desired state of a running job, which the operator or local runner sends the aggregator.

    A running job keeps its aggregator through an upgrade of the operator, and that rejects unknown fields.
    Fields at their default are omitted, so a new field may leave its default only in a job that has
    resolved the feature when it started or resumed.
    """

    term: int
    """The leadership term of the operator that has sent this state, by which the aggregator rejects an
    earlier leader's states. Always 0 in local runs."""
    generation: int
    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    """Whether the aggregator should write a checkpoint, tell the workers to exit, and exit itself, as after
    Ctrl-C. With `suspend`, it trains on if that checkpoint fails."""
    restart: tuple[tuple[int, int], ...] = ()
    """The workers to restart in place, without a new pod, each as its rank and attempt number (which rises
    with each replacement). The operator or the local runner removes a worker from it once that has
    restarted."""
    waiting: bool = False
    """Whether missing workers cannot start yet, which pauses the deadline of `belowQuorum` for having enough
    workers."""
    notice: str = ""
    """The taints that announce the loss of the aggregator's node, or of the nodes with all copies of some
    shard's parameters. After each change, the aggregator writes checkpoints without waiting for their
    interval."""
    shards: tuple[DesiredShard, ...] = ()
    """The shards that belong to the job; empty unless `aggregation.shards` is above 1."""
    outcome: JobOutcome | None = None
    """How a DDP job has ended; None while it runs. The aggregator ends the trace with it, and reports it
    until it is told to stop."""
    continues_from: tuple[int, int] = (0, 0)
    """In a DDP job, the numbers of iterations and examples that earlier aggregators had counted, from which
    this one counts on."""
    settings: LiveSettings | None = None
    """The spec's fields that can be edited during training; None until they differ from those that the
    aggregator was launched with."""
    hand_over: bool = False
    """Whether the aggregator should write a checkpoint and exit as after SIGTERM, so that the next one can
    continue elsewhere. If the checkpoint fails, it acknowledges this state and keeps training."""
    group: DesiredGroup | None = None
    """Tells the pods of a DDP job when to start and stop their ranks; None unless the ranks can restart
    without new pods."""

    @property
    def order(self) -> tuple[int, int]:
        """The key (term, generation) by which desired states are compared; the newer one has the higher key.

        The term rises with each new leader of the operator, and the generation with each change of the state.
        """
        return (self.term, self.generation)


class MemberId(NamedTuple):
    """Identifies a worker by its rank and its attempt number, which rises each time it is replaced."""

    rank: int
    attempt: int


class MemberStatus(WorkerMetrics, frozen=True, kw_only=True):
    """The status of one worker, as the aggregator sees it."""

    attempt: int
    start: int
    state: Literal["Live", "Candidate", "Lost", "Fenced"]
    phase: str
    """The phase that the worker reports: starting, waiting, data (reading a mini-batch), compute, push
    (sending the gradient) or evaluate."""
    accepted: int = 0
    dropped: int = 0
    refused: int = 0
    commits: int = 0
    """How many gradients this worker has sent completely (up to the COMMIT message), whether they were then
    accepted, dropped as late or refused as invalid."""
    busy_p50_seconds: float | None = None
    """The worker's median step time in the last metrics window, from sending it the parameters to having its
    whole gradient, on the aggregator's clock. None until it is known."""
    last_outcome: str | None = None
    is_catching_up: bool = False
    """Whether the worker is still skipping the examples of its streaming dataset that the job has already
    consumed, and so cannot stand in for another worker."""
    silent_seconds: float | None = None
    """In a DDP job, for how long neither the worker's torchrun agent nor its ranks have sent a heartbeat,
    while other workers did. None until that has lasted for `wire.timeoutSeconds`; from then on, `state` is
    Lost."""
    finished: bool = False
    """In a DDP job, whether the script has returned without an error in all of the worker's ranks."""


class SupervisorStatus(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest report of the process that starts and stops the ranks in a DDP worker's pod."""

    rank: int
    pod_attempt: int
    """Identifies this pod, by the DDP job's attempt number when the pod was created. That number rises with
    each restart of the ranks, and a pod may outlive several restarts."""
    attempt: int
    """The attempt number of the ranks that the pod runs, or ran last. It rises with each restart of the
    ranks, and is 0 before their first start."""
    phase: Literal["Running", "Stopping", "Waiting"]
    """The state of the pod's training processes. Waiting means that all have ended, or none has started
    yet."""
    exit_code: int | None = None
    message: str = ""
    """The termination message with which the pod's training processes have ended, along with `exit_code`."""
    was_stopped: bool = False
    """Whether the pod's training processes were stopped on command, because all of the job's ranks are being
    restarted."""
    called_off: int = 0
    """The number of the latest request to stop the ranks after their current step
    (`DesiredGroup.stop_request`) that was abandoned because no step ended in time; 0 if none was."""


class ShardStatus(ShardMetrics, frozen=True, kw_only=True):
    """The status of one shard replica that has connected to this aggregator."""

    attempt: int
    state: Literal["Waiting", "Live", "Leaving", "Lost"]
    """The shard's state. Waiting: it holds nothing yet. Leaving: it is live, but has received SIGTERM."""
    detail: str = ""
    """Why the shard is lost, if its `state` is Lost."""


class ShardSilence(Struct, frozen=True, kw_only=True):
    """A period in which the aggregator waits for shards that have stopped answering.

    It waits beyond the timeout because they hold the last copy of some parameters.
    """

    number: int
    """The sequence number of this wait for shards that do not answer, counted from 1 in each aggregator."""
    shards: tuple[tuple[int, int], ...]
    """The shards that do not answer, each as its index and attempt number (which rises with each
    replacement). Once the aggregator has stopped waiting for them, it lists those that were silent when it
    began to wait."""
    seconds: float
    has_ended: bool = False


class PartStatus(Struct, frozen=True, kw_only=True):
    """Which shards hold one portion of the parameters: the one that normally belongs to shard `index`."""

    index: int
    primary: int
    """The index of the shard that serves this portion of the parameters to the workers."""
    mirror: int | None = None
    """The index of the shard that holds a second, up-to-date copy of this portion of the parameters, if
    any."""
    same_node: bool = False
    """Whether the primary and the mirror shard of this portion of the parameters run on the same node."""


class Refusal(Struct, frozen=True):
    """A connection that the aggregator has rejected, reported to explain why a worker never joins."""

    peer: str
    code: str
    detail: str
    count: int = 1


class SplitChoice(Struct, frozen=True):
    """The latest decision of `aggregation.choose` on how to split the machines into workers and backups."""

    reason: reasons.Reason
    """What was decided about the job's numbers of workers and backup workers: SplitKept, SplitRecommended,
    SplitChanged or SplitUnknown."""
    message: str


class AggregatorTiming(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The aggregator's speed in the last few seconds of training, compared with its own usual speed."""

    iteration_seconds: float
    exchange_seconds: float
    """The time per iteration that goes to transfers and to the aggregator's own work. In it, not even the
    slowest worker whose gradient was accepted was working."""
    usual_exchange_seconds: float
    cause: str | None = None
    """Why the aggregator is slow, usually a `SlowdownCause`; None if it is not, or its slowdown is not
    confirmed yet."""
    slow_seconds: float = 0.0
    """For how long the aggregator's current slowdown has lasted, even if it is not confirmed yet; 0 without
    one."""
    lost_seconds: float = 0.0
    """The training time that the aggregator's current slowdown has cost the job so far; 0 without one."""

    @property
    def delay_seconds(self) -> float:
        """How much longer than usual an iteration spends on transfers and on the aggregator's work."""
        return max(0.0, self.exchange_seconds - self.usual_exchange_seconds)


class VirtualStatus(Struct, frozen=True, kw_only=True):
    """The simulated workers of a job in virtual time, where a simulated clock decides who is late."""

    seconds: float
    """The seconds that have passed on the job's simulated clock."""
    required: int
    backups: int
    members: tuple[MemberStatus, ...]


class AggregatorStatus(TrainingMetrics, frozen=True, kw_only=True):
    """A job's progress, workers and warnings, as its aggregator reports them in response to `GET /status`.

    The aggregator may be of another commit than the reader. So unknown fields are ignored, a new field needs
    a default, and only the states on which decisions depend have a closed set of values.
    """

    job: str
    uid: str
    epoch: int
    phase: Phase
    reason: reasons.Reason = reasons.NONE
    """CamelCase reason for the phase, such as Completed, Diverged or BelowQuorum."""
    message: str = ""
    applied: tuple[int, int] = (0, 0)
    """Identifies the latest desired state that the aggregator has applied, by the operator's leadership term
    and the state's generation, which rises with each change."""
    settings: LiveSettings | None = None
    """The values in use of the spec's fields that can be edited during training."""
    trace_limit: int | None = None
    """The trace's size limit in bytes, which is fixed at launch."""
    required: int = 0
    backups: int = 0
    fewest_workers: int = 0
    """With `belowQuorum.policy: Redistribute`, the smallest number of live workers with which training
    continues. It is 0 while the job waits for N workers before its first start, and if the workers cannot
    take over each other's examples."""
    cannot_redistribute: bool = False
    """Whether the workers have turned out unable to take over each other's examples, so that the job needs N
    of them although its policy is Redistribute."""
    iterations_total: int | None = None
    """The number of updates that the whole job will have, exact or estimated; None if unknown."""
    examples_total: int | None = None
    rate: float = 0.0
    """Recent iterations per second."""
    learning_rate: float | None = None
    parameter_groups: str = ""
    """A line on the optimizer's parameter groups, with their rates; empty until they are known."""
    went_back_to: int | None = None
    """The iteration to which this aggregator has gone back because of `checkpoint.resumeIteration`."""
    evaluation_problem: str = ""
    """The message or traceback that explains why the latest evaluation has no result; else empty."""
    suspension_problem: str = ""
    """Why the checkpoint of a suspension has failed. Training continues until a checkpoint succeeds."""
    is_saving: bool = False
    """Whether the aggregator was asked to suspend or stop, and is still working on its last checkpoint."""
    members: tuple[MemberStatus, ...] = ()
    supervisors: tuple[SupervisorStatus, ...] = ()
    """In a DDP job with `program.resumes`, the reports of the processes that start and stop the ranks in each
    pod. Only those that have reported within `wire.timeoutSeconds` are listed."""
    shards: tuple[ShardStatus, ...] = ()
    parts: tuple[PartStatus, ...] = ()
    """For each portion of the parameters, the shards that hold its copies. Empty until the shards have
    received the parameters, and in a job without mirrored shards."""
    shard_silence: ShardSilence | None = None
    """The current or latest period in which the aggregator waited for shards that had stopped answering. None
    if there was none."""
    position_loss: str = ""
    """Why a new worker could not continue exactly where its predecessor is in the data; empty if it could."""
    refusals: tuple[Refusal, ...] = ()
    version_conflict: str = ""
    """The error about one of the job's workers that speaks another protocol version; else empty."""
    left_out: int = 0
    """The number of mini-batches that were skipped because every worker that tried them exited. Those exits
    are due to the data, not to the workers."""
    remarks: tuple[Remark, ...] = ()
    """Warnings about the run; see `backupsync.run_warnings`."""
    after_loop: tuple[tuple[int, int], ...] | None = None
    """The workers whose script has left its training loop at the end of training, each as its rank and
    attempt number (which rises with each replacement). None in a job that runs a `Program` class instead of a
    script."""
    choice: SplitChoice | None = None
    standstill: Hang | None = None
    """In a DDP job that makes no progress, which ranks wait for which. It is set after a few seconds, earlier
    than `hang`, when the wait may still be normal. It stays as it was when a waiting rank fails, so that it
    explains a timeout, and is cleared by progress or a restart."""
    timing: AggregatorTiming | None = None
    """The aggregator's recent speed compared with its usual one. It is None until the aggregator knows its
    usual times, and always in a local run and in a DDP job."""
    memory_needs: MemoryNeeds | None = None
    """The memory that the aggregator and the shards need. None until the model is known, and in a DDP job."""
    virtual: VirtualStatus | None = None
    """The simulated workers of a job that runs on a simulated clock (virtual time), or None. If it is set,
    this status's own `members` lists the processes that compute the gradients for the simulated workers."""

    @property
    def is_training(self) -> bool:
        """Whether the aggregator is in a phase in which iterations run."""
        return self.phase in ("Training", "Evaluating")

    @property
    def live_workers(self) -> int:
        """The number of connected workers, without replacements that have not taken over yet."""
        return sum(member.state == "Live" for member in self.members)

    @property
    def older_evaluation(self) -> int | None:
        """The iteration of the latest evaluation if updates were applied after it, else None."""
        return None if self.evaluation_iteration == self.iteration else self.evaluation_iteration

    def for_display(self) -> Self:
        """Return the status to display. For a job on a simulated clock, it lists the simulated workers."""
        virtual = self.virtual
        if virtual is None:
            return self
        return structs.replace(
            self, required=virtual.required, backups=virtual.backups, members=virtual.members
        )
