"""Attributes the waiting in each iteration to the ranks that were late, and to what made them late.

It compares only durations, each of which a rank has measured on its own clock or its own GPU.

For each block of iterations, `lost_time` first finds the ranks that are slow throughout. The waiting of each
iteration is then divided among its latest ranks, in proportion to the seconds that `late_step` finds for
each of their causes. The sums make one `Waiting` line of the trace, which `totals` adds up.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from statistics import fmean, median_low
from typing import Final, NamedTuple

from msgspec import UNSET, structs

from backupsync.analysis.waiting.causes import SLOW_MACHINE
from backupsync.analysis.waiting.late_step import causes_of
from backupsync.analysis.waiting.lost_time import BLOCK, NO_STEPS, LostTimeMeter, ends_block
from backupsync.analysis.waiting.occupied_backups import Arrivals
from backupsync.analysis.waiting.slow_ranks import ALLOCATOR_SHARE, STANDS_OUT, UNEXPLAINED, Slowness
from backupsync.analysis.waiting.steps import Step, Steps, excess_of, lower_quartile, ranks_in, usual_step
from backupsync.analysis.waiting.totals import MIN_UNEXPLAINED, merged
from backupsync.trace import Delay, Excess, LostTime, Waiting

_LATE_DIVISOR: Final = 2
"""A rank shares the blame from the last rank's delay divided by this. The last rank hides a smaller one."""
_MET_EARLIER: Final = 1.05
"""If the last rank was ready only after this multiple of the longest step, the ranks also waited for each
other in earlier collectives. A smaller difference may be an error of measurement.
"""
_LATE_DIVISOR_IF_MET_EARLIER: Final = 10
"""After earlier collectives, a smaller delay shares the blame, as another rank may have been last in one."""
_CLEARLY_LATE: Final = 0.1
"""Below this fraction of its longest delay, a rank was last by chance, and the report's details omit it."""


class _Iteration(NamedTuple):
    steps: Steps
    usual: Step
    seconds: float
    ready: float
    """When the last rank had its gradient: after the longest step, or later with earlier collectives."""
    late_start: Delay | None


class WaitAnalyzer:
    """Works out which ranks a job has waited for, and why, from each iteration's step times."""

    def __init__(self) -> None:
        self.nodes: dict[int, str] = {}
        self._largest: int | None = None
        """The rank, if any, that had the largest input in every recent iteration."""
        self._meter = LostTimeMeter()
        self._open: list[_Iteration] = []

    def add(
        self,
        steps: Steps,
        seconds: float,
        ready: float | None = None,
        dropped: Steps = NO_STEPS,
        *,
        arrivals: Arrivals | None = None,
        late_start: Delay | None = None,
    ) -> bool:
        """Record an iteration of `seconds`, and return whether enough are recorded to call `flush`.

        `ready` is when the last rank had its gradient, if collectives made that later than the longest step.
        `dropped` has the late steps that ran to their end, for which nobody has waited. `arrivals` is given
        if the iteration had a backup worker, and `late_start` if its last rank had other work first.
        """
        if steps and len(steps.keys() | dropped.keys()) > 1:
            self._meter.add(steps, seconds, dropped, arrivals)
            ready = max(ready or 0.0, *(step.busy for step in steps.values()))
            self._open.append(_Iteration(steps, usual_step(steps), seconds, ready, late_start))
        return ends_block(len(self._open), sum(entry.seconds for entry in self._open))

    def forget(self, rank: int) -> None:
        """Discard a rank's earlier step times, because the process that had them has ended."""
        self._meter.forget(rank)

    def flush(self, at: float, iteration: int) -> Waiting | None:
        """Analyze the iterations since the last call, if any. `at` and `iteration` stamp the result."""
        block = self._open
        self._open = []
        if not block:
            return None
        lost_times = self._meter.flush()
        self._largest = _rank_with_largest_inputs(self._meter.recent)
        ready = sum(entry.ready for entry in block)
        seconds = max(ready, sum(entry.seconds for entry in block))
        step_delays, late_starts = self._divide(block)
        indirect_delays = [
            delay for delay in map(self._indirect_delay, lost_times) if delay.seconds or delay.hidden_seconds
        ]
        delays = _added([*step_delays, *indirect_delays])
        late_seconds = sum(entry.late_start.seconds for entry in block if entry.late_start is not None)
        usual_push_seconds = sum(entry.usual.push for entry in block)
        return Waiting(
            at=at,
            iteration=iteration,
            seconds=seconds,
            communication_seconds=max(0.0, seconds - ready - late_seconds + usual_push_seconds),
            loading_seconds=sum(entry.usual.data or 0.0 for entry in block),
            gc_seconds=sum(entry.usual.gc for entry in block) or UNSET,
            loader_start_seconds=sum(entry.usual.loader_start for entry in block),
            worker_start_seconds=sum(entry.usual.worker_start for entry in block),
            delays=(*_with_unknown_causes(delays, block, seconds), *_added(late_starts)),
            losses=tuple(lost_times),
        )

    def _divide(self, block: Sequence[_Iteration]) -> tuple[list[Delay], list[Delay]]:
        """Return the delays of steps that took too long, and of those that began late.

        Both leave out the waiting that a backup worker would have prevented, had no slow worker occupied it.
        """
        delays: list[Delay] = []
        late_starts = []
        for entry, waits in zip(block, self._meter.avoidable_waits, strict=True):
            avoidable_seconds = sum(waits.values())
            if (late := entry.late_start) is not None:
                late_starts.append(structs.replace(late, seconds=max(0.0, late.seconds - avoidable_seconds)))
                avoidable_seconds = max(0.0, avoidable_seconds - late.seconds)
            delays += self._delays(entry, avoidable_seconds)
        return delays, late_starts

    def _indirect_delay(self, lost_time: LostTime) -> Delay:
        """Return what a slow rank has cost apart from the waiting for its own steps."""
        return Delay(
            cause=lost_time.cause,
            seconds=sum(waits.get(lost_time.rank, 0.0) for waits in self._meter.avoidable_waits),
            rank=lost_time.rank,
            node=self.nodes.get(lost_time.rank, ""),
            slowdown=lost_time.slowdown if lost_time.cause in SLOW_MACHINE else 1.0,
            hidden_seconds=lost_time.hidden_seconds,
        )

    def _delays(self, iteration: _Iteration, explained_seconds: float) -> Iterator[Delay]:
        """Divide an iteration's waiting, apart from `explained_seconds`, among the late ranks and causes."""
        if len(iteration.steps) == 1:
            return
        busy_seconds = sorted(step.busy for step in iteration.steps.values())
        late_from = _late_from(busy_seconds, iteration.ready)
        excess_seconds = defaultdict[tuple[str, int], float](float)
        for rank, step in iteration.steps.items():
            if step.busy >= late_from:
                slowness = self._meter.slow.get(rank, Slowness())
                for cause, seconds in causes_of(step, iteration.usual, slowness, self._meter.exponent):
                    if seconds > 0:
                        excess_seconds[cause, rank] += seconds
        waiting_seconds = iteration.ready - fmean(busy_seconds[:-1])  # the last rank waits for nobody
        waiting_seconds = max(0.0, waiting_seconds - explained_seconds)
        total_excess = sum(excess_seconds.values())
        for (cause, rank), seconds in excess_seconds.items():
            yield self._delay(iteration, cause, rank, waiting_seconds * seconds / total_excess)

    def _delay(self, iteration: _Iteration, cause: str, rank: int, seconds: float) -> Delay:
        if cause == "batches" and rank != self._largest:
            return Delay(cause=cause, seconds=seconds)
        delay = Delay(cause=cause, seconds=seconds, rank=rank, node=self.nodes.get(rank, ""))
        slowness = self._meter.slow.get(rank)
        if slowness is not None and cause == slowness.cause:
            delay = structs.replace(delay, slowdown=slowness.slowdown)
        step = iteration.steps[rank]
        if cause in ("extra", "unknown"):
            return structs.replace(delay, line=step.line)
        if cause in (*SLOW_MACHINE, "data", UNEXPLAINED):
            excess = excess_of(step, iteration.usual)
            line = _line(step, excess) if cause == UNEXPLAINED else ""
            return structs.replace(delay, excess=excess, line=line)
        return delay


def _rank_with_largest_inputs(iterations: Iterable[Steps]) -> int | None:
    """Return the rank with the largest input in every iteration, if those are enough to rule out chance."""
    ranks = [max(steps, key=lambda rank: steps[rank].size) for steps in iterations if steps]
    if len(ranks) >= BLOCK and len(set(ranks)) == 1:
        return ranks[0]
    return None


def _late_from(busy_seconds: Sequence[float], ready: float) -> float:
    """Return the step time from which a rank shares the blame for an iteration's waiting."""
    fast = lower_quartile(busy_seconds)
    longest = max(busy_seconds)
    met_earlier = ready >= _MET_EARLIER * longest
    divisor = _LATE_DIVISOR_IF_MET_EARLIER if met_earlier else _LATE_DIVISOR
    return fast + (longest - fast) / divisor


def _line(own: Step, excess: Excess) -> str:
    """Return the script's line that was sampled in the phase in which a late rank has lost the most."""
    phases = (
        (excess.forward_seconds, own.forward_line),
        (excess.backward_seconds, own.backward_line),
        (excess.other_seconds, own.line),
    )
    return max(phases)[1]


def _added(delays: Iterable[Delay]) -> list[Delay]:
    """Sum the delays by cause and rank. A sum has the script's line from the longest that has one."""
    totals: dict[tuple[str, int | None], Delay] = {}
    longest: dict[tuple[str, int | None], float] = {}
    for delay in sorted(delays, key=lambda delay: -delay.seconds):
        key = delay.cause, delay.rank
        longest.setdefault(key, delay.seconds)
        is_noise = delay.seconds < _CLEARLY_LATE * longest[key]
        if is_noise and delay.cause == UNEXPLAINED and delay.slowdown == 1:
            totals[key] = structs.replace(totals[key], seconds=totals[key].seconds + delay.seconds)
        else:
            totals[key] = merged(totals.get(key), delay)
    return list(totals.values())


def _with_unknown_causes(
    delays: Sequence[Delay], block: Sequence[_Iteration], seconds: float
) -> tuple[Delay, ...]:
    """Give the cause `unknown` to unexplained delays, which name a rank only if it stands out."""
    result = [delay for delay in delays if delay.cause != UNEXPLAINED]
    unexplained = {
        delay.rank: delay for delay in delays if delay.cause == UNEXPLAINED and delay.rank is not None
    }
    ranks = ranks_in(entry.steps for entry in block)
    typical_seconds = median_low(unexplained[rank].seconds if rank in unexplained else 0.0 for rank in ranks)
    min_seconds = max(MIN_UNEXPLAINED * seconds, STANDS_OUT * typical_seconds)
    varying_seconds = 0.0
    for rank, delay in unexplained.items():
        if delay.slowdown > 1 or delay.seconds - _allocator_seconds(rank, block) >= min_seconds:
            result.append(structs.replace(delay, cause="unknown"))
        else:
            varying_seconds += delay.seconds
    if varying_seconds:
        result.append(Delay(cause="unknown", seconds=varying_seconds))
    return tuple(result)


def _allocator_seconds(rank: int, block: Sequence[_Iteration]) -> float:
    """Return how much of a rank's delay in these iterations may be harmless overhead of `malloc`."""
    pairs = [(entry.steps[rank], entry.usual) for entry in block if rank in entry.steps]
    extra = sum(own.system - usual.system for own, usual in pairs)
    return min(max(0.0, extra), ALLOCATOR_SHARE * sum(usual.compute for _, usual in pairs))
