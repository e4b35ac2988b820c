"""Says why skipping saves nothing in a DDP job, or what it does to the data. Pure."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from statistics import fmean, median
from typing import Final

from backupsync import reasons
from backupsync.ddp.decisions import Decider, Update
from backupsync.ddp.totals import format_duration
from backupsync.run_warnings import Remark
from backupsync.run_warnings.counters import RunningStats
from backupsync.wire.ddp_messages import Done

_ENOUGH: Final = 5
"""Iterations that show a pattern."""
_MIN_WAIT: Final = 0.02
"""Seconds below which a wait is not worth a warning."""
_MIN_SHARE: Final = 0.05
"""The share of the training time that the waits of one kind must take."""
_UNEQUAL: Final = Remark(
    reasons.SKIPPING_UNSAFE,
    "no more backward passes are skipped, because the ranks had different numbers of them in one iteration",
    "training is correct, but waits for slow workers; give all ranks the same number of micro-batches",
)
_SAME_RANK_REMEDY: Final = "divide the data by torch.distributed.get_rank(), as DistributedSampler does"


class Findings:
    """Looks at the iterations of a job. A warning is repeated, with new totals, for as long as it holds."""

    def __init__(self, same_rank_remedy: str = "") -> None:
        self._same_rank_remedy = same_rank_remedy or _SAME_RANK_REMEDY
        self._seconds = 0.0
        self._waits: defaultdict[str, Counter[int]] = defaultdict(Counter)
        """For each cause, the milliseconds that were spent waiting for each worker."""
        self._counts: Counter[str] = Counter()
        self._skipped, self._computed = RunningStats(), RunningStats()
        self._same_losses: set[float] | None = set()

    def take(self, update: Update, decider: Decider) -> Iterator[Remark]:
        """Note an iteration, and yield the warnings that it supports."""
        if decider.unequal_passes:
            yield _UNEQUAL
        yield from self._same_loss([one.passes[-1].done for one in update.timeline.work])
        if len(decider.history.timelines) == 1:  # the first iteration includes one-off setup
            return
        self._seconds += update.seconds
        if decider.backups:
            yield from self._bias(update)
        yield from self._waiting(update, decider)

    def _same_loss(self, passes: list[Done]) -> Iterator[Remark]:
        loss = passes[0].loss
        # A collective before backward may have averaged the losses.
        if len(passes) < 2 or loss is None or any(one.loss != loss or one.collective for one in passes):
            self._same_losses = None
        elif self._same_losses is not None and len(self._same_losses) < _ENOUGH:
            self._same_losses.add(loss)
            if len(self._same_losses) == _ENOUGH:
                fact = "all ranks have the same loss in every step, so they probably read the same data"
                yield Remark(reasons.SAME_RANK, fact, self._same_rank_remedy)

    def _bias(self, update: Update) -> Iterator[Remark]:
        if costs := update.skipped_costs:
            self._skipped.add(fmean(costs))  # a slow machine's first passes must not look like a pattern
        for rank, costs in enumerate(update.costs):
            for index, cost in enumerate(costs):
                if index not in update.skips.get(rank, ()):
                    self._computed.add(cost)
        skipped, computed = self._skipped, self._computed
        if skipped.count >= _ENOUGH and computed.mean and update.skips:
            factor, difference = skipped.mean / computed.mean, abs(skipped.mean - computed.mean)
            if not 1 / 1.3 < factor < 1.3 and difference > max(
                _MIN_WAIT, 4 * (skipped.error + computed.error)
            ):
                yield Remark(
                    reasons.SLOW_BATCHES_DIFFER,
                    f"the skipped mini-batches cost {factor:.2g} times as much as the computed ones, so "
                    f"{'long' if factor > 1 else 'short'} examples are underrepresented in training",
                    "give the workers batches of similar length, or run without backup workers; skipPolicy "
                    "IterationTime in particular skips costly batches",
                )

    def _waiting(self, update: Update, decider: Decider) -> Iterator[Remark]:
        timeline = update.timeline
        other = [one.other_seconds for one in timeline.work]
        found: dict[str, Remark] = {}
        for seconds, done, before_forward in timeline.stages:
            rank = seconds.index(max(seconds))
            worker, own = rank // decider.processes, decider.history.ranks[rank]
            wait = seconds[rank] - median(t for r, t in enumerate(seconds) if r != rank) if seconds[1:] else 0
            late_data = other[rank] - min(other) > wait / 2
            if wait < max(_MIN_WAIT, 0.1 * timeline.seconds):
                continue
            if done is not None and before_forward:
                cause, remark = "buffers", _buffers(done)
            elif done is not None and (late_data or own.is_slow):
                cause, remark = "collective", _collective(done)
            elif rank in update.skips or rank in decider.policy.asking or late_data or decider.policy.pushes:
                continue
            elif not any(one.avoidable for one in timeline.work[rank].passes):
                continue  # the rank has said why it cannot skip
            else:
                cause, remark = ("machine", _slow(own.slowdown)) if own.is_slow else ("batches", _COSTLY)
            self._waits[cause][worker] += round(1000 * wait)
            found[cause] = remark
        for cause, known in found.items():
            self._counts[cause] += 1
            waits, needed = self._waits[cause], _ENOUGH * (3 if cause == "batches" else 1)
            if self._counts[cause] >= needed and waits.total() / 1000 >= _MIN_SHARE * self._seconds:
                ((worker, most),) = waits.most_common(1)
                who = f"worker {worker}" if most > 0.8 * waits.total() else "one worker or another"
                fact = f"the ranks have waited {format_duration(waits.total() / 1000)} for {who}{known.fact}"
                yield Remark(known.reason, fact, known.remedy)


def _buffers(done: Done) -> Remark:
    return Remark(
        reasons.BUFFER_BROADCAST_WAITS,
        f" to load its data, in DDP's broadcast of buffers such as {done.buffer}, and no skip can save "
        "that time",
        "pass broadcast_buffers=False to DistributedDataParallel (forward_sync_buffers=False from torch 2.13 "
        "on), unless the ranks need rank 0's buffers in every step",
    )


def _collective(done: Done) -> Remark:
    return Remark(
        reasons.COLLECTIVE_BEFORE_BACKWARD,
        f" in a collective between forward and backward ({done.collective}), and no skip can save that time",
        "if the loss does not need that collective, as with logging, move it after backward",
    )


def _slow(slowdown: float) -> Remark:
    return Remark(
        reasons.SKIPPING_DOES_NOT_PAY,
        f", whose machine is {slowdown:.2f} times slower, because skipping would raise the time per "
        "trained example",
        "replace that machine; if several are slow, more backup workers may help",
    )


_COSTLY: Final = Remark(
    reasons.SKIPPING_DOES_NOT_PAY,
    " to compute costly batches, which are not skipped, because the model would not learn from them",
    "give all ranks batches of similar cost, for example by grouping examples by length or packing them",
)
