"""The aggregator's HTTP control API: the desired state that a backend sends, and the status it reads.

The API is level-triggered: the backend always sends the complete state. States are ordered by (term,
generation); the aggregator rejects older ones, and reports the applied one in its status.
"""

from typing import Final, Literal, NamedTuple, Self

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.analysis.memory_needs import MemoryNeeds
from backupsync.protocol.status_fields import Hang, ShardMetrics, TrainingMetrics, WorkerMetrics
from backupsync.reasons import Remark
from backupsync.spec import JobSpec

TERMINATED: Final = reasons.TERMINATED
"""Status reason: the aggregator was terminated and has saved, and the workers wait for the next one."""

SHARD_LOST: Final = reasons.SHARD_LOST
"""Status reason: the last copy of a part is gone, and the next aggregator must load a checkpoint."""

BLOCKED_GRACE_SECONDS: Final = 5.0
"""The grace period of DDP ranks after a hang or a crash. It is short because a rank that waits in a
collective, as for a dead peer with NCCL, never runs its handler for SIGTERM.
"""
SUPERVISOR_WAIT_SECONDS: Final = 240.0
"""How long a supervisor without ranks waits for an aggregator, which may have to leave a lost node. It then
exits, so that the pod's status tells the operator how the ranks ended.
"""

Phase = Literal["Joining", "Training", "Evaluating", "Suspended", "Succeeded", "Failed"]
SlowdownCause = Literal["throttling", "contention", "compute"]
"""Why the aggregator is slow: its CPU limit, waiting for a CPU, or needing more CPU time for its work."""


class DesiredMember(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A worker that the aggregator should admit to the job."""

    rank: int
    attempt: int
    candidate: bool = False
    """A candidate takes over when it delivers its first complete gradient."""


class DesiredShard(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A shard that should belong to the job. Of two with one index, the newer gets the older's state."""

    index: int
    attempt: int


class JobOutcome(Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """How a DDP job has ended, which the operator or the local runner decides from the workers' exits."""

    phase: Literal["Succeeded", "Failed"]
    reason: reasons.Reason
    message: str = ""


class DesiredGroup(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The command to a DDP job's supervisors. The attempt that should run is in `Desired.members`."""

    pods: tuple[int, ...]
    """In order of rank, the attempt in which each worker's pod was created."""
    may_start: bool
    """Whether the worker pods listed in `pods` may start their training processes."""
    grace_seconds: float
    """The time between SIGTERM and SIGKILL when a pod stops its ranks to restart them."""
    stop_request: int = 0
    """Identifies a request to stop the ranks after their current step; 0 for none."""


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
    """The sender's leadership term, by which an earlier leader's states are rejected; 0 in local runs."""
    generation: int
    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    """Whether to save, dismiss the workers and exit. With `suspend`, it trains on if the save fails."""
    restart: tuple[tuple[int, int], ...] = ()
    """The rank and attempt of each worker to restart in place, until it has done so."""
    waiting: bool = False
    """Whether missing workers cannot start yet, which pauses the deadline of `belowQuorum`."""
    notice: str = ""
    """The taints that threaten the training state. After each change, checkpoints are written early."""
    shards: tuple[DesiredShard, ...] = ()
    """The shards that belong to the job; empty unless `aggregation.shards` is above 1."""
    outcome: JobOutcome | None = None
    """How a DDP job has ended. The aggregator ends the trace with it, and reports it until it stops."""
    continues_from: tuple[int, int] = (0, 0)
    """In a DDP job, the iterations and examples that earlier aggregators had counted."""
    settings: LiveSettings | None = None
    """None until they differ from those that the aggregator was launched with."""
    hand_over: bool = False
    """Whether to save and exit as after SIGTERM. If the save fails, it acknowledges this and trains on."""
    group: DesiredGroup | None = None
    """None unless the ranks of a DDP job can restart in place."""

    @property
    def order(self) -> tuple[int, int]:
        """The key by which desired states are compared; the newer one has the higher key."""
        return (self.term, self.generation)


class MemberId(NamedTuple):
    """Identifies a worker."""

    rank: int
    attempt: int


class MemberStatus(WorkerMetrics, frozen=True, kw_only=True):
    """The status of one worker, as the aggregator sees it."""

    attempt: int
    start: int
    state: Literal["Live", "Candidate", "Lost", "Fenced"]
    phase: str
    """One of starting, waiting, data, compute, push and evaluate."""
    accepted: int = 0
    dropped: int = 0
    refused: int = 0
    commits: int = 0
    """How many complete gradients it has sent, whether they were accepted, dropped or refused."""
    busy_p50_seconds: float | None = None
    """Its median step time in the last window, on the aggregator's clock."""
    last_outcome: str | None = None
    is_catching_up: bool = False
    """Whether it is still skipping the used examples of its stream, and so cannot stand in for another."""
    silent_seconds: float | None = None
    """In a DDP job, for how long it alone has sent no heartbeat. None below `wire.timeoutSeconds`."""
    finished: bool = False
    """In a DDP job, whether the script has returned without an error in all of the worker's ranks."""


class SupervisorStatus(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest report of the process that starts and stops the ranks in a DDP worker's pod."""

    rank: int
    pod_attempt: int
    """The attempt in which the pod was created."""
    attempt: int
    """The attempt of the ranks that the pod runs, or ran last; 0 before their first start."""
    phase: Literal["Running", "Stopping", "Waiting"]
    """Waiting means that all ranks have ended, or none has started yet."""
    exit_code: int | None = None
    message: str = ""
    """The termination message with which the pod's training processes have ended, along with `exit_code`."""
    was_stopped: bool = False
    """Whether the ranks were stopped on command, for a restart of the job."""
    called_off: int = 0
    """The latest `DesiredGroup.stop_request` that was abandoned because no step ended in time, or 0."""


class ShardStatus(ShardMetrics, frozen=True, kw_only=True):
    """The status of one shard replica that has connected to this aggregator."""

    attempt: int
    state: Literal["Waiting", "Live", "Leaving", "Lost"]
    """The shard's state. Waiting: it holds nothing yet. Leaving: it is live, but has received SIGTERM."""
    detail: str = ""
    """Why the shard is lost, if its `state` is Lost."""


class ShardSilence(Struct, frozen=True, kw_only=True):
    """A period in which the aggregator waits for silent shards that have the last copy of a part."""

    number: int
    """The sequence number of this wait for shards that do not answer, counted from 1 in each aggregator."""
    shards: tuple[tuple[int, int], ...]
    """The index and attempt of each silent shard; after the wait, of those that were at its start."""
    seconds: float
    has_ended: bool = False


class PartStatus(Struct, frozen=True, kw_only=True):
    """Which shards hold the part that normally belongs to shard `index`."""

    index: int
    primary: int
    mirror: int | None = None
    """The index of the shard that holds an up-to-date second copy, if any."""
    same_node: bool = False


class Refusal(Struct, frozen=True):
    """A connection that the aggregator has rejected, reported to explain why a worker never joins."""

    peer: str
    code: str
    detail: str
    count: int = 1


class SplitChoice(Struct, frozen=True):
    """The latest decision of `aggregation.choose` on how to split the machines into workers and backups."""

    reason: reasons.Reason
    """SplitKept, SplitRecommended, SplitChanged or SplitUnknown."""
    message: str


class AggregatorTiming(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The aggregator's speed in the last few seconds of training, compared with its own usual speed."""

    iteration_seconds: float
    exchange_seconds: float
    """The time per iteration in which no accepted worker was working: transfers and the update."""
    usual_exchange_seconds: float
    cause: str | None = None
    """Usually a `SlowdownCause`; None unless a slowdown is confirmed."""
    slow_seconds: float = 0.0
    """For how long the current slowdown has lasted, even if it is not confirmed yet."""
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
    """The `Desired.order` of the latest state that the aggregator has applied."""
    settings: LiveSettings | None = None
    """The values in use of the spec's fields that can be edited during training."""
    trace_limit: int | None = None
    """The trace's size limit in bytes, which is fixed at launch."""
    required: int = 0
    backups: int = 0
    fewest_workers: int = 0
    """With the policy Redistribute, the fewest live workers with which training continues. It is 0 while the
    job first waits for N workers, and if they cannot take over each other's examples.
    """
    cannot_redistribute: bool = False
    """Whether the workers have turned out unable to take over each other's examples."""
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
    """The supervisors that have reported within `wire.timeoutSeconds`."""
    shards: tuple[ShardStatus, ...] = ()
    parts: tuple[PartStatus, ...] = ()
    """Empty until the shards have received the parameters, and in a job without mirrors."""
    shard_silence: ShardSilence | None = None
    """The current or latest wait for silent shards."""
    position_loss: str = ""
    """Why a new worker could not continue exactly where its predecessor is in the data; empty if it could."""
    refusals: tuple[Refusal, ...] = ()
    version_conflict: str = ""
    """The error about one of the job's workers that speaks another protocol version; else empty."""
    left_out: int = 0
    """The mini-batches that were skipped because every worker that tried them exited."""
    remarks: tuple[Remark, ...] = ()
    """Warnings about the run; see `backupsync.analysis.run_warnings`."""
    after_loop: tuple[tuple[int, int], ...] | None = None
    """The rank and attempt of each worker whose script has left its loop; None for a `Program`."""
    choice: SplitChoice | None = None
    standstill: Hang | None = None
    """Which DDP ranks wait for which. It is set earlier than `hang`, when the wait may still be normal. It
    stays when a waiting rank fails, so that it explains a timeout, until progress or a restart.
    """
    timing: AggregatorTiming | None = None
    """None until the aggregator knows its usual times, and always in a local run and in a DDP job."""
    memory_needs: MemoryNeeds | None = None
    """The memory that the aggregator and the shards need. None until the model is known, and in a DDP job."""
    virtual: VirtualStatus | None = None
    """Set in virtual time, where this status's own `members` are the processes that really compute."""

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
