"""Derives the `Waiting` lines of a parameter server job from its other trace lines.

Only accepted gradients cause waiting. A worker whose gradients are dropped is judged by those of its
mini-batches that are timed, which run to their end. A worker that trains alone waits for nobody, but its time
is divided too. In mode Async nobody waits, and nothing is analyzed.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import Final

from msgspec import UNSET, UnsetType, structs

from backupsync.analysis.waiting.attribution import WaitAnalyzer
from backupsync.analysis.waiting.lost_time import ends_block
from backupsync.analysis.waiting.occupied_backups import Arrivals
from backupsync.analysis.waiting.steps import NOISE_SECONDS, Step
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown, waiting_for
from backupsync.protocol.wire.messages import Reason
from backupsync.trace import (
    REDISTRIBUTED_NOTE,
    Delay,
    Ended,
    Evaluation,
    Gradient,
    Iteration,
    Line,
    Membership,
    Traffic,
    Waiting,
)

_SECONDS_PER_WORKER: Final = 0.05
"""The least time per worker between two analyses. A faster job skips iterations, to stay fast."""
_SLOW_TRANSFERS: Final = 8
"""How many transfers in a row must be slow. Fewer may be queueing on the parameter server's link."""
_SLOW_TRANSFER_FACTOR: Final = 2
"""The multiple of the workers' median from which a transfer is slow. Less may be that queueing too."""
_ENDS_PROCESS: Final = frozenset({"fenced", "released", "restart", "exhausted"})
"""The `Membership` events after which a worker's process computes no more gradients."""


class GradientWaits:
    """Turns the trace lines of a parameter server job into `Waiting` lines, which say whom it waited for.

    The aggregator's event loop passes it every line in the trace's order. It has no effect on training.
    """

    def __init__(self, *, is_async: bool = False) -> None:
        self.aggregator_is_slow = False
        """Late starts and slow transfers are then no worker's fault, and count as communication."""
        self._is_async = is_async
        self._analyzer = WaitAnalyzer()
        self._accepted: list[Gradient] = []
        self._timed_late: list[Gradient] = []
        self._attempts: dict[int, int] = {}
        """By rank, the attempt that is being analyzed. A successor discards its predecessor's times."""
        self._absent: set[int] = set()
        """The ranks that are evaluating or disconnected."""
        self._absent_since_line: set[int] = set()
        """The ranks that have been absent ever since the last record. The next one does not blame them."""
        self._skipped_seconds = 0.0
        """The duration of the iterations that were left out of the analysis since the last record."""
        self._warm: set[int] = set()
        """The ranks that are past their first step, which includes one-off setup."""
        self._occupied: dict[int, Delay] = {}
        """The ranks that began this iteration late, being busy with a gradient that was not accepted."""
        self._slow_transfers: Counter[int] = Counter()
        self._one_host = False
        self._update_seconds = 0.0
        """The optimizer's time since the last record, which does not count as communication."""
        self._writing_seconds = 0.0
        """How long the aggregator has written checkpoints in the current iteration."""
        self._checkpoint_seconds = 0.0
        """How long workers have waited for checkpoints since the last record."""
        self._paused_until = 0.0
        """Iterations that end before this time of the trace are left out of the analysis."""
        self._evaluation: Evaluation | None = None
        self._evaluation_seconds = 0.0
        """How long evaluations have paused training since the last record, analyzed or not."""
        self._missing_workers_seconds = 0.0
        self._alone: list[tuple[Step, float]] = []
        """The steps of a lone worker since the last record, each with its iteration's seconds."""

    def evaluates(self, rank: int) -> None:
        """Note that a rank computes no gradient until it has evaluated the model."""
        self._absent.add(rank)

    def wrote_checkpoint(self, seconds: float) -> None:
        """Record that the aggregator spent `seconds` writing a checkpoint, and served no worker meanwhile."""
        self._writing_seconds += seconds

    def take(self, line: Line) -> Waiting | None:
        """Process the trace's next line, and return a `Waiting` line if that completes a block."""
        if self._is_async:
            return None
        if isinstance(line, Gradient | Evaluation):
            self._absent.discard(line.rank)
            self._absent_since_line.discard(line.rank)
        match line:
            case Gradient(outcome="accepted"):
                self._accepted.append(line)
            case Gradient():
                if line.to_the_end and line.reason == Reason.LATE and line.busy_seconds:
                    self._timed_late.append(line)
                self._occupied.setdefault(line.rank, Delay(cause="unknown", seconds=0))
            case Iteration():
                return self._end_iteration(line)
            case Evaluation():
                self._evaluation = line
            case Membership():
                self._take_membership(line)
            case Traffic():
                self._one_host = line.one_host
            case Ended():
                return self._flush(line.at, line.iteration)
        return None

    def _take_membership(self, line: Membership) -> None:
        self._warm.discard(line.rank)
        if self._attempts.get(line.rank) != line.attempt:
            return
        if line.event == "lost":
            self._absent.add(line.rank)
        elif line.event in _ENDS_PROCESS:
            self._analyzer.forget(line.rank)

    def _end_iteration(self, update: Iteration) -> Waiting | None:
        gradients = [*self._timed_late, *self._accepted]
        for gradient in gradients:
            latest_attempt = self._attempts.setdefault(gradient.rank, gradient.attempt)
            if gradient.attempt > latest_attempt:
                self._attempts[gradient.rank] = gradient.attempt
                self._analyzer.forget(gradient.rank)
        steps = {gradient.rank: _step(gradient) for gradient in self._accepted}
        dropped = {
            late.rank: _step(late)
            for late in self._timed_late
            if late.rank in self._warm
            and late.rank not in steps
            and late.attempt == self._attempts[late.rank]
        }
        missing_workers_seconds = _extra_work_seconds(steps) if update.note == REDISTRIBUTED_NOTE else 0.0
        if update.note == REDISTRIBUTED_NOTE and not any(line.batch_size for line in self._accepted):
            steps = _with_equal_shares(steps)
        has_evaluated = self._evaluation is not None
        pause_seconds = _evaluation_pause_seconds(self._evaluation, update, self._accepted)
        if pause_seconds:
            update = structs.replace(update, seconds=update.seconds - pause_seconds)
        has_one_step_each = len(steps) == len(self._accepted)  # not if a lost worker's step was repeated
        is_warm = self._warm.issuperset(steps)
        is_comparable = len(steps) + len(dropped) > 1
        is_alone = update.live == 1
        is_analyzed = bool(steps) and has_one_step_each and is_warm and update.at >= self._paused_until
        is_line_due = False
        if is_analyzed and (is_comparable or is_alone):
            self._missing_workers_seconds += missing_workers_seconds
            is_line_due = self._add(update, steps, dropped, has_evaluated=has_evaluated)
        elif is_warm:
            self._skipped_seconds += update.seconds
        if is_warm:
            self._evaluation_seconds += pause_seconds
        self._warm.update(gradient.rank for gradient in gradients)
        self._accepted = []
        self._timed_late = []
        self._evaluation = None
        self._occupied = {}
        self._writing_seconds = 0.0
        return self._flush(update.at, update.iteration + 1) if is_line_due else None

    def _add(
        self, update: Iteration, steps: dict[int, Step], dropped: dict[int, Step], *, has_evaluated: bool
    ) -> bool:
        late_start = None if has_evaluated else self._late_start(steps)
        arrivals = None if has_evaluated else self._arrivals(update)
        usual_push = median_low(step.push for step in steps.values())
        steps = {rank: self._attribute_transfer(rank, step, usual_push) for rank, step in steps.items()}
        dropped = {rank: self._attribute_transfer(rank, step, usual_push) for rank, step in dropped.items()}
        self._update_seconds += update.apply_seconds
        idle_seconds = max(0.0, update.seconds - max(step.busy for step in steps.values()))
        self._checkpoint_seconds += min(self._writing_seconds, idle_seconds)
        if len(steps) + len(dropped) == 1:
            self._alone += [(step, update.seconds) for step in steps.values()]
            return ends_block(len(self._alone), sum(seconds for _, seconds in self._alone))
        return self._analyzer.add(
            steps, update.seconds, dropped=dropped, arrivals=arrivals, late_start=late_start
        )

    @property
    def _is_aggregator_late(self) -> bool:
        return self.aggregator_is_slow or self._writing_seconds > 0

    def _late_start(self, steps: dict[int, Step]) -> Delay | None:
        last = self._accepted[-1]
        if last.rank not in self._occupied or self._is_aggregator_late:
            return None
        late_seconds = (last.arrival_seconds or 0.0) - max(step.busy for step in steps.values())
        return structs.replace(self._occupied[last.rank], seconds=max(0.0, late_seconds))

    def _arrivals(self, update: Iteration) -> Arrivals | None:
        """Return when the accepted gradients arrived, if the iteration shows what a backup has saved."""
        if update.live <= update.required or self._absent or self._is_aggregator_late:
            return None
        return Arrivals(update.required, {line.rank: line.arrival_seconds or 0.0 for line in self._accepted})

    def _attribute_transfer(self, rank: int, step: Step, usual_push: float) -> Step:
        """Keep only the part of a step's transfer that its own link causes, and count slow transfers."""
        if step.push > _SLOW_TRANSFER_FACTOR * usual_push:
            self._slow_transfers[rank] += 1
        else:
            self._slow_transfers[rank] = 0
        if self._one_host or self.aggregator_is_slow or self._slow_transfers[rank] < _SLOW_TRANSFERS:
            return step._replace(push=0.0)
        return step._replace(push=step.push - usual_push)

    def _flush_lone_steps(self, line: Waiting | None, at: float, iteration: int) -> Waiting | None:
        """Add the iterations with only one live worker to `line`, which is created if necessary."""
        if not self._alone:
            return line
        if line is None:
            line = Waiting(
                at=at, iteration=iteration, seconds=0.0, communication_seconds=0.0, loading_seconds=0.0
            )
        for step, seconds in self._alone:
            line = structs.replace(
                line,
                seconds=line.seconds + max(seconds, step.busy),
                communication_seconds=line.communication_seconds + max(0.0, seconds - step.busy),
                loading_seconds=line.loading_seconds + step.part("data"),
            )
        self._alone = []
        return line

    def _flush(self, at: float, iteration: int) -> Waiting | None:
        line = self._flush_lone_steps(self._analyzer.flush(at, iteration), at, iteration)
        if line is None or not line.seconds:
            return None
        communication = max(0.0, line.communication_seconds - self._update_seconds)
        checkpoint_seconds = min(self._checkpoint_seconds, communication)
        self._checkpoint_seconds = 0.0
        self._update_seconds = 0.0
        self._paused_until = at - line.seconds + _SECONDS_PER_WORKER * len(self._warm)
        # The analyzed iterations stand for all of them, so they get their share of the pauses.
        evaluation_seconds = self._evaluation_seconds * line.seconds / (line.seconds + self._skipped_seconds)
        elapsed = (
            line.seconds + self._skipped_seconds + self._evaluation_seconds
            if self._skipped_seconds
            else UNSET
        )
        missing_workers_seconds = self._missing_workers_seconds
        self._skipped_seconds = 0.0
        self._evaluation_seconds = 0.0
        self._missing_workers_seconds = 0.0
        absent = self._absent_since_line
        self._absent_since_line = set(self._absent)
        delays = [delay for delay in line.delays if delay.rank not in absent]
        lost_times = tuple(
            structs.replace(lost, attempt=self._attempts[lost.rank], is_absent=lost.rank in absent)
            for lost in line.losses
        )
        return structs.replace(
            line,
            seconds=line.seconds + evaluation_seconds,
            communication_seconds=communication - checkpoint_seconds,
            evaluation_seconds=evaluation_seconds or UNSET,
            missing_workers_seconds=missing_workers_seconds or UNSET,
            checkpoint_seconds=checkpoint_seconds or UNSET,
            delays=tuple(delays),
            losses=lost_times,
            elapsed_seconds=elapsed,
        )


def _step(line: Gradient) -> Step:
    busy = line.busy_seconds or 0.0
    compute = _part_of(busy, line.compute_seconds)
    data = _part_of(busy, line.data_seconds)
    queued = _part_of(busy, line.run_queue_seconds)
    throttled = _part_of(busy, line.throttled_seconds)
    queued_while_loading = min(data, queued)  # waiting for a CPU is not the loader's fault
    return Step(
        compute=compute + queued_while_loading,
        data=data - queued_while_loading,
        push=max(0.0, busy - compute - data),
        size=line.size or line.weight or line.examples,
        batch_size=line.share or 1.0,
        contention=max(0.0, queued - throttled),
        throttling=throttled,
        threads=line.threads or (),
    )


def _evaluation_pause_seconds(
    evaluation: Evaluation | None, update: Iteration, accepted: Sequence[Gradient]
) -> float:
    if evaluation is None or not accepted:
        return 0.0
    last = accepted[-1]
    if last.at - (last.busy_seconds or 0.0) < evaluation.at - NOISE_SECONDS:
        return 0.0  # the other workers have trained meanwhile
    longest_step = max(gradient.busy_seconds or 0.0 for gradient in accepted)
    idle_seconds = update.seconds - longest_step - update.apply_seconds
    until_its_end = evaluation.at - (update.at - update.seconds)
    return max(0.0, min(idle_seconds, until_its_end))


def _extra_work_seconds(steps: dict[int, Step]) -> float:
    """Return the seconds that an iteration lost because workers also computed missing workers' examples."""
    longest = max((step.compute for step in steps.values()), default=0.0)
    longest_single = max((step.compute / max(1.0, step.batch_size) for step in steps.values()), default=0.0)
    return longest - longest_single


def _with_equal_shares(steps: dict[int, Step]) -> dict[int, Step]:
    """Scale the steps to the largest share, so that doing a missing worker's work does not look slow."""
    largest = max(step.batch_size for step in steps.values())
    equal = {}
    for rank, step in steps.items():
        factor = largest / step.batch_size
        equal[rank] = step._replace(
            compute=step.compute * factor,
            data=step.part("data") * factor,
            size=step.size * factor,
            contention=step.contention * factor,
            throttling=step.throttling * factor,
            batch_size=1.0,
        )
    return equal


def _part_of(busy_seconds: float, reported: float | UnsetType | None) -> float:
    """Return a duration that a worker reported, capped at the step time that the aggregator measured."""
    return min(reported, busy_seconds) if reported and reported > 0 else 0.0


def with_nodes(breakdown: TimeBreakdown, nodes: Mapping[int, str]) -> TimeBreakdown:
    """Return `breakdown` with the node names of the workers that its findings blame."""

    def located(finding: Finding) -> Finding:
        if not finding.ranks or not all(map(nodes.get, finding.ranks)):
            return finding
        names = tuple(sorted({nodes[rank] for rank in finding.ranks}))
        without_nodes = waiting_for(finding.ranks, noun="worker")
        message = finding.message.replace(without_nodes, waiting_for(finding.ranks, names, "worker"), 1)
        return structs.replace(finding, nodes=names, message=message)

    return structs.replace(breakdown, findings=tuple(map(located, breakdown.findings)))
