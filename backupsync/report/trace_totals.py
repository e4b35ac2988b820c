"""The totals of a trace: everything a report needs, in a few kilobytes.

They are stored in the trace's `summary` line, so new fields need defaults.
"""

from collections.abc import Sequence
from typing import Any, Self, TypeVar

import msgspec
from msgspec import Struct, field

from backupsync.analysis.gradient_noise import NoiseMeter
from backupsync.report.stats import Curve, Histogram, Point, averaged, downsample, newest
from backupsync.trace import Gradient, Summary, TraceError

_Sums = TypeVar("_Sums")
_KEPT_POINTS = 500
"""The most points of each metrics curve that are kept when a trace is compacted. A report has as many."""
_KEPT_CHANGES = 1000
"""The most resizes, and replacements of each rank, that compaction keeps for the ideal step times."""


class Mean(Struct, omit_defaults=True):
    """A running mean."""

    total: float = 0.0
    count: int = 0

    def add(self, values: Sequence[float]) -> None:
        """Add several values to the running mean."""
        self.total = sum(values, self.total)
        self.count += len(values)

    def mean(self) -> float | None:
        """Return the mean, or None without values."""
        return self.total / self.count if self.count else None


class BatchTotals(Struct, omit_defaults=True):
    """The count, mean size and mean loss of the mini-batches with one outcome, such as dropped."""

    count: int = 0
    examples: Mean = field(default_factory=Mean)
    loss: Mean = field(default_factory=Mean)


class RankTotals(Struct, omit_defaults=True):
    """The gradient outcomes and compute times of one rank, including workers that were replaced."""

    outcomes: dict[str, int] = {}
    attempts: list[tuple[int, int]] = []
    """For each worker of this rank, the iteration of its first gradient and its attempt."""
    whole: Histogram = field(default_factory=Histogram)
    """The compute seconds of each mini-batch that this rank has completed."""
    uncensored: Histogram = field(default_factory=Histogram)
    """The times of those that had to be finished even if late, and so are not biased toward fast ones."""

    def take(self, gradients: Sequence[Gradient]) -> None:
        """Add the compute seconds per mini-batch of those of this rank's `gradients` that report them."""
        timed = [
            (gradient.compute_seconds / _mini_batches(gradient), gradient.to_the_end)
            for gradient in gradients
            if gradient.compute_seconds is not None
        ]
        self.whole.extend([seconds for seconds, _ in timed])
        self.uncensored.extend([seconds for seconds, to_the_end in timed if to_the_end])


def _mini_batches(gradient: Gradient) -> float:
    """Return how many mini-batches a gradient holds, so that covering for others does not look slow."""
    return gradient.share if gradient.batches and gradient.share else 1.0


class Totals(Struct, kw_only=True, omit_defaults=True):
    """The sums that a report needs, over the whole trace or over the lines that a `summary` replaces."""

    began: float | None = None
    """When the first iteration began, even if a resume has undone it."""
    updates: int = 0
    """The job's updates, including those that a branch has inherited."""
    inherited_updates: int = 0
    """The updates that the source of a branch had made. The trace has no lines of them."""
    inherited_examples: int = 0
    inherited_batches: int | None = 0
    """The mini-batches that the source of a branch had finished; None once their size has changed."""
    seconds: Histogram = field(default_factory=Histogram)
    redistributed: int = 0
    """The number of iterations in which live workers computed the mini-batches of missing ones."""
    redistributed_seconds: float = 0.0
    loss: float | None = None
    last_logged: dict[str, float] = field(default_factory=dict, name="said")
    noise: NoiseMeter = field(default_factory=NoiseMeter)
    evaluated: dict[str, float] = {}
    """The metrics of the latest evaluation in the trace, by name; empty if it had no result."""
    curve: Curve = field(default_factory=Curve)
    logged: Curve = field(default_factory=Curve)
    evaluations: Curve = field(default_factory=Curve)
    sizes: list[tuple[int, int, int]] = []
    """For each change of N or b: the first iteration after it, the new N and the new b."""
    ranks: dict[int, RankTotals] = {}
    outcomes: dict[str, int] = field(default_factory=dict, name="fates")
    """The number of gradients that were "accepted", and of the others by reason."""
    batches: dict[str, BatchTotals] = {}
    arrivals: list[Histogram] = []
    """The seconds from the previous update to an iteration's first gradient, its second, and so on."""
    difference: Mean = field(default_factory=Mean)
    """The mean, over iterations, of the dropped gradients' mean loss minus that of the accepted ones."""
    staleness: Mean = field(default_factory=Mean)
    stalest: int = 0
    passes: list[int | float] = []
    """For each epoch, its applied mini-batches, which can be fractional after a change of their size."""
    batches_per_epoch: int | None = None
    """Set after a change of the batch size; None while the value in the trace's header applies."""
    highest: int = -1
    """The highest ticket that has an outcome; -1 if there is none."""
    unfinished: int = 0
    """The tickets below `highest` that have no outcome, as when the job ended during them."""
    data_shard_examples: list[float] = []
    """The applied examples of each data shard of a stream, since the number of data shards last changed."""
    handovers: int = 0
    inexact_handovers: int = 0
    resumes: int = 0
    account: dict[str, Any] = {}
    """The counters from which `backupsync.analysis.run_warnings` derives warnings."""

    @property
    def start(self) -> float:
        """The start of the first iteration on the job's clock, from which a report's wall times count."""
        return self.began or 0.0

    @property
    def last(self) -> Point | None:
        """The training curve's latest point, with the last update's time and counters, or None."""
        return self.curve.points[-1] if self.curve.points else None

    @property
    def accepted(self) -> int:
        """The number of accepted gradients."""
        return self.outcomes.get("accepted", 0)

    def line(self, at: float) -> Summary:
        """Shrink the histograms and curves in place, and return the totals as a `summary` line."""
        for histogram in self._histograms():
            histogram.fold()
        self.curve.points = downsample(self.curve.points, _KEPT_POINTS, averaged)
        self.logged.points = downsample(self.logged.points, _KEPT_POINTS, averaged)
        self.evaluations.points = downsample(self.evaluations.points, _KEPT_POINTS, newest)
        self.sizes = self.sizes[-_KEPT_CHANGES:]
        for rank in self.ranks.values():
            rank.attempts = rank.attempts[-_KEPT_CHANGES:]
        sums = msgspec.to_builtins(self, str_keys=True)
        return Summary(at=at, iteration=self.updates, accepted=self.accepted, sums=sums)

    @classmethod
    def load(cls, line: Summary) -> Self:
        """Restore the totals from a compacted trace's `summary` line. Raises TraceError if it is invalid."""
        return read_sums(line, line.sums, cls)

    def inherit(self, updates: int, examples: int, batches: int) -> None:
        """Begin the totals of a branch where its source has left off."""
        self.updates = updates
        self.inherited_updates = updates
        self.inherited_examples = examples
        self.inherited_batches = batches
        self.highest = batches - 1

    def rewind(self, iteration: int) -> None:
        """Roll back to `iteration`. The lines are no longer known, so the counts are scaled in proportion."""
        share = (iteration - self.inherited_updates) / (self.updates - self.inherited_updates)
        self.updates = iteration
        self.loss = None
        self.last_logged = {}
        if self.evaluations.points and self.evaluations.points[-1].iteration > iteration:
            self.evaluated = {}
        for series in (self.curve, self.logged, self.evaluations):
            series.points = [point for point in series.points if point.iteration <= iteration]
        for counts in (self.outcomes, *(rank.outcomes for rank in self.ranks.values())):
            for name, count in counts.items():
                counts[name] = round(count * share)
        self.data_shard_examples = [examples * share for examples in self.data_shard_examples]
        first = self.inherited_batches or 0
        self.highest = first + round((self.highest + 1 - first) * share) - 1
        self.sizes = [size for size in self.sizes if size[0] < iteration]

    def _histograms(self) -> list[Histogram]:
        ranks = self.ranks.values()
        compute = [histogram for rank in ranks for histogram in (rank.whole, rank.uncensored)]
        return [self.seconds, *self.arrivals, *compute]


def read_sums(line: Summary, sums: object, kind: type[_Sums]) -> _Sums:
    """Convert all or some of the `sums` in a `summary` line. Raises TraceError if they are invalid."""
    try:
        return msgspec.convert(sums, kind, strict=False, str_keys=True)
    except msgspec.ValidationError as error:
        raise TraceError(
            f"the trace file's summary of the iterations up to {line.iteration} cannot be read: {error}"
        ) from error
