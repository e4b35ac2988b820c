"""Statistics over seeds, and the tables and plots that present them."""

import math
import statistics
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple, Self

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from scipy import stats

from backupsync.report import Report
from backupsync.report.model import lower_is_better
from backupsync.runtime.markdown import markdown_table
from backupsync_client.plotting.report import apply_style
from paper.batched import Curve


class Mean(NamedTuple):
    """A mean with the half-width of its 95 % interval (Student's t). Infinite if any value is."""

    value: float
    half: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Self:
        """Compute it from the values of at least two seeds."""
        known = list(values)
        if not all(map(math.isfinite, known)):
            return cls(math.inf, 0.0)
        error = statistics.stdev(known) / math.sqrt(len(known))
        return cls(statistics.fmean(known), float(stats.t.ppf(0.975, len(known) - 1)) * error)

    def reciprocal(self) -> "Interval":
        """Turn a mean speedup into a ratio of times. A speedup that may be zero has no upper bound."""
        speedups = (self.value, self.value + self.half, self.value - self.half)
        return Interval(*(1 / speedup if 0 < speedup < math.inf else math.inf for speedup in speedups))

    def __str__(self) -> str:
        if not math.isfinite(self.value):
            return "not reached with every seed"
        digits = min(3, max(0, 1 - math.floor(math.log10(self.half)))) if self.half > 1e-9 else 2
        return f"{self.value:.{digits}f} ± {self.half:.{digits}f}"


class ExperimentResult(NamedTuple):
    """The result of one experiment."""

    lines: list[str]
    """Markdown."""
    figure: Figure
    details: Sequence[str] = ()
    """Markdown of secondary tables."""


def verdict(lower: Sequence[float], higher: Sequence[float]) -> str:
    """Report whether `lower` is significantly below `higher`, paired by seed. Infinity means never."""
    differences = [one - other for one, other in zip(lower, higher, strict=True)]
    if all(map(math.isfinite, differences)):
        mean = Mean.of(differences)
        differences = [mean.value - mean.half, mean.value + mean.half]
    if all(difference < 0 for difference in differences):
        return "holds"
    return "**does not hold**" if all(difference > 0 for difference in differences) else "inconclusive"


class Interval(NamedTuple):
    """An estimate from paired seeds with its 95 % interval."""

    value: float
    low: float
    high: float

    @classmethod
    def of_differences(cls, ours: Sequence[float], theirs: Sequence[float]) -> Self:
        """Return the mean of `ours - theirs`."""
        mean, half = Mean.of(one - other for one, other in zip(ours, theirs, strict=True))
        return cls(mean, mean - half, mean + half)

    @classmethod
    def of_ratios(cls, ours: Sequence[float], theirs: Sequence[float]) -> Self:
        """Return the geometric mean of `ours / theirs`."""
        return cls(*map(math.exp, cls.of_differences([*map(math.log, ours)], [*map(math.log, theirs)])))

    def verdict(self, equal: float, margin: float, *, lower: bool = True) -> str:
        """Judge the claim that the estimate is below `equal`, or above it unless `lower`."""
        if not self.low <= equal <= self.high:
            return "holds" if (self.high < equal) == lower else "**does not hold**"
        narrow = equal - margin <= self.low and self.high <= equal + margin
        return "no difference" if narrow else "inconclusive"

    def __format__(self, spec: str) -> str:
        if not math.isfinite(self.value):
            return "not reached with every seed"
        return f"{self.value:{spec}} ({self.low:{spec}} to {self.high:{spec}})"


class Reached(NamedTuple):
    """When a run first reached a target."""

    iterations: float
    seconds: float


def reached(report: Report | Curve, metric: str, target: float) -> Reached:
    """Return when the target was reached, interpolated between evaluations; infinite for never."""
    sign = 1 if lower_is_better(metric) else -1
    points = [point for point in report.evaluations if metric in point.metrics]
    for before, after in pairwise([*points[:1], *points]):
        above, below = (sign * (point.metrics[metric] - target) for point in (before, after))
        if below <= 0:
            back = below / (below - above) if above > 0 else 0.0
            return Reached(
                after.iteration - back * (after.iteration - before.iteration),
                after.wall_seconds - back * (after.wall_seconds - before.wall_seconds),
            )
    return Reached(math.inf, math.inf)


def quality_at(report: Report | Curve, metric: str, share: float) -> float:
    """Return the best evaluation within this fraction of the run."""
    early = [p.metrics[metric] for p in report.evaluations if p.iteration <= share * report.iterations]
    return min(early) if lower_is_better(metric) else max(early)


def table(heading: Sequence[str], rows: Iterable[Sequence[object]]) -> list[str]:
    """Return a Markdown table, followed by an empty line."""
    return [markdown_table(heading, rows), ""]


def new_figure(columns: int) -> tuple[Figure, list[Axes]]:
    """Create a figure with one row of panels."""
    figure = Figure(figsize=(max(7, 4 * columns), 3.8), layout="constrained")
    panels = list(figure.subplots(1, columns, squeeze=False)[0])
    for axes in panels:
        apply_style(axes)
    return figure, panels


def plot_means(axes: Axes, places: Sequence[float], means: Sequence[Mean], **style: Any) -> None:
    """Plot means with their confidence intervals."""
    values = [mean.value if math.isfinite(mean.value) else math.nan for mean in means]
    axes.errorbar(places, values, [mean.half for mean in means], fmt="o-", capsize=3, markersize=4, **style)
