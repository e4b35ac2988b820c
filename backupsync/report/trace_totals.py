"""The totals of a trace: everything a report needs, in a few kilobytes.

They are stored in the trace's `summary` line, so new fields need defaults.
"""

from collections.abc import Sequence
from typing import Any, Self

import msgspec
from msgspec import Struct, field

from backupsync.gradient_noise import NoiseMeter
from backupsync.report.stats import Curve, Histogram, Point, averaged, downsample, newest, until
from backupsync.trace import Gradient, Summary, TraceError

_KEPT_POINTS = 500
"""The points of each curve that are kept, which are as many as a report has."""
_KEPT_CHANGES = 1000
"""How many resizes and attempts are kept, for the ideal iteration times."""


class Mean(Struct, omit_defaults=True):
    """A running mean."""

    total: float = 0.0
    count: int = 0

    def add(self, values: Sequence[float]) -> None:
        """Add several values."""
        self.total = sum(values, self.total)
        self.count += len(values)

    def mean(self) -> float | None:
        """Return the mean, or None without values."""
        return self.total / self.count if self.count else None


class BatchTotals(Struct, omit_defaults=True):
    """Totals of the mini-batches with one outcome."""

    count: int = 0
    examples: Mean = field(default_factory=Mean)
    loss: Mean = field(default_factory=Mean)


class RankTotals(Struct, omit_defaults=True):
    """Totals of one rank, over all its attempts."""

    outcomes: dict[str, int] = {}
    attempts: list[tuple[int, int]] = []
    """(iteration of its first gradient, attempt) for each attempt."""
    whole: Histogram = field(default_factory=Histogram)
    """Compute times of completed mini-batches."""
    uncensored: Histogram = field(default_factory=Histogram)
    """Compute times of the mini-batches selected in advance to run to completion."""

    def take(self, gradients: Sequence[Gradient]) -> None:
        """Add the compute times of completed mini-batches."""
        timed = [
            (gradient.compute_seconds / _mini_batches(gradient), gradient.to_the_end)
            for gradient in gradients
            if gradient.compute_seconds is not None
        ]
        self.whole.extend([seconds for seconds, _ in timed])
        self.uncensored.extend([seconds for seconds, to_the_end in timed if to_the_end])


def _mini_batches(gradient: Gradient) -> float:
    """Return the work in a gradient, so that a worker that computes for missing ones does not look slow."""
    return gradient.share if gradient.batches and gradient.share else 1.0


class Totals(Struct, kw_only=True, omit_defaults=True):
    """Totals of a run, or of its first part."""

    began: float | None = None
    """Start of the first iteration on the job's clock, even if that iteration was lost."""
    updates: int = 0
    seconds: Histogram = field(default_factory=Histogram)
    chief: Histogram = field(default_factory=Histogram)
    """The chief's part of `seconds`."""
    redistributed: int = 0
    """The values in `seconds` that belong to updates with missing workers."""
    redistributed_seconds: float = 0.0
    """Their sum."""
    loss: float | None = None
    """Training loss of the last update."""
    said: dict[str, float] = {}
    """The metrics that the program logged last."""
    noise: NoiseMeter = field(default_factory=NoiseMeter)
    evaluated: dict[str, float] = {}
    """The latest evaluation; empty if it had no result."""
    curve: Curve = field(default_factory=Curve)
    logged: Curve = field(default_factory=Curve)
    evaluations: Curve = field(default_factory=Curve)
    sizes: list[tuple[int, int, int]] = []
    """First iteration, N and b of each resize."""
    ranks: dict[int, RankTotals] = {}
    fates: dict[str, int] = {}
    """The number of accepted gradients, and of the others by reason."""
    batches: dict[str, BatchTotals] = {}
    arrivals: list[Histogram] = []
    """Arrival times of each iteration's first gradient, second gradient, and so on."""
    difference: Mean = field(default_factory=Mean)
    """Mean loss of dropped minus accepted gradients, by iteration."""
    staleness: Mean = field(default_factory=Mean)
    stalest: int = 0
    passes: list[int | float] = []
    """Mini-batches applied in each epoch."""
    batches_per_epoch: int | None = None
    """Replaces the header's value once the batch size has changed."""
    highest: int = -1
    """The highest ticket with an outcome."""
    unfinished: int = 0
    """Lower tickets that were still in progress when the job ended."""
    data_shard_examples: list[float] = []
    """The applied examples of each data shard of a stream, since it was last divided."""
    handovers: int = 0
    inexact_handovers: int = 0
    resumes: int = 0
    account: dict[str, Any] = {}
    """The counters from which `backupsync.run_warnings` derives warnings."""

    @property
    def start(self) -> float:
        """The origin of wall time."""
        return self.began or 0.0

    @property
    def last(self) -> Point | None:
        """The latest update."""
        return self.curve.points[-1] if self.curve.points else None

    @property
    def accepted(self) -> int:
        """The number of accepted gradients, which is also the number of distinct tickets applied."""
        return self.fates.get("accepted", 0)

    def line(self, at: float) -> Summary:
        """Compact the totals and return them as a `summary` line."""
        for histogram in self._histograms():
            histogram.fold()
        self.curve.points = downsample(self.curve.points, _KEPT_POINTS, averaged)
        self.logged.points = downsample(self.logged.points, _KEPT_POINTS, averaged)
        self.evaluations.points = downsample(self.evaluations.points, _KEPT_POINTS, newest)
        self.sizes = self.sizes[-_KEPT_CHANGES:]
        for rank in self.ranks.values():
            rank.attempts = rank.attempts[-_KEPT_CHANGES:]
        sums = msgspec.to_builtins(self, str_keys=True)
        if not self.chief.size:
            sums.pop("chief", None)
        return Summary(at=at, iteration=self.updates, accepted=self.accepted, sums=sums)

    @classmethod
    def load(cls, line: Summary) -> Self:
        """Restore the totals from a `summary` line. Raises TraceError."""
        try:
            return msgspec.convert(line.sums, cls, strict=False, str_keys=True)
        except msgspec.ValidationError as error:
            raise TraceError(
                f"the trace file's summary of the iterations up to {line.iteration} cannot be read: {error}"
            ) from error

    def rewind(self, iteration: int) -> None:
        """Roll back to `iteration`, scaling the counts in proportion.

        The individual lines are no longer known, so the distributions stay as they are.
        """
        share = iteration / self.updates
        self.updates = iteration
        self.loss = None
        self.said = {}
        if self.evaluations.points and self.evaluations.points[-1].iteration > iteration:
            self.evaluated = {}
        for series in (self.curve, self.logged, self.evaluations):
            series.points = until(series.points, iteration)
        for counts in (self.fates, *(rank.outcomes for rank in self.ranks.values())):
            for name, count in counts.items():
                counts[name] = round(count * share)
        self.data_shard_examples = [examples * share for examples in self.data_shard_examples]
        self.highest = round((self.highest + 1) * share) - 1
        self.sizes = [size for size in self.sizes if size[0] < iteration]

    def _histograms(self) -> list[Histogram]:
        ranks = self.ranks.values()
        compute = [histogram for rank in ranks for histogram in (rank.whole, rank.uncensored)]
        return [self.seconds, self.chief, *self.arrivals, *compute]
