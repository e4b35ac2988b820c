"""Says why skipping saves nothing in a DDP job, or what it does to the data. Pure."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from statistics import fmean, median
from typing import Final

from backupsync import reasons
from backupsync.analysis.run_warnings.counters import RunningStats
from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.steps import MAX_SIZE_EXPONENT
from backupsync.ddp.decisions import Decider, Update
from backupsync.ddp.history import RankHistory
from backupsync.ddp.timeline import Work
from backupsync.protocol.wire.ddp_messages import Done, Wait
from backupsync.reasons import Remark
from backupsync.runtime.formatting import format_duration

_MIN_ITERATIONS: Final = 5
"""The iterations that must show a problem before it is reported, so that a single event causes no warning."""
_MIN_ITERATIONS_IF_AMBIGUOUS: Final = 3 * _MIN_ITERATIONS
"""Costly batches or an unknown cause need more, as ruling out a slow machine takes up to eleven of them."""
_MIN_WAIT_SECONDS: Final = 0.02
"""The seconds below which the wait of the other ranks for a late one is not worth a warning."""
_MIN_SHARE: Final = 0.05
"""The fraction of the training time that one cause of waiting must take to be reported."""
_MIN_SHARE_OF_ITERATION: Final = 0.1
"""The fraction of an iteration from which a wait counts. Ranks never arrive exactly together."""
_ONE_WORKERS_SHARE: Final = 0.8
"""The fraction of the waiting from which a warning names a worker."""
_EXPLAINED_SHARE: Final = 0.5
"""The fraction of a delay from which a cause explains more than all others together."""
_BIAS_FACTOR: Final = 1.3
"""The least ratio of skipped to computed costs that is a bias. Less may be an error of the estimate."""
_BIAS_STANDARD_ERRORS: Final = 4
"""How significant a bias must be. It is high because the test is repeated in every iteration with a skip."""
_UNEQUAL: Final = Remark(
    reasons.SKIPPING_UNSAFE,
    "no more backward passes are skipped, because the ranks had different numbers of them in one iteration",
    "training is correct, but waits for slow workers; give all ranks the same number of micro-batches",
)
SAME_RANK_REMEDY: Final = "divide the data by torch.distributed.get_rank(), as DistributedSampler does"
_UNFAIR: Final = "skipping might leave a part of the data untrained"
_SHUFFLE: Final = (
    "to allow skipping, read one indexable dataset through a DistributedSampler that shuffles, and call its "
    "set_epoch in every epoch; or, if every rank draws its batches at random from all data and not from a "
    "fixed part, declare that with --script-shuffles, spec.program.shuffles or enable(shuffles=True)"
)


class Findings:
    """Produces a DDP job's warnings from the timings and losses of its iterations.

    It warns of waiting that skipping backward passes cannot remove, of training that is biased by the skipped
    passes, and of ranks that seem to read the same data. A warning about waiting or bias is repeated, with
    new totals, for as long as it holds.
    """

    def __init__(self, same_rank_remedy: str = "", *, only_observes: bool = False) -> None:
        """With `only_observes`, the job never skips, and waiting that skips cannot remove is not reported."""
        self._only_observes = only_observes
        self._same_rank_remedy = same_rank_remedy or SAME_RANK_REMEDY
        self._has_reported_data = False
        self._seconds = 0.0
        self._waited_milliseconds: defaultdict[str, Counter[int]] = defaultdict(Counter)
        """For each cause, identified by its remedy, how long the ranks have waited for each worker."""
        self._iterations_by_remedy: Counter[str] = Counter()
        self._log_cost_ratios = RunningStats()
        """For each iteration with a skip, the log ratio of skipped to computed mini-batches' cost."""
        self._same_losses: set[float] | None = set()
        """The losses that all ranks have had in common; None once they have differed or were unknown."""

    def take(self, update: Update, decider: Decider) -> Iterator[Remark]:
        """Add a completed iteration to the statistics, and yield the warnings that apply after it."""
        if decider.unequal_passes:
            yield _UNEQUAL
        yield from self._check_same_loss([work.passes[-1].done for work in update.timeline.work])
        if len(decider.history.timelines) == 1:  # the first iteration includes one-off setup
            return
        self._seconds += update.seconds
        if decider.backups:
            yield from self._check_bias(update)
        if update.timeline.work[0].passes[-1].done.ddp and not self._only_observes:
            yield from self._check_data(update, decider)
            yield from self._check_waiting(update, decider)

    def _check_data(self, update: Update, decider: Decider) -> Iterator[Remark]:
        """Say once why the ranks' data keeps the job's backup workers from skipping."""
        flaw = _data_flaw(update, decider)
        if flaw and decider.backups and not self._has_reported_data:
            self._has_reported_data = True
            fact = f"even a slow rank computes its backward passes, because {flaw}; {_UNFAIR}"
            yield Remark(reasons.DATA_NOT_SHUFFLED, fact, _SHUFFLE)

    def _check_same_loss(self, passes: list[Done]) -> Iterator[Remark]:
        loss = passes[0].loss
        # A collective before backward may have averaged the losses.
        may_be_averaged = any(wait.place == "forward" for wait in passes[0].waits)
        is_comparable = len(passes) > 1 and not may_be_averaged
        if loss is None or not is_comparable or any(done.loss != loss for done in passes):
            self._same_losses = None
        elif self._same_losses is not None and len(self._same_losses) < _MIN_ITERATIONS:
            self._same_losses.add(loss)
            if len(self._same_losses) == _MIN_ITERATIONS:
                fact = "all ranks have the same loss in every step, so they probably read the same data"
                yield Remark(reasons.SAME_RANK, fact, self._same_rank_remedy)

    def _check_bias(self, update: Update) -> Iterator[Remark]:
        """Warn if mini-batches with a skipped backward pass clearly differ from the rest in compute time."""
        skipped_seconds = sum(update.skipped_costs)
        computed_seconds = sum(_reference_costs(update))
        if skipped_seconds <= _MIN_WAIT_SECONDS or computed_seconds <= 0:
            return
        log_ratios = self._log_cost_ratios
        log_ratios.add(math.log(skipped_seconds / computed_seconds))
        if log_ratios.count < _MIN_ITERATIONS:
            return
        if abs(log_ratios.mean) > max(math.log(_BIAS_FACTOR), _BIAS_STANDARD_ERRORS * log_ratios.error):
            length = "long" if log_ratios.mean > 0 else "short"
            yield Remark(
                reasons.SLOW_BATCHES_DIFFER,
                f"the skipped mini-batches cost {math.exp(log_ratios.mean):.2g} times as much as the "
                f"computed ones, so {length} examples are underrepresented in training",
                "give the workers batches of similar length, or run without backup workers; skipPolicy "
                "IterationTime in particular skips costly batches",
            )

    def _check_waiting(self, update: Update, decider: Decider) -> Iterator[Remark]:
        for remedy, cause in self._count_waits(update, decider).items():
            self._iterations_by_remedy[remedy] += 1
            may_be_slow_machine = cause in (_COSTLY, _UNEXPLAINED)
            needed = _MIN_ITERATIONS_IF_AMBIGUOUS if may_be_slow_machine else _MIN_ITERATIONS
            by_worker = self._waited_milliseconds[remedy]
            waited_seconds = by_worker.total() / 1000
            if self._iterations_by_remedy[remedy] < needed or waited_seconds < _MIN_SHARE * self._seconds:
                continue
            worker, milliseconds = by_worker.most_common(1)[0]
            is_one_worker = milliseconds > _ONE_WORKERS_SHARE * by_worker.total()
            who = f"worker {worker}" if is_one_worker else "one worker or another"
            fact = f"the ranks have waited {format_duration(waited_seconds)} for {who}{cause.fact}"
            yield Remark(cause.reason, fact, remedy)

    def _count_waits(self, update: Update, decider: Decider) -> dict[str, Remark]:
        """Add up the waits in each collective by cause and worker, and return their warnings by remedy."""
        causes: dict[str, Remark] = {}
        if decider.workers <= 1:
            return causes
        for stage in update.timeline.stages:
            rank = stage.seconds.index(max(stage.seconds))
            others = (seconds for other, seconds in enumerate(stage.seconds) if other != rank)
            wait = stage.seconds[rank] - median(others)
            if stage.ends_with is not None:  # the collective is not to blame for what a skip could save
                wait -= stage.avoidable[rank]
            if wait < max(_MIN_WAIT_SECONDS, _MIN_SHARE_OF_ITERATION * update.timeline.seconds):
                continue
            if cause := _cause(update, decider, rank, wait, stage.ends_with):
                self._waited_milliseconds[cause.remedy][rank // decider.processes] += round(1000 * wait)
                causes[cause.remedy] = cause
        return causes


def _data_flaw(update: Update, decider: Decider) -> str:
    """Return why the ranks' data allows no skip, as a clause; empty if it allows one."""
    if decider.unequal_datasets:
        return "the ranks' training datasets differ in length, so each has its own"
    return max(work.passes[-1].done.data_flaw for work in update.timeline.work)


def _reference_costs(update: Update) -> Iterator[float]:
    """Yield for each skip the mean cost of the computed passes at its position, as others may differ."""
    for rank, indexes in update.skips.items():
        for index in indexes:
            computed = [
                costs[index]
                for other, costs in enumerate(update.costs)
                if index < len(costs) and index not in update.skips.get(other, ())
            ]
            yield fmean(computed) if computed else update.costs[rank][index]


def _cause(update: Update, decider: Decider, rank: int, wait: float, ends_with: Wait | None) -> Remark | None:
    """Explain why the others waited for `rank`, in words that continue "the ranks have waited 3 s for"."""
    work = update.timeline.work
    history = decider.history.ranks[rank]
    extra_other_seconds = work[rank].other_seconds - min(other.other_seconds for other in work)
    late_data = extra_other_seconds > _EXPLAINED_SHARE * wait
    would_skip = history.is_slow or (late_data and decider.policy.permits_unasked)
    if ends_with is not None and would_skip:
        return _in_collective(ends_with, late_data=late_data)
    if flaw := _data_flaw(update, decider):
        if decider.backups or not history.is_slow:  # a job with backup workers has said so at once
            return None
        fact = f", whose machine is slow, and a backup worker would not help, because {flaw}; {_UNFAIR}"
        return Remark(reasons.DATA_NOT_SHUFFLED, fact, _SHUFFLE)
    if not decider.backups:  # nobody expects a skip, and the time breakdown names the cause
        return None
    if rank in update.skips or rank in decider.policy.asking or decider.policy.permits_unasked:
        return None  # it skips, or may do so
    if not any(pass_.avoidable for pass_ in work[rank].passes):
        return None  # a rank that cannot skip has said why
    if history.is_slow:
        return _slow(history)
    if late_data:
        return _LATE_DATA
    return _COSTLY if _seconds_explained_by_size(work, rank) > _EXPLAINED_SHARE * wait else _UNEXPLAINED


def _seconds_explained_by_size(work: list[Work], rank: int) -> float:
    """Return the most extra time that `rank` can need because its input is larger than the smallest."""
    sizes = [sum(pass_.done.size for pass_ in other.passes) for other in work]
    size_ratio = sizes[rank] / max(1, min(sizes))
    fastest_seconds = min(other.compute_seconds for other in work)
    return float((size_ratio**MAX_SIZE_EXPONENT - 1) * fastest_seconds)


def _in_collective(wait: Wait, *, late_data: bool) -> Remark:
    if wait.place == "buffers":
        return Remark(
            reasons.BUFFER_BROADCAST_WAITS,
            f" in DDP's broadcast of buffers such as {wait.name}, and no skip can save that time",
            "to let it skip, pass broadcast_buffers=False to DDP (forward_sync_buffers=False from torch 2.13 "
            "on), unless the ranks need rank 0's buffers",
        )
    if wait.place == "forward":
        place = "before backward"
        remedy = "if the loss does not need that collective, move it after backward"
    else:
        place = "between two passes"
        remedy = _LATE_DATA.remedy if late_data else _SEE_BREAKDOWN
    fact = f" in a collective {place} ({wait.name}), and no skip can save that time"
    return Remark(reasons.COLLECTIVE_BEFORE_BACKWARD, fact, remedy)


def _slow(history: RankHistory) -> Remark:
    loader = " and whose data loader cannot keep up" if history.loader_wait > _MIN_WAIT_SECONDS else ""
    return Remark(
        reasons.SKIPPING_DOES_NOT_PAY,
        f", whose passes are {history.slowdown:.2f} times slower{loader}; skipping in those "
        "iterations would raise the time per trained example",
        "the time breakdown says whether its machine is the cause",
    )


_SEE_BREAKDOWN: Final = "the time breakdown says what is known about the cause"
_LATE_DATA: Final = Remark(
    reasons.SKIPPING_DOES_NOT_PAY,
    " to load its data or do other work between passes; that is no reason to skip, because the model must "
    "also learn from examples that are slow to load",
    "the time breakdown says whether data loading or other work takes that time",
)
_COSTLY: Final = Remark(
    reasons.SKIPPING_DOES_NOT_PAY,
    " to compute costly batches, which are not skipped, because the model would not learn from them",
    CAUSES["batches"].remedy,
)
_UNEXPLAINED: Final = Remark(
    reasons.SKIPPING_DOES_NOT_PAY,
    " to finish passes that took longer than the size of their input explains; these are not skipped, "
    "because their batches may be costly ones, from which the model must learn",
    _SEE_BREAKDOWN,
)
