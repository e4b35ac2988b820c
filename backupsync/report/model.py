"""The contents of `report.json`, which plots, the demo and benchmarks read.

Times are in seconds. `wall_seconds` counts from the start of the first iteration, across resumes.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import UNSET, Struct, UnsetType

from backupsync.best_and_mean_metrics import Best
from backupsync.errors import BackupSyncError
from backupsync.gradient_noise import NoiseScale
from backupsync.reasons import Remark
from backupsync.waiting.totals import TimeBreakdown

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
    """The median."""
    p90: float
    p99: float
    mean: float


class WorkerReport(Struct, frozen=True, kw_only=True):
    """The outcomes of one rank's gradients, over all its attempts."""

    rank: int
    accepted: int
    dropped: int
    """Late, unreadable, or still in progress when the worker was lost or the job ended."""
    refused: int
    attempts: int = 1
    """Highest attempt that sent a gradient."""
    compute_seconds_p50: float | None = None
    """Median over the mini-batches selected to run to completion, which are uncensored. If there are fewer
    than five, the median over all completed ones. It is per mini-batch also while workers are missing."""
    passes: int | UnsetType = UNSET
    """In a DDP job, its backward passes, including skipped ones: one per micro-batch and process."""
    skipped: int | UnsetType = UNSET
    """How many of them it skipped. A gradient counts as dropped only if all its passes were skipped."""
    batch_size: int | UnsetType = UNSET
    """Its last batch size, if the job balances its batches."""


class DdpReport(Struct, frozen=True, kw_only=True):
    """What a DDP job skipped, and what it gained."""

    skipped_ratio: float
    """Fraction of all backward passes that were skipped."""
    seconds: float
    """Sum of the iteration times."""
    saved_seconds: float
    """Estimated time saved over plain DDP; with b = 0, the time that one backup worker would have saved."""
    work_left_out: float = 0.0
    """The share of the forward and backward time that belongs to the skipped mini-batches, on machines of
    equal speed; with b = 0, the share that one backup worker would have left out."""


class RedistributionReport(Struct, frozen=True, kw_only=True):
    """The iterations in which the live workers computed the mini-batches of missing ones."""

    iterations: int
    """Their number."""
    mean_seconds: float
    """Their mean duration."""
    usual_mean_seconds: float | None
    """The mean duration of the other iterations; None if there were none."""


class DataShardsReport(Struct, frozen=True, kw_only=True):
    """How evenly the data shards of a stream were trained on, and how often they have moved."""

    shares: list[float]
    """Each data shard's fraction of the trained examples, since the stream was last divided."""
    handovers: int
    """How often a worker has continued a data shard that another rank had read."""
    inexact_handovers: int
    """Those after which examples were lost or repeated, because the state left out a shuffle buffer."""


class Arrival(Struct, frozen=True, kw_only=True):
    """The arrival time of the k-th gradient, in seconds since the start of its iteration."""

    k: int
    """Position in the order of arrival, from 1."""
    count: int
    """Iterations in which a k-th gradient arrived. Beyond N, abandoned gradients are missing."""
    mean: float
    p10: float
    p50: float
    p90: float
    ideal_mean: float | None = None
    """Mean k-th order statistic of the injected step times."""


class Staleness(Struct, frozen=True):
    """The number of updates between reading the parameters and applying the gradient."""

    mean: float
    max: int


class BatchStatistics(Struct, frozen=True, kw_only=True):
    """Size and loss of the mini-batches with one outcome. They show whether speed depends on the data."""

    count: int
    examples_mean: float | None = None
    loss_mean: float | None = None


class CurvePoint(Struct, frozen=True, array_like=True):
    """A point of the training curve, averaged over one or more iterations: [wall_seconds, examples, loss]."""

    wall_seconds: float
    examples: int
    loss: float | None


class EvaluationPoint(Struct, frozen=True, kw_only=True):
    """One evaluation."""

    wall_seconds: float
    """When the evaluated parameters were produced. The evaluation itself overlaps with training."""
    iteration: int
    examples: int
    metrics: dict[str, float]


class LoggedPoint(Struct, frozen=True, kw_only=True):
    """Metrics averaged over the accepted gradients of one or more iterations."""

    wall_seconds: float
    iteration: int
    """Number of updates so far."""
    examples: int
    metrics: dict[str, float]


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
    """N in the manifest."""
    backup_workers: int
    """b in the manifest."""
    iterations: int
    """Number of updates, without those lost in aggregator restarts. With a chief, the script's last step."""
    iteration_seconds: Quantiles | None
    """Iteration time; None if there was no iteration."""
    ideal_seconds: Quantiles | None
    """N-th fastest injected step time; None with relative times, mode Async, local steps or DDP mode,
    or if mini-batches were redistributed."""
    redistribution: RedistributionReport | UnsetType = UNSET
    """Omitted unless the job has trained with fewer than N workers, under the policy Redistribute."""
    data_shards: DataShardsReport | UnsetType = UNSET
    """Omitted unless the job has trained on a sharded stream."""
    ddp: DdpReport | UnsetType = UNSET
    """Omitted unless it is a DDP job, whose iterations are the gradient all-reduces of all its attempts."""
    chief_seconds: Quantiles | UnsetType = UNSET
    """The part of the iteration time in which workers waited for the chief's step, evaluation or checkpoint.
    It is omitted for a job without a chief."""
    time_breakdown: TimeBreakdown | UnsetType = UNSET
    """How long the ranks waited, for which ranks, and why, with the fields of a job's
    `status.progress.timeBreakdown`. It is omitted if no update had two gradients, and in older reports."""
    iteration_quantiles: list[float]
    """101 quantiles of the iteration time, from 0 % to 100 %."""
    ideal_quantiles: list[float]
    """101 quantiles of the ideal iteration time."""
    examples: int
    """Number of examples in the applied gradients."""
    examples_per_second: float
    """Applied examples per second of wall time, without the pauses before resumes."""
    wall_seconds: float
    """Time from the start of the first iteration to the last update, including downtime."""
    final: dict[str, float]
    """The latest evaluation and the latest logged metrics. `loss` is the training loss of the last update,
    unless the evaluation returns one. An evaluation metric is missing if the latest evaluation had no value
    for it, or if a job without a chief succeeded and its final parameters were not evaluated."""
    dropped_ratio: float
    """Dropped gradients as a fraction of all gradients with an outcome."""
    coverage: float | None
    """Fraction of the assigned mini-batches that were applied at least once. It is None if workers have read
    different data, or if data shards may have lost examples, since mini-batches then do not show that."""
    passes: float | None
    """Applied mini-batches, in epochs; None if the dataset has no length."""
    coverage_by_pass: list[float] = []
    """Fraction of each epoch's mini-batches that were applied. The last epoch may be partial."""
    gradients: dict[str, int] = {}
    """Number of `accepted` gradients, and of the others by reason (late, abandoned, not-finite, ...)."""
    staleness: Staleness | None
    """Gradient staleness, in mode Async only."""
    arrivals: list[Arrival]
    """Arrival times by position, without the iterations in which workers computed for missing ones. Empty in
    mode Async, where an iteration waits for one gradient."""
    curve: list[CurvePoint]
    """The training loss, in at most 500 points."""
    evaluations: list[EvaluationPoint]
    """At most 500 evaluations, including the last."""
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
    """The evaluation whose parameters are in model-best.safetensors."""
    noise_scale: NoiseScale | None = None
    """Gradient noise scale: the number of mini-batches beyond which more hardly help. None if unknown."""
    resized_to: tuple[int, int] | None = None
    """N and b at the end, if the job was scaled or changed its split."""
    virtual: bool = False
    """Whether the run used virtual time."""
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
    def chief_share(self) -> float | None:
        """The fraction of the training time in which workers waited for the chief; None without a chief."""
        if not self.chief_seconds or not self.iteration_seconds or not self.iteration_seconds.mean:
            return None
        return self.chief_seconds.mean / self.iteration_seconds.mean

    @property
    def counts_examples(self) -> bool:
        """False if the sizes of the mini-batches are unknown, as when a chief's script draws its own data."""
        if self.ddp:
            return self.examples > 0
        accepted = self.batches.get("accepted")
        return not (self.chief_seconds and accepted and accepted.examples_mean == 1)

    @property
    def steady(self) -> dict[str, float]:
        """Like `final`, but with `recent_loss` in place of the noisy loss of the last update."""
        if self.recent_loss is None or any("loss" in point.metrics for point in self.evaluations):
            return self.final
        return self.final | {"loss": self.recent_loss}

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

    def time_to(self, metric: str, threshold: float) -> float | None:
        """Find when a metric first reached a threshold.

        Args:
            metric: An evaluation metric or, failing that, the training `loss` or a logged metric.
            threshold: The value to reach: from above for losses and errors, otherwise from below.

        Returns:
            The wall time in seconds, or None if the threshold was never reached.
        """
        points = [
            (point.wall_seconds, point.metrics[metric])
            for point in self.evaluations
            if metric in point.metrics
        ]
        if not points and metric == "loss":
            points = [(point.wall_seconds, point.loss) for point in self.curve if point.loss is not None]
        if not points:
            points = [
                (point.wall_seconds, point.metrics[metric])
                for point in self.logged
                if metric in point.metrics
            ]
        sign = -1.0 if lower_is_better(metric) else 1.0
        return next((wall for wall, value in points if sign * value >= sign * threshold), None)

    def write(self, path: Path) -> None:
        """Write the report to `path` as JSON, atomically.

        Raises:
            ReportError: The file cannot be written.
        """
        text = msgspec.json.format(msgspec.json.encode(self), indent=1)
        temporary = path.with_name(f".{path.name}.tmp")
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            temporary.write_bytes(text + b"\n")
            temporary.replace(path)
        except OSError as error:
            raise ReportError(f"report {path}: cannot be written: {error}") from error
        finally:
            with suppress(OSError):  # already renamed, or never created
                temporary.unlink()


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
        return msgspec.json.decode(path.read_bytes(), type=Report)
    except OSError as error:
        raise ReportError(f"report {path}: cannot be read: {error}") from error
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ReportError(f"report {path}: is not a valid report: {error}") from error
