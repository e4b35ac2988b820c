"""The panels of the report plot. Each draws all runs into one set of axes."""

import math
from bisect import bisect
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from backupsync.report import Report
from backupsync.report.model import EvaluationPoint, LoggedPoint, WorkerReport
from backupsync.runtime.formatting import percent
from backupsync.runtime.logs import printable
from backupsync_client.formatting import seconds

_OUTLIER_FACTOR: Final = 3
"""An iteration time above this multiple of the 90th percentile is left off the axis as an outlier."""
MAX_MARKED_POINTS: Final = 60
"""A curve with at most this many points gets a marker at each one. A longer curve is only a line."""
_FLATTENING_FACTOR: Final = 20
"""A linear scale would flatten a curve whose median is this many times below the plot's highest value."""
_DIVERGED_FACTOR: Final = 1e6
"""Above this multiple of the highest starting value, a curve would flatten the rest even on a log scale."""
_HEADER_WIDTH: Final = 51
"""The characters that the names of all runs together may take in the header of the plot's summary table."""


class TimeUnit(NamedTuple):
    """The unit of a time axis."""

    name: str
    per_second: int

    def of(self, seconds: Sequence[float]) -> list[float]:
        """Convert seconds to this unit."""
        return [value * self.per_second for value in seconds]


def time_unit(longest: float) -> TimeUnit:
    """Return the most readable unit for an axis that ends at `longest` seconds."""
    return TimeUnit("milliseconds", 1000) if longest < 1 else TimeUnit("seconds", 1)


def _axis_limit(quantiles: Sequence[float]) -> float:
    """Return the highest of the percentiles 0 to 100 of the iteration time that is no outlier."""
    return max(seconds for seconds in quantiles if seconds <= _OUTLIER_FACTOR * quantiles[90])


def _outlier_label(quantiles: Sequence[float], end: float) -> str:
    slowest = sum(quantile > end for quantile in quantiles)
    return f"off the axis: slowest {slowest}%, up to {seconds(quantiles[-1])}" if slowest else ""


class PlottedRun(NamedTuple):
    """One training run in a plot: its report, and the colour in which it is drawn."""

    report: Report
    colour: str

    @property
    def most_required(self) -> int:
        """The gradients per update (N) at the run's start or at its end, whichever is larger."""
        return max(self.report.required, (self.report.resized_to or (0, 0))[0])

    @property
    def balances(self) -> bool:
        """Whether the run gave slower workers smaller batches."""
        return any(worker.batch_size for worker in self.report.workers)

    @property
    def label(self) -> str:
        """The run's legend label: its name, its mode, and its numbers of workers and backup workers."""
        report = self.report
        if report.mode == "Async":
            size = f"{report.required} workers, 1 gradient per update"
        else:
            size = f"N={report.required}, b={report.backup_workers}"
        if report.resized_to is not None:
            size += " → N={}, b={}".format(*report.resized_to)
        failed = f"  failed: {report.reason}" if report.outcome == "Failed" else ""
        mode = "DDP" if report.ddp else report.mode
        return f"{report.name}  ({mode}, {size}{', virtual time' if report.virtual else ''}){failed}"


def _use_log_scale_if_needed(axes: Axes) -> bool:
    """Switch to a log scale if a diverging curve would flatten the others, and return whether it did."""
    all_curves = (np.asarray(line.get_ydata()) for line in axes.lines)
    curves = [values for values in all_curves if len(values)]
    if not curves:
        return False
    lowest = min(map(np.min, curves))
    highest = max(map(np.max, curves))
    usual = min(map(np.median, curves))
    if lowest <= 0 or highest < _FLATTENING_FACTOR * usual:
        return False
    axes.set_yscale("log")
    sane = max(usual, *(curve[0] for curve in curves))
    if highest > _DIVERGED_FACTOR * sane:  # let the curve run off the top
        axes.set_ylim(lowest / 2, _FLATTENING_FACTOR * sane)
    return True


def iteration_times(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Plot the distribution of iteration times, and dashed what injected delays alone would give."""
    shares = [i / 100 for i in range(101)]
    started = [run for run in runs if run.report.iteration_quantiles]
    end = 1.05 * max((_axis_limit(run.report.iteration_quantiles) for run in started), default=0.0)
    unit = time_unit(end)
    for run in started:
        report = run.report
        axes.plot(unit.of(report.iteration_quantiles), shares, color=run.colour, linewidth=2)
        if report.ideal_quantiles:
            axes.plot(
                unit.of(report.ideal_quantiles), shares, color=run.colour, linewidth=1.3, linestyle="--"
            )
    axes.set(title="Iteration time", xlabel=unit.name, ylabel="fraction of iterations")
    axes.set_ylim(0, 1.02)
    if end:
        axes.set_xlim(0, end * unit.per_second)
    styles = [Line2D([], [], color="0.3", linewidth=2, label="measured")]
    if any(run.report.ideal_quantiles for run in runs):
        label = "ideal time (injected delays only)"
        styles.append(Line2D([], [], color="0.3", linewidth=1.3, linestyle="--", label=label))
    for run in started:
        quantiles = run.report.iteration_quantiles
        if outliers := _outlier_label(quantiles, end):
            mark: dict[str, Any] = {"color": run.colour, "marker": ">", "linestyle": ""}
            axes.plot(unit.of([end]), [bisect(quantiles, end) / 100], **mark, clip_on=False, zorder=3)
            styles.append(Line2D([], [], **mark, label=outliers))
    if len(styles) > 1:  # below the axes, because the curves can be anywhere inside them
        columns = 2 if len(styles) == 2 else 1  # two long labels are wider than the axes
        axes.legend(
            handles=styles, loc="upper center", bbox_to_anchor=(0.5, -0.14), ncols=columns, frameon=False
        )


def arrivals(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Plot when an iteration's k-th gradient arrives, with hollow markers beyond the N-th."""
    shown = [run for run in runs if run.report.arrivals]
    unit = time_unit(max((arrival.p90 for run in shown for arrival in run.report.arrivals), default=0.0))
    for index, run in enumerate(shown):
        shift = (index - (len(shown) - 1) / 2) * 0.14
        for arrival in run.report.arrivals:
            late = arrival.k > run.most_required
            x = arrival.k + shift
            p10, p50, p90 = unit.of((arrival.p10, arrival.p50, arrival.p90))
            axes.vlines(x, p10, p90, color=run.colour, alpha=0.35, linewidth=4)
            face = "white" if late else run.colour
            axes.plot(x, p50, "o", color=run.colour, markerfacecolor=face, markersize=7)
            if arrival.ideal_mean is not None:
                ideal_mean = arrival.ideal_mean * unit.per_second
                axes.plot(x, ideal_mean, "_", color="0.15", markersize=13, markeredgewidth=1.5)
    axes.set(
        title="Arrival time of the k-th gradient in an iteration",
        xlabel="k (order of arrival)",
        ylabel=unit.name,
    )
    if not shown:
        _show_placeholder(axes, "no synchronous runs")
        return
    most = max(len(run.report.arrivals) for run in shown)
    if most <= 24:
        axes.set_xticks(range(1, most + 1))
    axes.set_ylim(0, axes.get_ylim()[1] * 1.2)  # room for the legend
    grey: dict[str, Any] = {"color": "0.3", "marker": "o", "linestyle": ""}
    marks = [Line2D([], [], **grey, label="median (bar: 10th to 90th percentile)")]
    if any(arrival.k > run.most_required for run in shown for arrival in run.report.arrivals):
        ddp = any(run.report.ddp for run in shown)
        label = (
            "after the N-th (estimated if skipped)" if ddp else "after the N-th (used only by adaptiveWait)"
        )
        marks.append(Line2D([], [], **grey, markerfacecolor="white", label=label))
    if any(arrival.ideal_mean is not None for run in shown for arrival in run.report.arrivals):
        ideal: dict[str, Any] = {"color": "0.15", "marker": "_", "linestyle": "", "markersize": 11}
        marks.append(Line2D([], [], **ideal, label="expected mean without overhead"))
    axes.legend(handles=marks, loc="upper left", frameon=False)


def losses(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Plot the training loss and its running mean over time."""
    for run in runs:
        points = [(p.wall_seconds, p.loss) for p in run.report.curve if p.loss is not None]
        if not points:
            continue
        times, values = zip(*points, strict=True)
        axes.plot(times, values, color=run.colour, alpha=0.25, linewidth=0.8)
        axes.plot(times, _running_mean(values), color=run.colour, linewidth=1.8)
    axes.set(title=f"Training loss vs. {_time(runs)}", xlabel="seconds", ylabel="training loss")
    axes.set_xlim(left=0)
    is_logarithmic = _use_log_scale_if_needed(axes)
    all_points = [point for run in runs for point in run.report.curve]
    if not is_logarithmic and all(point.loss is None or point.loss >= 0 for point in all_points):
        axes.set_ylim(bottom=0)
    styles = [
        Line2D([], [], color="0.3", alpha=0.35, linewidth=0.8, label="loss at each update"),
        Line2D([], [], color="0.3", linewidth=1.8, label="running mean"),
    ]
    axes.legend(handles=styles, loc="upper right", frameon=False)


def evaluations(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Plot one evaluation metric that the runs have in common over time, or else a logged one."""
    evaluated = [_series(run.report.evaluations) for run in runs]
    logged = [_series(run.report.logged) for run in runs]
    for kind, series in (("evaluated", evaluated), ("logged", logged)):
        with_metrics = [(run, metrics) for run, metrics in zip(runs, series, strict=True) if metrics]
        shared = set.intersection(*(set(metrics) for _, metrics in with_metrics)) if with_metrics else set()
        if not shared:
            continue
        wanted = [*(run.report.best.metric for run in runs if run.report.best), "accuracy", min(shared)]
        metric = next(name for name in wanted if name in shared)
        for run, metrics in with_metrics:
            times, values = zip(*metrics[metric], strict=True)
            marker = "o" if len(values) <= MAX_MARKED_POINTS else ""
            axes.plot(times, values, color=run.colour, linewidth=1.6, marker=marker, markersize=3.5)
        title = "Evaluation" if kind == "evaluated" else "Logged metric"
        axes.set(title=f"{title} vs. {_time(runs)}", xlabel="seconds")
        axes.set_ylabel(f"{kind} {metric}", parse_math=False)
        _use_log_scale_if_needed(axes)
        axes.set_xlim(left=0)
        return
    axes.set_title(f"Evaluation vs. {_time(runs)}")
    _show_placeholder(axes, "the runs have no evaluation metric in common")


def outcomes(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Plot the outcomes of each rank's gradients, or a DDP run's computed and skipped passes."""
    width = 0.8 / len(runs)
    highest = 1
    for index, run in enumerate(runs):
        shift = (index - (len(runs) - 1) / 2) * width
        for worker in run.report.workers:
            bottom = 0
            parts = zip(_outcome_counts(worker), (1.0, 0.35, 0.12), ("", "//", "xx"), strict=True)
            for count, alpha, hatch in parts:
                axes.bar(
                    worker.rank + shift, count, width * 0.92, bottom=bottom,
                    color=run.colour, alpha=alpha, hatch=hatch, edgecolor="white", linewidth=0.5,
                )  # fmt: skip
                bottom += count
            highest = max(highest, bottom)
    axes.set_ylim(0, highest * 1.14)  # room for the legend
    ranks = sorted({worker.rank for run in runs for worker in run.report.workers})
    tick_step = 1 if len(ranks) <= 24 else math.ceil(len(ranks) / 13)
    axes.set_xticks(ranks[::tick_step])
    what = "gradients"
    used = "accepted"
    unused = "dropped"
    if all(run.report.ddp for run in runs):
        what = "backward passes"
        used = "computed"
        unused = "skipped"
    axes.set(title=f"{what.capitalize()} per worker", xlabel="rank", ylabel=what)
    kinds = [
        Patch(color="0.3", label=used),
        Patch(facecolor="0.3", alpha=0.35, hatch="//", edgecolor="white", label=unused),
    ]
    if any(worker.refused for run in runs for worker in run.report.workers):
        kinds.append(Patch(facecolor="0.3", alpha=0.12, hatch="xx", edgecolor="white", label="refused"))
    axes.legend(handles=kinds, loc="upper right", frameon=False, ncols=len(kinds))


def _outcome_counts(worker: WorkerReport) -> tuple[int, int, int]:
    if worker.passes:
        skipped = worker.skipped or 0
        return worker.passes - skipped, skipped, 0
    return worker.accepted, worker.dropped, worker.refused


def _compute_times(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    unit = time_unit(max((w.compute_seconds_p50 or 0 for run in runs for w in run.report.workers), default=0))
    _bars_by_rank(axes, runs, lambda worker: (worker.compute_seconds_p50 or 0.0) * unit.per_second)
    axes.set(title="Median compute time (estimated if skipped)", ylabel=unit.name)


def batch_sizes(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Plot each rank's last batch size, for the runs that gave slower workers smaller batches."""
    _bars_by_rank(axes, [run for run in runs if run.balances], lambda worker: worker.batch_size or 0)
    axes.set(title="Balanced batch size at the end", ylabel="examples")


def _bars_by_rank(axes: Axes, runs: Sequence[PlottedRun], height: Callable[[WorkerReport], float]) -> None:
    width = 0.8 / len(runs)
    for index, run in enumerate(runs):
        workers = run.report.workers
        shift = (index - (len(runs) - 1) / 2) * width
        places = [worker.rank + shift for worker in workers]
        axes.bar(places, list(map(height, workers)), width * 0.92, color=run.colour)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_xlabel("rank")


def _summary_table(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    axes.set_axis_off()
    axes.set_title("Summary")
    cells = [_summary_cells(run.report) for run in runs]
    all_rows = {name: [column[name] for column in cells] for name in cells[0]}
    rows = {name: row for name, row in all_rows.items() if set(row) != {"-"}}
    table = axes.table(
        cellText=list(rows.values()),
        rowLabels=[name.replace("wall time", _time(runs)) for name in rows],
        colLabels=[_short(printable(run.report.name), _HEADER_WIDTH // len(runs)) for run in runs],
        loc="center",
        cellLoc="right",
        edges="horizontal",
    )
    table.auto_set_font_size(False)
    table.set_fontsize(9)
    table.scale(1, 1.7)
    for (row, column), cell in table.get_celld().items():
        cell.set_edgecolor("0.8")
        if row == 0:
            cell.set_text_props(color=runs[column].colour, weight="bold", parse_math=False)


def _summary_cells(report: Report) -> dict[str, str]:
    times = report.iteration_seconds
    ideal = report.ideal_seconds
    ddp = report.ddp
    shared = report.redistribution
    return {
        "iteration p50": seconds(times.p50) if times else "-",
        "iteration p99": seconds(times.p99) if times else "-",
        "slowdown by overhead": f"{times.p50 / ideal.p50:.2f} ×" if times and ideal else "-",
        "iterations redistributed": percent(shared.iterations / report.own_iterations) if shared else "-",
        "wall time": f"{report.wall_seconds:.1f} s",
        "examples / s": f"{report.examples_per_second:,.0f}" if report.counts_examples else "-",
        "dropped": "-" if ddp else f"{report.dropped_ratio:.0%}",
        "refused": "-" if ddp else f"{sum(worker.refused for worker in report.workers):,}",
        "mini-batches applied": "-" if report.coverage is None else f"{report.coverage:.0%}",
        "recent loss": "-" if report.recent_loss is None else f"{report.recent_loss:.3g}",
        "backward passes skipped": percent(ddp.skipped_ratio) if ddp else "-",
        "time saved (estimate)": f"{ddp.saved_seconds:.1f} s" if ddp and report.final_backups else "-",
        "b=1 would save (estimate)": f"{ddp.saved_seconds:.1f} s"
        if ddp and not report.final_backups
        else "-",
    }


Panel = Callable[[Axes, Sequence[PlottedRun]], None]
PANELS: Final[tuple[Panel, ...]] = (iteration_times, arrivals, outcomes, losses, evaluations, _summary_table)
DDP_PANELS: Final[tuple[Panel, ...]] = (
    iteration_times,
    arrivals,
    outcomes,
    losses,
    _compute_times,
    _summary_table,
)
"""The panels for DDP jobs, whose scripts do not report their evaluations."""


def _running_mean(values: Sequence[float]) -> list[float]:
    """Smooth a curve: return the trailing mean at each point, over 1/40 of all points but at least 3."""
    span = max(3, len(values) // 40)
    windows = (values[max(0, index - span + 1) : index + 1] for index in range(len(values)))
    return [sum(window) / len(window) for window in windows]


def _series(points: Sequence[EvaluationPoint | LoggedPoint]) -> dict[str, list[tuple[float, float]]]:
    series: dict[str, list[tuple[float, float]]] = {}
    for point in points:
        for name, value in point.metrics.items():
            series.setdefault(name, []).append((point.wall_seconds, value))
    return series


def _time(runs: Sequence[PlottedRun]) -> str:
    if all(run.report.virtual for run in runs):
        return "virtual time"
    return "time without pauses" if any(run.report.resumes for run in runs) else "wall time"


def _short(name: str, width: int) -> str:
    return name if len(name) <= width else f"{name[: width - 1]}…"


def _show_placeholder(axes: Axes, why: str) -> None:
    axes.set_xticks([])
    axes.set_yticks([])
    axes.text(0.5, 0.5, why, transform=axes.transAxes, ha="center", va="center", color="0.5")


def metric_names(reports: Sequence[Report]) -> list[str]:
    """Return the names of all metrics in the reports."""
    return list(dict.fromkeys(name for report in reports for name in report.series()))


def _metric_title(name: str) -> str:
    kind, _, metric = name.partition("/")
    if kind != "train":
        return f"{kind.capitalize()}: {metric}"
    return "Training loss" if metric == "loss" else metric.replace("_", " ").capitalize()


def metric_panel(axes: Axes, runs: Sequence[PlottedRun], name: str) -> None:
    """Plot the metric `name` by iteration for every run that has it; a star marks the best model."""
    for run in runs:
        points = run.report.series().get(name, [])
        best = run.report.best
        marker = "o" if len(points) <= MAX_MARKED_POINTS else ""
        axes.plot(*zip(*points, strict=True), color=run.colour, linewidth=1.3, marker=marker, markersize=3)
        if best is not None and name == f"evaluation/{best.metric}":
            axes.plot(best.iteration, best.value, "*", color=run.colour, ms=15, mec="white", zorder=3)
    _use_log_scale_if_needed(axes)
    starred = any(line.get_marker() == "*" for line in axes.lines)
    axes.set_title(_metric_title(name)[:50] + ("  (★ best model)" if starred else ""), parse_math=False)
    axes.set_xlabel("iteration")
    axes.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    axes.set_xlim(left=0)
