"""The contents of `report.json`, which plots, the demo and benchmarks read.

Times are in seconds. `wall_seconds` counts from the start of the first iteration, across resumes.
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec import UNSET, Struct, UnsetType

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.analysis.gradient_noise import NoiseScale
from backupsync.analysis.untrained import Untrained
from backupsync.analysis.waiting.totals import TimeBreakdown
from backupsync.errors import BackupSyncError
from backupsync.reasons import Remark
from backupsync.runtime.atomic_files import write_atomically
from backupsync.runtime.bounded_reading import MAX_STORED_BYTES, read_bounded

REPORT_VERSION = 1
LOWER_IS_BETTER = frozenset(
    {"loss", "error", "perplexity", "nll", "mse", "mae", "bits_per_character", "bits_per_dimension"}
)


def lower_is_better(metric: str) -> bool:
    """Guess from its name whether a metric should fall, such as `test_loss` or `valid/mse`."""
    return metric.endswith(tuple(LOWER_IS_BETTER))


class ReportError(BackupSyncError):
    """A report that cannot be written or read."""


class Quantiles(Struct, frozen=True):
    """Summary statistics of a duration, in seconds."""

    p50: float
    """The median duration, in seconds."""
    p90: float
    p99: float
    mean: float


class WorkerReport(Struct, frozen=True, kw_only=True):
    """The outcomes of one rank's gradients, including those of workers that were replaced at that rank."""

    rank: int
    accepted: int
    dropped: int
    """Gradients that were late, unreadable, or still in progress when the worker was lost or the job
    ended."""
    refused: int
    attempts: int = 1
    """Number of the latest of this rank's successive workers that sent a gradient; 1 if the worker was never
    replaced."""
    compute_seconds_p50: float | None = None
    """The worker's median compute time per mini-batch. It covers the mini-batches that were selected in
    advance to be finished even if late, or all completed ones if fewer than five were. It is per mini-batch
    also while the worker computes for missing workers."""
    passes: int | UnsetType = UNSET
    """In a DDP job, the worker's backward passes, including skipped ones: one per micro-batch and process."""
    skipped: int | UnsetType = UNSET
    """The backward passes that the worker skipped. A gradient counts as dropped only if all its passes were
    skipped."""
    batch_size: int | UnsetType = UNSET
    """The worker's last batch size, if the job gives slower workers smaller batches."""


class DdpReport(Struct, frozen=True, kw_only=True):
    """The backward passes that a DDP job's slow workers skipped, and the time that this saved."""

    skipped_ratio: float
    """Fraction of all backward passes that were skipped."""
    seconds: float
    """Sum of the DDP job's iteration times."""
    saved_seconds: float
    """Estimated time saved over plain DDP; in a job without backup workers, the time that one would have
    saved."""
    work_left_out: float = 0.0
    """The share of the forward and backward time that belongs to the skipped mini-batches, on machines of
    equal speed; in a job without backup workers, the share that one would have left out."""
    untrained: Untrained | None = None
    """How many examples were in the skipped backward passes; None in a report of an earlier version."""


class RedistributionReport(Struct, frozen=True, kw_only=True):
    """The iterations in which the live workers computed the mini-batches of missing ones."""

    iterations: int
    """The number of iterations in which live workers computed for missing ones."""
    mean_seconds: float
    """The mean duration of the iterations in which live workers computed for missing ones."""
    usual_mean_seconds: float | None
    """The mean duration of the iterations in which no worker computed for a missing one; None if there were
    none."""


class DataShardsReport(Struct, frozen=True, kw_only=True):
    """How evenly the shards of a streamed dataset were trained on, and how often they changed workers."""

    shares: list[float]
    """Each data shard's fraction of the trained examples, since the number of the stream's data shards last
    changed."""
    handovers: int
    """How often a worker has continued a data shard that another rank had read."""
    inexact_handovers: int
    """How often examples were lost or repeated when a data shard moved to another worker, because the
    stream's saved state left out a shuffle buffer."""


class Arrival(Struct, frozen=True, kw_only=True):
    """The arrival time of the k-th gradient, in seconds since the start of its iteration."""

    k: int
    """The gradient's position in its iteration's order of arrival, from 1."""
    count: int
    """Iterations in which a k-th gradient arrived. Beyond the N gradients that an update needs, it is lower
    if late workers abandoned their gradients."""
    mean: float
    p10: float
    p50: float
    p90: float
    ideal_mean: float | None = None
    """If workers are slowed down artificially, the mean of the k-th shortest step time that this prescribes,
    in seconds; None if the report has no `ideal_seconds`."""


class Staleness(Struct, frozen=True):
    """The mean and maximum number of updates between reading the parameters and applying the gradient."""

    mean: float
    max: int


class BatchStatistics(Struct, frozen=True, kw_only=True):
    """Size and loss of the accepted, or of the dropped, mini-batches.

    They show if speed depends on the data.
    """

    count: int
    examples_mean: float | None = None
    loss_mean: float | None = None


class CurvePoint(Struct, frozen=True, array_like=True):
    """A point of the training curve, averaged over one or more iterations: [wall_seconds, examples, loss]."""

    wall_seconds: float
    examples: int
    loss: float | None


class EvaluationPoint(Struct, frozen=True, kw_only=True):
    """The metrics of one evaluation of the model, and how far training had got."""

    wall_seconds: float
    """When the evaluated parameters were produced, counted from the start of the first iteration. The
    evaluation itself overlaps with training."""
    iteration: int
    examples: int
    metrics: dict[str, float]


class LoggedPoint(Struct, frozen=True, kw_only=True):
    """Metrics averaged over the accepted gradients of one or more iterations."""

    wall_seconds: float
    iteration: int
    """Number of updates up to this point of the run."""
    examples: int
    metrics: dict[str, float]


class Inherited(Struct, frozen=True):
    """The training that a branch has taken over from its source."""

    iterations: int
    """The iteration of the checkpoint that the branch continues."""
    examples: int
    """The number of examples that this checkpoint was trained on."""


class Report(Struct, frozen=True, kw_only=True):
    """The report of one run."""

    report_version: int = REPORT_VERSION
    """Version of the report format."""
    name: str
    """Name of the job, or a label for plots."""
    mode: str
    """BackupSync, Sync or Async."""
    workers: list[WorkerReport]
    """One entry for each rank that sent a gradient, in rank order."""
    required: int
    """The number of gradients that each update needs (N), as in the manifest."""
    backup_workers: int
    """The number of backup workers (b), as in the manifest."""
    iterations: int
    """Number of updates, without those lost in aggregator restarts."""
    inherited: Inherited | UnsetType = UNSET
    """In a branch, the part of `iterations` and `examples` that its source has trained. `passes` includes
    that too, `coverage_by_pass` is empty, and the other figures are its own. Omitted for other jobs."""
    iteration_seconds: Quantiles | None
    """Iteration time; None if there was no iteration."""
    ideal_seconds: Quantiles | None
    """If workers are slowed down artificially, the iteration time without overhead: the N-th shortest step
    time that this prescribes, where an update needs N gradients. None if it prescribes no absolute times,
    with mode Async, local steps or DDP mode, or if mini-batches were shrunk or redistributed."""
    redistribution: RedistributionReport | UnsetType = UNSET
    """The iterations in which live workers computed for missing ones, under the policy Redistribute. Omitted
    if there were none."""
    data_shards: DataShardsReport | UnsetType = UNSET
    """How evenly the data shards of a stream were trained on. Omitted unless the job has trained on a sharded
    stream."""
    ddp: DdpReport | UnsetType = UNSET
    """The figures of a DDP job, whose iterations are its gradient all-reduces, counted across restarts.
    Omitted for other jobs."""
    chief_seconds: Quantiles | UnsetType = UNSET
    """Only in the report of a job with a chief, which an earlier version ran: the part of the iteration time
    in which workers waited for the script's optimizer, evaluation and saving."""
    time_breakdown: TimeBreakdown | UnsetType = UNSET
    """How long the ranks waited, for which ranks, and why, with the fields of a job's
    `status.progress.timeBreakdown`. It is omitted if no update had two gradients, and in older reports."""
    iteration_quantiles: list[float]
    """101 quantiles of the iteration time in seconds, from 0 % to 100 %."""
    ideal_quantiles: list[float]
    """101 quantiles, in seconds, of the iteration time that artificial slowdowns prescribe; empty if
    `ideal_seconds` is None."""
    examples: int
    """Number of examples in the applied gradients."""
    examples_per_second: float
    """Applied examples per second of wall time, without the pauses before resumes."""
    wall_seconds: float
    """Time from the start of the first iteration to the last update, including downtime."""
    final: dict[str, float]
    """The latest evaluation and the latest logged metrics. `loss` is the training loss of the last update,
    unless the evaluation returns one. An evaluation metric is missing if the latest evaluation had no value
    for it, or if a job with `training.optimizer` succeeded and its final parameters were not evaluated."""
    dropped_ratio: float
    """Dropped gradients as a fraction of all gradients with an outcome."""
    coverage: float | None
    """Fraction of the assigned mini-batches that were applied at least once; in a DDP job, of the backward
    passes that were not skipped. It is None if a script has read its data without `session.batch()`, if
    workers have read different or wrong data, or if data shards may have lost examples, since counting
    mini-batches then does not show which examples were trained on."""
    passes: float | None
    """The number of epochs that the applied mini-batches add up to; None if the dataset has no length."""
    coverage_by_pass: list[float] = []
    """Fraction of each epoch's mini-batches that were applied. The last epoch may be partial."""
    gradients: dict[str, int] = {}
    """Number of `accepted` gradients, and of the others by reason (late, abandoned, not-finite, ...)."""
    staleness: Staleness | None
    """Gradient staleness, in mode Async only."""
    arrivals: list[Arrival]
    """Arrival times of each iteration's first gradient, second gradient and so on, without the iterations in
    which workers computed for missing ones. Empty in mode Async, where an iteration waits for one
    gradient."""
    curve: list[CurvePoint]
    """The training loss, in at most 500 points."""
    evaluations: list[EvaluationPoint]
    """The results of at most 500 of the run's evaluations, including the last."""
    logged: list[LoggedPoint] = []
    """The program's logged metrics, in at most 500 points. Some points may lack a metric."""
    training: list[LoggedPoint] = []
    """At most 500 points of `loss`, `learning_rate` and `gradient_norm`."""
    batches: dict[str, BatchStatistics]
    """Statistics of the `accepted` and of the `dropped` mini-batches."""
    loss_difference: float | None
    """Mean loss of dropped gradients minus that of accepted ones in the same iterations. A value far from 0
    means that dropping biases training."""
    best: Best | None = None
    """The evaluation whose parameters are in model-best.safetensors; None if there is none."""
    noise_scale: NoiseScale | None = None
    """Gradient noise scale: the number of mini-batches beyond which more hardly help. None if unknown."""
    resized_to: tuple[int, int] | None = None
    """The numbers of workers (N) and backup workers (b) at the end; None if they are those of the
    manifest."""
    virtual: bool = False
    """Whether the run used a simulated clock (virtual time), so that its times are not measured ones."""
    resumes: int = 0
    """Number of times that a new aggregator resumed the job."""
    outcome: str | None
    """Succeeded, Failed or Suspended; None if the run has not ended."""
    reason: str
    """CamelCase reason for the outcome, such as Completed or Diverged."""
    message: str = ""
    """Human-readable description of the outcome."""
    remarks: list[Remark] = []
    """Warnings about the run; empty if it was healthy."""

    @property
    def final_backups(self) -> int:
        """The number of backup workers at the end of the run."""
        return self.resized_to[1] if self.resized_to else self.backup_workers

    @property
    def own_iterations(self) -> int:
        """The number of updates without those that a branch has inherited."""
        return self.iterations - (self.inherited.iterations if self.inherited else 0)

    @property
    def is_retired(self) -> bool:
        """Whether an earlier version ran this job with a chief, whose script decided when to evaluate."""
        return self.chief_seconds is not UNSET

    @property
    def counts_examples(self) -> bool:
        """Whether the mini-batches' sizes are known.

        They are not if a script draws its data itself, without a loader that the job knows.
        """
        if self.ddp:
            return self.examples > 0
        accepted = self.batches.get("accepted")
        return not (self.is_retired and accepted and accepted.examples_mean == 1)

    @property
    def recent_loss(self) -> float | None:
        """The mean training loss over the last 5 % of the run."""
        count = max(1, len(self.curve) // 20)
        losses = [point.loss for point in self.curve[-count:] if point.loss is not None]
        return sum(losses) / len(losses) if losses else None

    def series(self) -> dict[str, list[tuple[int, float]]]:
        """Return each metric as (iteration, value) pairs, named `train/…`, `logged/…` or `evaluation/…`."""
        series: dict[str, list[tuple[int, float]]] = {}
        kinds: dict[str, Sequence[LoggedPoint | EvaluationPoint]] = {
            "train": self.training,
            "evaluation": self.evaluations,
            "logged": self.logged,
        }
        for kind, points in kinds.items():
            for point in points:
                for name, value in point.metrics.items():
                    series.setdefault(f"{kind}/{name}", []).append((point.iteration, value))
        return series

    def write(self, path: Path) -> None:
        """Write the report to `path` as JSON, atomically.

        Raises:
            ReportError: The file cannot be written.
        """
        text = msgspec.json.format(msgspec.json.encode(self), indent=1)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(path, text + b"\n")
        except OSError as error:
            raise ReportError(f"report {path}: cannot be written: {error}") from error


def read_report(path: Path) -> Report:
    """Read a report.

    Args:
        path: A `report.json` file.

    Returns:
        The report.

    Raises:
        ReportError: The file is unreadable or is not a report.
    """
    try:
        data = read_bounded(path, MAX_STORED_BYTES, "name a report, or a trace whose name ends in .jsonl")
        return msgspec.json.decode(data, type=Report)
    except OSError as error:
        raise ReportError(f"report {path}: cannot be read: {error}") from error
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ReportError(f"report {path}: is not a valid report: {error}") from error
