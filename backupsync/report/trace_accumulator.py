"""Accumulates the lines of a trace into its totals."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from backupsync import trace
from backupsync.analysis.run_warnings import RunCounters
from backupsync.analysis.run_warnings.counters import CANCELLED_EVALUATIONS
from backupsync.protocol.batch_ranges import batch_index
from backupsync.protocol.wire.messages import SKIPPED_BATCH
from backupsync.report.retired_run import RetiredRun
from backupsync.report.stats import Histogram, Point, averaged, mean, newest
from backupsync.report.trace_history import RollbackFilter, open_trace
from backupsync.report.trace_totals import BatchTotals, RankTotals, Totals
from backupsync.spec.retired import is_retired

INCOMPLETE_REASONS: Final = frozenset({"abandoned", "ended", "not-live"})
"""The drop reasons of gradients that never arrived in full, and so have no size, loss or time."""
LATE_ITERATIONS: Final = 256
"""For how many iterations a late gradient is still expected, before the arrivals are added up."""
_REMEMBERED_TICKETS: Final = 100_000
"""The most tickets with an outcome that are remembered, to bound memory."""
_GRADIENTS_PER_FLUSH: Final = 512
"""Adding this many at once is several times faster than one by one, and takes a millisecond or two."""


class Arrivals:
    """Buffers gradients by iteration until no more are expected, and their order of arrival is known."""

    def __init__(self, closed: float = -1) -> None:
        self.closed = closed
        """The latest iteration that was added to the totals. Later gradients for it are ignored."""
        self._open: dict[int, list[trace.Gradient]] = defaultdict(list)

    def add(self, gradients: list[trace.Gradient]) -> None:
        """Buffer the gradients that arrived in full, were not refused, and belong to an open iteration."""
        for gradient in gradients:
            is_complete = gradient.outcome != "refused" and gradient.reason not in INCOMPLETE_REASONS
            if is_complete and gradient.iteration > self.closed:
                self._open[gradient.iteration].append(gradient)

    def close(self, newest: float, sums: Totals) -> None:
        """Add the arrival times and the differences in loss of the iterations up to `newest` to `sums`."""
        self.closed = max(self.closed, newest)
        numbers = [number for number in self._open if number <= newest]
        iterations = [self._open.pop(number) for number in numbers]
        # Fewer and larger gradients would make the first arrivals seem later than the last.
        usual = (gradients for gradients in iterations if not any(line.batches for line in gradients))
        rows = [_arrival_times(gradients) for gradients in usual]
        for place in range(max(map(len, rows), default=0)):
            if place == len(sums.arrivals):
                sums.arrivals.append(Histogram())
            sums.arrivals[place].extend([row[place] for row in rows if len(row) > place])
        differences = map(_difference, iterations)
        sums.difference.add([difference for difference in differences if difference is not None])


def _arrival_times(gradients: list[trace.Gradient]) -> list[float]:
    return sorted([line.arrival_seconds for line in gradients if line.arrival_seconds is not None])


def _difference(gradients: list[trace.Gradient]) -> float | None:
    """Return the mean loss of an iteration's dropped gradients minus that of its accepted ones."""
    dropped = _mean_loss(gradients, "dropped")
    if dropped is None:
        return None
    accepted = _mean_loss(gradients, "accepted")
    return None if accepted is None else dropped - accepted


def _mean_loss(gradients: list[trace.Gradient], outcome: str) -> float | None:
    return mean([line.loss for line in gradients if line.outcome == outcome and line.loss is not None])


def _pieces(gradient: trace.Gradient) -> list[tuple[int, float]]:
    """Return (mini-batch index, fraction of a full batch) for each mini-batch that a gradient covers."""
    if not gradient.share:
        return [(gradient.ticket, 1)]
    pieces = gradient.pieces or [(gradient.ticket, gradient.share)]
    return [(batch_index(ticket), share) for ticket, share in pieces]


def _indices(gradients: Iterable[trace.Gradient]) -> list[int]:
    return [index for gradient in gradients for index, _ in _pieces(gradient)]


class DecidedTickets:
    """Tracks which mini-batches of a trace were accepted, dropped or refused, to compute data coverage."""

    def __init__(self, length: int | None, *, has_gaps: bool = False) -> None:
        """`length` is the mini-batches per epoch. With `has_gaps`, some tickets are never assigned."""
        self._has_gaps = has_gaps
        self._length = length
        self._decided: set[int] = set()
        self._unfinished: set[int] = set()

    def add(self, gradients: list[trace.Gradient], sums: Totals) -> None:
        """Count the mini-batches that these gradients cover in `sums`."""
        decided = _indices(gradient for gradient in gradients if gradient.reason != "ended")
        if self._has_gaps:
            new_numbers = max(sums.highest, *decided, -1) - sums.highest
            newly_decided = len(set(decided) - self._decided)
            sums.unfinished += new_numbers - newly_decided
        else:
            self._unfinished.update(
                _indices(gradient for gradient in gradients if gradient.reason == "ended")
            )
        self._decided.update(decided)
        sums.highest = max(sums.highest, *decided, -1)
        if len(self._decided) > _REMEMBERED_TICKETS:
            self._decided = {
                ticket for ticket in self._decided if ticket > sums.highest - _REMEMBERED_TICKETS // 2
            }
        if length := sums.batches_per_epoch or self._length:
            applied = [
                (index // length, share)
                for gradient in gradients
                if gradient.outcome == "accepted"
                for index, share in _pieces(gradient)
            ]
            last_epoch = max((epoch for epoch, _ in applied), default=-1)
            sums.passes += [0] * (last_epoch + 1 - len(sums.passes))
            for epoch, share in applied:
                sums.passes[epoch] += share

    def add_skipped(self, ticket: int, sums: Totals) -> None:
        """Record that the program skipped the mini-batch with index `ticket` by returning no loss."""
        self._decided.add(batch_index(ticket))
        sums.highest = max(sums.highest, batch_index(ticket))

    def regroup(self, line: trace.Regrouped, sums: Totals) -> None:
        """Convert the mini-batch counts in `sums` to the new batch size after the job has changed it."""
        self._decided = set()
        self._unfinished = set()
        sums.highest = round(line.finished) - 1
        if sums.inherited_updates:
            sums.inherited_batches = None
        sums.unfinished = 0
        before = sums.batches_per_epoch or self._length
        if not before:
            return
        length = line.batches_per_epoch or math.ceil(before * line.batch_size_before / line.batch_size)
        sums.batches_per_epoch = length
        sums.passes = [count * length / before for count in sums.passes]
        if sums.passes:  # the rest of the epoch is rounded to whole mini-batches
            sums.passes[-1] = max(0, sums.passes[-1] + line.finished - line.finished_before * length / before)

    def end(self, sums: Totals) -> None:
        """Count the mini-batches below `sums.highest` that were still in progress at the trace's end."""
        unfinished = self._unfinished - self._decided
        sums.unfinished += sum(ticket < sums.highest for ticket in unfinished)
        self._unfinished = set()


class Accumulator:
    """Adds up a trace's lines into the totals for a report, without those that a resume rolled back."""

    def __init__(self, header: trace.Header, resumed: Sequence[int]) -> None:
        self.header = header
        self.ended: trace.Ended | None = None
        self.counters = RunCounters()
        self._filter = RollbackFilter(resumed)
        self._sums = Totals()
        self._gradients: list[trace.Gradient] = []
        self._updates: list[trace.Iteration] = []
        self._arrivals = Arrivals()
        self.retired = RetiredRun() if is_retired(header.manifest) else None
        self._tickets = DecidedTickets(header.batches_per_epoch, has_gaps=self.retired is not None)

    @classmethod
    def of(cls, lines: Iterable[trace.Line]) -> "Accumulator":
        """Add up all lines of a trace. Raises TraceError if the first is not the header."""
        header, rest, resumed = open_trace(lines)
        accumulator = cls(header, resumed)
        for line in rest:
            accumulator.take(line)
        return accumulator

    def take(self, line: trace.Line) -> None:
        """Add one trace line to the totals, unless a resume from a checkpoint has undone it."""
        kind = type(line)
        if self._sums.began is None and isinstance(line, trace.Iteration):
            self._sums.began = line.at - line.seconds
        if (kind is trace.Resumed or self._filter.rollback_from != math.inf) and not self._filter.accept(
            line
        ):
            return
        self.counters.take(line)
        if self.retired is not None:
            self.retired.take(line)
        if isinstance(line, trace.Gradient):
            self._gradients.append(line)
            if len(self._gradients) >= _GRADIENTS_PER_FLUSH:
                self._flush()
        elif isinstance(line, trace.Iteration):
            self._updates.append(line)
        elif isinstance(line, trace.Membership):
            self._sums.handovers += line.event == trace.HANDOVER_EVENT
            self._sums.inexact_handovers += line.event == trace.INEXACT_HANDOVER_EVENT
        elif kind is not trace.Waiting:
            self._flush()
            self._take_rare(line)

    def sums(self) -> Totals:
        """Return the totals. Call this after the last line, because it treats every iteration as complete."""
        self._flush()
        self._arrivals.close(math.inf, self._sums)
        self._tickets.end(self._sums)
        self._sums.account = self.counters.dump()
        return self._sums

    def _take_rare(self, line: trace.Line) -> None:
        match line:
            case trace.Evaluation(error=None):
                self._evaluation(line)
            case trace.Evaluation() if line.error not in CANCELLED_EVALUATIONS:
                points = self._sums.evaluations.points
                if not points or points[-1].iteration < line.iteration:  # the latest evaluation has failed
                    self._sums.evaluated = {}
            case trace.Resized():
                self._sums.sizes.append((line.iteration, line.required, line.backups))
            case trace.Resumed(examples=int(examples), finished=int(finished)) if self._sums.began is None:
                self.ended = None
                self._sums.inherit(line.iteration, examples, finished)
            case trace.Resumed():
                self.ended = None
                self._sums.resumes += 1
                if line.iteration < self._sums.updates:
                    self._sums.rewind(line.iteration)
                    self._arrivals.closed = line.iteration - 1
            case trace.Regrouped():
                self._tickets.regroup(line, self._sums)
            case trace.LeftOut() if line.error == SKIPPED_BATCH:
                self._tickets.add_skipped(line.ticket, self._sums)
            case trace.Summary():  # it replaces all earlier lines
                self._sums = Totals.load(line)
                self._arrivals = Arrivals(line.iteration - 1)
                self.counters = RunCounters.load(self._sums.account)
            case trace.Ended():
                self.ended = line

    def _flush(self) -> None:
        if gradients := self._gradients:
            self._gradients = []
            self._count_gradients(gradients)
            self._count_data_shards(gradients)
            stale = [
                gradient.applied_at - gradient.iteration
                for gradient in gradients
                if gradient.applied_at is not None
            ]
            self._sums.staleness.add(stale)
            self._sums.stalest = max(self._sums.stalest, *stale, 0)
            self._tickets.add(gradients, self._sums)
            self._arrivals.add(gradients)
        if updates := self._updates:
            self._updates = []
            self._count_updates(updates)
            self._arrivals.close(updates[-1].iteration - LATE_ITERATIONS, self._sums)

    def _count_gradients(self, gradients: list[trace.Gradient]) -> None:
        groups: dict[tuple[int, int, str, str | None], list[trace.Gradient]] = defaultdict(list)
        for gradient in gradients:
            groups[gradient.rank, gradient.attempt, gradient.outcome, gradient.reason].append(gradient)
        for (number, attempt, outcome, reason), group in groups.items():
            sums = self._sums
            count = len(group)
            name = reason or outcome
            sums.outcomes[name] = sums.outcomes.get(name, 0) + count
            rank = sums.ranks.setdefault(number, RankTotals())
            rank.outcomes[outcome] = rank.outcomes.get(outcome, 0) + count
            if not rank.attempts or rank.attempts[-1][1] < attempt:
                rank.attempts.append((group[0].iteration, attempt))
            batches = sums.batches.setdefault(outcome, BatchTotals())
            batches.count += count
            if reason not in INCOMPLETE_REASONS:
                batches.examples.add([gradient.examples for gradient in group if gradient.examples])
                batches.loss.add([gradient.loss for gradient in group if gradient.loss is not None])
                rank.take(group)

    def _count_data_shards(self, gradients: list[trace.Gradient]) -> None:
        for gradient in gradients:
            if not gradient.data_shards or gradient.outcome != "accepted":
                continue
            for index, total, _ in gradient.data_shards:
                if len(self._sums.data_shard_examples) != total:
                    self._sums.data_shard_examples = [0.0] * total
                self._sums.data_shard_examples[index] += gradient.examples / len(gradient.data_shards)

    def _count_updates(self, updates: list[trace.Iteration]) -> None:
        sums = self._sums
        sums.updates += len(updates)
        sums.loss = updates[-1].loss
        sums.seconds.extend([line.seconds for line in updates])
        redistributed = [line.seconds for line in updates if line.note == trace.REDISTRIBUTED_NOTE]
        sums.redistributed += len(redistributed)
        sums.redistributed_seconds += sum(redistributed)
        updates_per_point = sums.curve.updates_per_point
        for begin in range(0, len(updates), updates_per_point):
            group = updates[begin : begin + updates_per_point]
            values: dict[str, tuple[float, int]] = {}
            for line in group:
                for name, value in line.figures.items():
                    total, count = values.get(name, (0.0, 0))
                    values[name] = (total + value, count + 1)
            sums.curve.add(_point(group[-1], len(group), values), averaged)
        for line in updates:
            if line.noise:
                sums.noise.add(line.noise)
            if line.logged:
                sums.last_logged = line.logged
                values = {name: (value, 1) for name, value in line.logged.items()}
                sums.logged.add(_point(line, 1, values), averaged)

    def _evaluation(self, line: trace.Evaluation) -> None:
        sums = self._sums
        sums.evaluated = line.metrics
        point = sums.curve.at(line.iteration)
        at = point.at if point else sums.start
        examples = point.examples if point else 0
        values = {name: (value, 1) for name, value in line.metrics.items()}
        points = sums.evaluations.points
        if points and points[-1].iteration == line.iteration and points[-1].values.keys() == values.keys():
            points[-1].values = values  # the job has repeated it after a resume
            return
        sums.evaluations.add(Point(1, at, line.iteration, examples, 0, values), newest)


def _point(last: trace.Iteration, count: int, values: dict[str, tuple[float, int]]) -> Point:
    needed = last.required if last.note == trace.REDISTRIBUTED_NOTE else min(last.accepted, last.required)
    return Point(count, last.at, last.iteration + 1, last.examples, needed, values)
