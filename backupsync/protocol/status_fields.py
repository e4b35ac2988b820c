"""The fields of a job's `status` that describe its training and its pods, each declared once.

The operator writes these structs, the client reads them, and `charts/crd.py` derives their CRD schema, with
the docstrings as descriptions. A field of `TrainingMetrics` or `WorkerMetrics` is also part of the
aggregator's status, from which the operator copies it. Give a new field a default: stored statuses lack it.
"""

from datetime import datetime
from typing import Any, Final, TypeVar

from msgspec import Struct, defstruct, field, structs

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.analysis.gradient_noise import NoiseScale
from backupsync.analysis.untrained import Untrained
from backupsync.analysis.waiting.time_shares import time_shares
from backupsync.analysis.waiting.totals import TimeBreakdown

_S = TypeVar("_S", bound=Struct)
GAP_NOT_CLOSING: Final = "the gap is not closing"
"""The phrase that the status field `catching_up` contains if a worker that fast-forwards its streaming
dataset reads no faster than the job trains, and so will never catch up."""


class Hang(Struct, frozen=True, kw_only=True, rename="camel"):
    """A hang of a DDP job: its ranks wait in a collective that some rank does not join."""

    cause: str = "Unknown"
    """Stuck (in the script's code), DataLoader, OutOfData, Exited, Mismatch (of collectives), StuckGpu,
    Unresponsive (the rank's process does not answer), Silent (its whole worker is frozen or unreachable) or
    Unknown."""
    seconds: float = 0.0
    """How long no rank has made progress."""
    ranks: tuple[int, ...] = ()
    """Up to 16 of the ranks that the others wait for in a hung DDP job, as the script's process group numbers
    them. Empty if unknown."""
    workers: tuple[int, ...] = ()
    """The workers that run the ranks for which the others wait."""
    message: str = ""
    """The ranks that the others wait for, with their nodes and source lines, and the collective in which the
    others wait."""
    remedy: str = ""
    """What to do about the hang. Empty if the facts fit several causes."""


class TrainingMetrics(Struct, frozen=True, kw_only=True):
    """The metrics that the aggregator reports for the job, and that `status.progress` shows."""

    iteration: int = 0
    """Number of updates applied so far."""
    eta_seconds: float | None = None
    """Estimated seconds until training ends, at the current rate. Unset if the job's length is unknown, and
    while it is not training."""
    loss: float | None = None
    """Mean training loss of the gradients accepted in the last iteration."""
    gradient_norm: float | None = None
    """Mean norm of the gradients accepted in the last iteration, before clipping."""
    best: Best | None = None
    """The best evaluation so far, by the metric that the manifest selects. Its parameters are in
    model-best.safetensors."""
    noise_scale: NoiseScale | None = None
    """Gradient noise scale, if known: the number of mini-batches beyond which averaging more gains little."""
    examples: int = 0
    """Number of training examples applied so far."""
    data_epochs: float | None = None
    """Number of passes over the dataset so far. Unset for a stream, and in a DDP job."""
    checkpoint_iteration: int | None = None
    """Iteration of the latest checkpoint, from which training would resume."""
    evaluation: dict[str, float] = field(default_factory=dict)
    """The metrics of the latest evaluation, if it returned any."""
    evaluation_iteration: int | None = None
    """The iteration whose parameters produced `evaluation`."""
    metrics: dict[str, float] = field(default_factory=dict)
    """The metrics that the program logged last, averaged over the accepted gradients."""
    skipped_ratio: float | None = None
    """In a DDP job, the fraction of all backward passes that slow workers skipped, so that the others need
    not wait."""
    saved_seconds: float | None = None
    """In a DDP job, the estimated time saved over plain DDP. Without backup workers, what one would have
    saved."""
    untrained: Untrained | None = None
    """In a DDP job that has trained, how many examples were in the backward passes that it has skipped."""
    time_breakdown: TimeBreakdown | None = None
    """How much of the training time the ranks have spent waiting, for which ranks, and why."""
    hang: Hang | None = None
    """The current hang of a DDP job. It is set once ranks have waited for another for a minute and far longer
    than an iteration takes, or while they wait for a frozen or unreachable worker."""
    standstill_note: str | None = None
    """What the job waits for, after a minute without progress. In a DDP job, the source line at which each
    rank is, if none waits for another. This may be normal, so it is no hang, and
    `runPolicy.hangTimeoutSeconds` ignores it."""
    catching_up: str | None = None
    """Which workers are still fast-forwarding their streaming dataset past the data that the job has already
    used, and how far they are."""


class WorkerMetrics(Struct, frozen=True, kw_only=True):
    """The values that the aggregator reports for each worker, and that `status.ranks` shows."""

    rank: int
    """The worker's rank, starting at 0."""
    device: str = ""
    """The device that holds the worker's model: cpu, or the indexes and the name of its GPUs."""
    skipped_ratio: float | None = None
    """In a DDP job, the fraction of its backward passes that this rank skipped because it was late, across
    all restarts."""
    batch_size: int | None = None
    """The worker's current batch size, if the job gives slower workers smaller batches."""


class ShardMetrics(Struct, frozen=True, kw_only=True):
    """The values that the aggregator reports for each shard, and that `status.shards` shows."""

    index: int
    """The shard's index, starting at 0."""
    parameter_bytes: int = 0
    """Size of the shard's part of the parameters, without optimizer state."""
    step_seconds: float | None = None
    """Median time that the shard needs to average its gradients and step its optimizer."""
    delay_seconds: float | None = None
    """Median time per iteration by which the shard is behind the other shards."""
    slow: bool = False
    """Whether the shard persistently delays iterations. Backup workers cannot compensate for that."""


def values_of(kind: type[Struct], source: Struct) -> dict[str, Any]:
    """Return the values in `source` of the fields that `kind` declares."""
    return {name: getattr(source, name) for name in kind.__struct_fields__}


def _camel_case(kind: type[_S]) -> type[_S]:
    """Serialize all fields of a struct in camelCase; msgspec's `rename` alone skips inherited fields."""
    fields = [
        (info.name, info.type, field(default=info.default, default_factory=info.default_factory))  # type: ignore[call-overload]
        for info in structs.fields(kind)
    ]
    namespace = {"__doc__": kind.__doc__, "__module__": __name__}
    return defstruct(kind.__name__, fields, bases=(kind,), namespace=namespace, rename="camel", kw_only=True)  # type: ignore[return-value]


class Workers(Struct, frozen=True, kw_only=True, rename="camel"):
    """Worker counts by state."""

    desired: int = 0
    """Number of workers that should be running (N + b)."""
    live: int = 0
    """Number of workers that are connected to the aggregator."""
    running: int = 0
    """Number of worker pods that are running."""
    pending: int = 0
    """Number of worker pods that have not started yet."""
    failed: int = 0
    """Number of worker pods that have failed and still exist."""
    succeeded: int = 0
    """Number of worker pods that have completed successfully."""


class JobTime(Struct, frozen=True, kw_only=True, rename="camel"):
    """How the job has spent its time since it began to train, without suspensions and queues."""

    training_seconds: float = 0.0
    """The time that was neither spent waiting for slow workers nor in restarts."""
    slow_worker_seconds: float = 0.0
    """The time that was spent waiting for slow workers."""
    restart_seconds: float = 0.0
    """The time for which the job stood still while a replica was replaced or restarted."""
    hidden_seconds: float = 0.0
    """The capacity lost to slow workers without delaying the job, thanks to a backup worker, a skipped
    backward pass or a smaller batch, as the equivalent running time of the whole job. It is part of the
    training time."""
    repeated_seconds: float = 0.0
    """The time of the iterations that were lost by a return to a checkpoint, and had to be computed again.
    It is part of the training time and of the waiting for slow workers. A return that
    checkpoint.resumeIteration has asked for does not count."""

    @property
    def seconds(self) -> float:
        """The job's total time: training, waiting for slow workers and restarts."""
        return self.training_seconds + self.slow_worker_seconds + self.restart_seconds

    @property
    def restart_ratio(self) -> float:
        """The fraction of the whole time that restarts took."""
        return self.restart_seconds / self.seconds if self.seconds else 0.0

    @property
    def repeated_ratio(self) -> float:
        """The fraction of the job's time spent on iterations that a return to a checkpoint has undone."""
        return self.repeated_seconds / self.seconds if self.seconds else 0.0

    def shares(self, breakdown: TimeBreakdown | None) -> dict[str, float]:
        """Return the fraction of the job's time that went to each category, such as slow workers or restarts.

        `breakdown` is the aggregator's account of what the ranks waited for. If given, it divides the time
        into finer categories.
        """
        if breakdown is not None:
            return breakdown.shares(self.restart_ratio, self.repeated_ratio)
        running_seconds = self.training_seconds + self.slow_worker_seconds
        slow_ratio = self.slow_worker_seconds / running_seconds if running_seconds else 0.0
        return time_shares({"slow_workers": slow_ratio}, self.restart_ratio, self.repeated_ratio)


class AppliedRule(Struct, frozen=True, kw_only=True, rename="camel"):
    """The rule that decides when a slow worker is replaced."""

    name: str = ""
    """The rule that decides when a slow worker is replaced: BreakEven (once it has cost the job twice as much
    time as a replacement would) or Threshold (once its step times persistently exceed stragglers.slow)."""
    reason: str = ""
    """Why the job uses this rule for replacing slow workers."""
    price_seconds: float | None = None
    """Under the rule BreakEven, the training time that replacing a worker is taken to cost. A slow worker is
    replaced once it has cost the job twice as much."""
    missed_saving_seconds: float | None = None
    """Under the rule BreakEven in the modes Observe and DryRun, the time that replacing slow workers (mode
    Enforce) would have saved so far."""


class Aggregator(Struct, frozen=True, kw_only=True, rename="camel"):
    """The current aggregator (the parameter server)."""

    epoch: int = 0
    """The aggregator's attempt number, which rises each time it is replaced. Workers reject lower ones."""
    pod: str = ""
    """Name of the aggregator's pod."""
    node: str = ""
    """The node that the pod runs on."""
    ready: bool = False
    """Whether the aggregator is responding."""
    crashes: int = 0
    """Total number of aggregator crashes in this job."""
    losses: int = 0
    """Total number of disruptions (pod deleted or evicted, node lost), which do not count as crashes."""


@_camel_case
class Member(WorkerMetrics, frozen=True, kw_only=True):
    """The worker at one rank: its pod and its failure history."""

    attempt: int = 0
    """The worker's attempt number, which rises with each replacement, and with each restart of a DDP job's
    ranks. A pod is named after its first attempt."""
    pod: str = ""
    """Name of the worker's pod."""
    node: str = ""
    """The node that the pod runs on."""
    phase: str = ""
    """State of the pod: Pending, Running, Exited or Absent."""
    crashes: int = 0
    """Crashes that count toward backoffLimit. Resets after 10 minutes of training."""
    crashes_total: int = 0
    """Total number of crashes at this rank."""
    losses: int = 0
    """Total number of disruptions (pod deleted, node lost), which do not count as crashes."""
    evictions: int = 0
    """Total number of this worker's pods that were evicted, preempted or shut down with their node."""
    restarts: int = 0
    """Total number of restarts in place, within the same pod."""
    slow: bool = False
    """Whether the worker was flagged as a straggler and has not recovered."""
    verdict: str = ""
    """Latest health assessment: Healthy, Slow, Straggler, Recovering, Uncertain or WarmingUp."""
    busy_ratio: float | None = None
    """The worker's median time per mini-batch divided by that of its peers, in the latest metrics window."""
    cause: str = ""
    """Where a slow worker spends its time: data (loading), compute, push (sending gradients), contention
    (waiting for a CPU) or throttling (by its CPU limit)."""
    lost_seconds: float | None = None
    """The time that a slow worker has cost the job since it became slow. It includes lost capacity that
    caused no delay, thanks to a backup worker, a skipped backward pass or a smaller batch."""
    reason: str = ""
    """Explanation of the worker's health verdict, including why no action was taken. Not set for a healthy
    worker."""
    decision: str = ""
    """The part of `reason` that says why a straggler is not restarted or replaced now."""


@_camel_case
class Shard(ShardMetrics, frozen=True, kw_only=True):
    """The parameter server shard at one index: its pod, its timing and its failure history."""

    attempt: int = 0
    """The shard's attempt number, which rises each time it is replaced. Its pod is named
    JOB-shard-INDEX-ATTEMPT."""
    pod: str = ""
    """Name of the shard's pod."""
    node: str = ""
    """The node that the pod runs on."""
    phase: str = ""
    """State of the pod: Pending, Running, Exited or Absent."""
    state: str = ""
    """The shard's state, as the running aggregator reports it: Waiting (for its parameters), Live, Leaving or
    Lost."""
    served_by: int | None = None
    """The index of the shard that now serves this shard's parameters to the workers. Set if the shards hold
    copies of each other's parameters."""
    mirrored_by: int | None = None
    """The index of the shard that holds a second, up-to-date copy of this shard's parameters, if one does."""
    crashes_total: int = 0
    """Total number of crashes of this shard, over all its pods."""
    losses: int = 0
    """Total number of disruptions (pod deleted, node lost), which do not count as crashes."""
    evictions: int = 0
    """Total number of this shard's pods that were evicted, preempted or shut down with their node."""


@_camel_case
class Progress(TrainingMetrics, frozen=True, kw_only=True):
    """Training progress. Updates are rate-limited, so it may lag behind the Prometheus metrics by seconds."""

    iterations: int | None = None
    """Number of updates that the whole job will have, exact or estimated, if known."""
    percent: float | None = None
    """Percentage of the training that is complete, from 0 to 100."""
    iterations_per_second: float = 0.0
    """Recent number of iterations per second."""
    window_iterations: int | None = None
    """The value of stragglers.window.iterations that the aggregator uses, for the period over which step
    times are compared."""
    window_seconds: float | None = None
    """The value of stragglers.window.seconds that the aggregator uses, for the period over which step times
    are compared."""
    last_update_time: datetime | None = None
    """When these values were recorded."""
