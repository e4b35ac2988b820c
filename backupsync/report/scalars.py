"""The figures of a run as series: what each update, and each evaluation, has told."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from backupsync.report.series import Point
from backupsync.report.standing import Sieve, resumes_of
from backupsync.report.sums import Sums
from backupsync.trace import Evaluation, Iteration, Line, Summary


class Moment(NamedTuple):
    """What was told at one moment."""

    kind: str
    """train, logged or evaluation."""
    iteration: int
    """Updates made by then."""
    seconds: float
    """Since the job began."""
    examples: int | None
    """Applied by then; None where an evaluation does not say."""
    values: dict[str, float]

    def named(self) -> Iterator[tuple[str, float]]:
        """Yield the figures by names that tell what the program logged from what it evaluated."""
        return ((f"{self.kind}/{name}", value) for name, value in self.values.items())


def moments(lines: Iterable[Line]) -> Iterator[Moment]:
    """Yield everything that stands, in the order in which it happened. Raises TraceError.

    Of a part that was summed up, neighbouring updates are one moment, with their means.
    """
    lines, resumed = resumes_of(lines)
    sieve = Sieve(resumed)
    for line in lines:
        if not sieve.stands(line):
            continue
        match line:
            case Iteration():
                made = line.iteration + 1
                yield Moment("train", made, line.at, line.examples, line.figures)
                if line.logged:
                    yield Moment("logged", made, line.at, line.examples, line.logged)
            case Evaluation(error=None):
                yield Moment("evaluation", line.iteration, line.at, None, line.metrics)
            case Summary():
                yield from _summed_up(Sums.load(line))
            case _:
                pass


def _summed_up(sums: Sums) -> list[Moment]:
    series = {"train": sums.curve, "logged": sums.logged, "evaluation": sums.evaluations}
    told = chain.from_iterable(((kind, point) for point in each.points) for kind, each in series.items())
    return sorted((_moment(kind, point) for kind, point in told), key=lambda moment: moment.iteration)


def _moment(kind: str, point: Point) -> Moment:
    return Moment(kind, point.iteration, point.at, point.examples, point.means())
