"""Reads a trace without the lines that aggregator restarts rolled back.

Everything after the checkpoint that the next aggregator resumed from was lost, and is computed again.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any

from backupsync import trace
from backupsync.protocol.wire.messages import SHORT_BATCH

_Validity = Callable[[Any, float], bool]


def applied_in(gradient: trace.Gradient) -> int:
    """Return the iteration in which the gradient was applied or, if it was not, for which it was computed."""
    return gradient.iteration if gradient.applied_at is None else gradient.applied_at


def _stays_left_out(line: trace.LeftOut, rollback_from: float) -> bool:
    """Whether a mini-batch stays skipped after a resume. Later ones are retried, unless they are short."""
    return (
        line.iteration <= rollback_from
        if line.error.startswith(SHORT_BATCH)
        else line.iteration < rollback_from
    )


_IS_VALID: dict[type, _Validity] = {
    trace.Gradient: lambda line, rollback_from: applied_in(line) < rollback_from,
    trace.Iteration: lambda line, rollback_from: line.iteration < rollback_from,
    trace.Evaluation: lambda line, rollback_from: line.iteration <= rollback_from,
    trace.Waiting: lambda line, rollback_from: line.iteration <= rollback_from,
    trace.Resized: lambda line, rollback_from: line.iteration < rollback_from,
    trace.Regrouped: lambda line, rollback_from: line.iteration < rollback_from,
    trace.LeftOut: _stays_left_out,
    trace.Ended: lambda _, rollback_from: rollback_from == math.inf,
}
"""Whether a line of each type survives a resume from a given iteration. Other types always do."""


def resumes_of(lines: Iterable[trace.Line]) -> tuple[Iterable[trace.Line], list[int]]:
    """Return a fresh iterable of a trace's lines, and the iterations at which aggregators resumed.

    A file is read twice, so that it need not be held in memory. Raises TraceError.
    """
    if isinstance(lines, trace.TraceReader):
        return lines.with_resumes()
    lines = list(lines)
    return lines, [line.iteration for line in lines if isinstance(line, trace.Resumed)]


def open_trace(lines: Iterable[trace.Line]) -> tuple[trace.Header, Iterator[trace.Line], list[int]]:
    """Return a trace's header, its other lines, and the resumes' iterations. Raises TraceError."""
    lines, resumed = resumes_of(lines)
    rest = iter(lines)
    header = next(rest, None)
    if not isinstance(header, trace.Header):
        raise trace.TraceError(
            "the trace file does not begin with its header line, so the job that wrote it is unknown"
        )
    return header, rest, resumed


class RollbackFilter:
    """Identifies the trace lines that were undone by resumes from the iterations `resumed`."""

    def __init__(self, resumed: Sequence[int]) -> None:
        self._later_rollbacks: list[float] = list(accumulate(reversed(resumed), min, initial=math.inf))
        self.rollback_from = self._later_rollbacks.pop()
        """The lowest iteration from which the job resumes later. Lines from there on were rolled back."""

    def accept(self, line: trace.Line) -> bool:
        """Take the trace's next line, and return False if a later resume from a checkpoint has undone it."""
        if isinstance(line, trace.Resumed):
            self.rollback_from = self._later_rollbacks.pop() if self._later_rollbacks else math.inf
            return True
        check = None if self.rollback_from == math.inf else _IS_VALID.get(type(line))
        return check is None or check(line, self.rollback_from)


@dataclass
class History:
    """The lines of a trace, sorted by kind, without those that a resume from a checkpoint rolled back."""

    header: trace.Header
    iterations: list[trace.Iteration] = field(default_factory=list)
    gradients: list[trace.Gradient] = field(default_factory=list)
    evaluations: list[trace.Evaluation] = field(default_factory=list)
    regrouped: list[trace.Regrouped] = field(default_factory=list)
    noted: list[trace.LeftOut | trace.Unsaved | trace.Noticed] = field(default_factory=list)
    summary: trace.Summary | None = None
    """If the trace was compacted, the line with the totals of its removed beginning; else None."""
    resumes: int = 0
    ended: trace.Ended | None = None

    @classmethod
    def read(cls, lines: Iterable[trace.Line]) -> "History":
        """Sort the lines of a trace by kind. Raises TraceError if the first line is not the header."""
        header, rest, resumed = open_trace(lines)
        history = cls(header)
        rollbacks = RollbackFilter(resumed)
        for line in rest:
            if rollbacks.accept(line):
                history._take(line)
        return history

    def _take(self, line: trace.Line) -> None:
        match line:
            case trace.Gradient():
                self.gradients.append(line)
            case trace.Iteration():
                self.iterations.append(line)
            case trace.Evaluation():
                self.evaluations.append(line)
            case trace.Regrouped():
                self.regrouped.append(line)
            case trace.LeftOut() | trace.Unsaved() | trace.Noticed():
                self.noted.append(line)
            case trace.Resumed():
                self.resumes += 1
            case trace.Summary():
                self.summary = line
                self.resumes = line.sums.get("resumes", 0)
                self.iterations = []
                self.gradients = []
                self.evaluations = []
                self.noted = []
            case trace.Ended():
                self.ended = line
