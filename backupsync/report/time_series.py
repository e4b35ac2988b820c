"""Extracts the training, logged and evaluation metrics from a trace as time series."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from backupsync.report.trace_history import RollbackFilter, resumes_of
from backupsync.report.trace_totals import Totals
from backupsync.trace import Evaluation, Iteration, Line, Summary


class MetricSample(NamedTuple):
    """The metrics of one update or evaluation."""

    kind: str
    """`train` (loss, learning rate and gradient norm), `logged` (by the program) or `evaluation`."""
    iteration: int
    seconds: float
    """Seconds since the job first started."""
    examples: int | None
    """The examples trained on so far; None for an evaluation that does not record it."""
    values: dict[str, float]

    def named(self) -> Iterator[tuple[str, float]]:
        """Yield the metrics with their kind as a prefix, such as `train/loss`."""
        return ((f"{self.kind}/{name}", value) for name, value in self.values.items())


def metric_samples(lines: Iterable[Line]) -> Iterator[MetricSample]:
    """Yield a trace's training, logged and evaluation metrics in order. Raises TraceError.

    Iterations that a resume rolled back are left out. Where the trace was compacted, values are means over
    several updates.
    """
    lines, resumed = resumes_of(lines)
    rollback = RollbackFilter(resumed)
    for line in lines:
        if not rollback.accept(line):
            continue
        match line:
            case Iteration():
                updates = line.iteration + 1
                yield MetricSample("train", updates, line.at, line.examples, line.figures)
                if line.logged:
                    yield MetricSample("logged", updates, line.at, line.examples, line.logged)
            case Evaluation(error=None):
                yield MetricSample("evaluation", line.iteration, line.at, None, line.metrics)
            case Summary():
                yield from _from_summary(Totals.load(line))


def _from_summary(sums: Totals) -> list[MetricSample]:
    curves = {"train": sums.curve, "logged": sums.logged, "evaluation": sums.evaluations}
    samples = []
    for kind, curve in curves.items():
        samples += [
            MetricSample(kind, point.iteration, point.at, point.examples, point.means())
            for point in curve.points
        ]
    return sorted(samples, key=lambda sample: sample.iteration)
