"""Decides whether the aggregator has become slow, by comparing it with its own past. Pure.

Two independent measurements must agree: iterations take longer beyond the workers' own time, and the
aggregator's threads have run, waited for a CPU or been throttled for long enough to explain that. A slow
worker, shard, disk or link changes only the first.
"""

import math
from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

from backupsync.control_api import AggregatorTiming, SlowdownCause
from backupsync.runtime.cpu_usage import CpuTimes

MIN_DELAY_SECONDS: Final = 0.02
"""The least added delay per iteration at which the aggregator can count as slow. Shorter delays also occur
among healthy processes that share a CPU."""
MIN_DELAY_SHARE: Final = 0.1
"""The fraction of an iteration's time that an added delay must reach before the aggregator can count as
slow."""
MIN_SLOWDOWN: Final = 1.5
"""The factor by which the aggregator's CPU time per iteration (running, waiting for a CPU or throttled) must
exceed its usual value for it to count as slow. A shared CPU varies by less."""
MIN_EXPLAINED: Final = 0.5
"""The fraction of an iteration's added delay that the growth of the aggregator's own CPU times must explain,
for the aggregator to be blamed for it."""
MIN_THROTTLED: Final = 0.25
"""The fraction of an iteration's added delay that added CPU throttling must reach to be named as the cause of
a slow aggregator. Moving it to another node would leave that much of the delay."""
AT_LIMIT: Final = 0.8
"""The fraction of its CPU limit at which an aggregator that mostly waits for a CPU is taken to be throttled.
Its usage is measured over the time in which no worker computes. The kernel may count the throttling only in
the pod's cgroup, which the container cannot read."""
HOST_EXPONENT: Final = 2
"""The exponent by which a slowdown of the workers raises the threshold for a slow aggregator. If the workers
have become k times slower too, `MIN_SLOWDOWN` is multiplied by k to this power. A loaded machine does not
slow all of its processes alike."""
STAYS_SLOW: Final = 0.5
"""An aggregator that is marked as slow stays so until its delay falls below this fraction of the thresholds
for becoming slow. This keeps the mark from flapping."""
CONFIRMING_WINDOWS: Final = 3
"""How many measurement windows in a row, of a few seconds each, are needed to learn the aggregator's usual
times, to confirm that it has become slow, or to confirm that it has recovered."""
CONFIRMING_SECONDS: Final = 30.0
"""The least time for which the aggregator must stay slower than usual before it is reported as slow."""
REMEMBERED_WINDOWS: Final = 720
"""How many past measurement windows without a slowdown the aggregator's usual times are taken from. They
cover an hour or more, so that a gradual slowdown shows too."""


class Window(NamedTuple):
    """The average timings of an iteration over a few seconds, from which the aggregator's speed is judged."""

    seconds: float
    """The total duration of the iterations that were averaged."""
    iteration_seconds: float
    exchange_seconds: float
    """The mean seconds per iteration in which the slowest accepted worker was not working. That time goes to
    transfers and to the aggregator's update."""
    cpu: CpuTimes
    """The seconds per iteration for which the aggregator ran, waited for a CPU, and was throttled."""
    worker_seconds: float
    """How long a typical worker ran or waited for a CPU per example; 0 if unknown."""
    live: int
    required: int
    cpu_limit: float = math.inf
    """How many CPUs the aggregator may use."""


class Usual(NamedTuple):
    """The timings per iteration that are normal for this aggregator, judging by its own past."""

    exchange_seconds: float
    cpu: CpuTimes
    worker_seconds: float


class History(NamedTuple):
    """The state of the detector that decides from successive measurements whether the aggregator is slow."""

    healthy: tuple[Window, ...] = ()
    cause: SlowdownCause | None = None
    """Why the aggregator is slow (throttling, contention or compute). None unless a slowdown is confirmed."""
    slow_windows: int = 0
    slow_seconds: float = 0.0
    lost_seconds: float = 0.0
    """The training time that the aggregator's current slowdown has cost, even if it is not confirmed yet."""
    calm_windows: int = 0
    """For an aggregator that is marked as slow, the number of latest measurement windows in a row that showed
    no slowdown. Enough of them remove the mark."""
    timing: AggregatorTiming | None = None
    """The aggregator's latest and usual timings and any slowdown, for the job's status. None until its usual
    times are known."""


def advance(history: History, window: Window) -> History:
    """Add a new measurement window to `history`, and return it with the verdict on the aggregator's speed."""
    if len(history.healthy) < CONFIRMING_WINDOWS:
        return History(healthy=(*history.healthy, window))
    usual = usual_for(window, history.healthy)
    cause = find_cause(window, usual, is_slow=history.cause is not None)
    if cause is not None:
        history = _with_slow_window(history, window, usual, cause)
    elif history.cause is not None and history.calm_windows + 1 < CONFIRMING_WINDOWS:
        return history._replace(calm_windows=history.calm_windows + 1)
    else:
        history = History(healthy=(*history.healthy, window)[-REMEMBERED_WINDOWS:])
    timing = AggregatorTiming(
        iteration_seconds=window.iteration_seconds,
        exchange_seconds=window.exchange_seconds,
        usual_exchange_seconds=usual.exchange_seconds,
        cause=history.cause,
        slow_seconds=history.slow_seconds,
        lost_seconds=history.lost_seconds,
    )
    return history._replace(timing=timing)


def usual_for(window: Window, healthy: Sequence[Window]) -> Usual:
    """Return the timings to expect in `window`: the medians of the past windows without a slowdown.

    The aggregator's times are scaled up if the job has more workers now, because its work grows with them.
    """
    growth = [max(1.0, window.live / past.live, window.required / past.required) for past in healthy]
    scaled = list(zip(healthy, growth, strict=True))
    cpu_times = (past.cpu.scaled(factor) for past, factor in scaled)
    return Usual(
        exchange_seconds=median(past.exchange_seconds * factor for past, factor in scaled),
        cpu=CpuTimes(*map(median, zip(*cpu_times, strict=True))),
        worker_seconds=median(past.worker_seconds for past in healthy),
    )


def delay_matters(delay_seconds: float, iteration_seconds: float) -> bool:
    """Whether a delay added to each iteration is long enough to check if the aggregator is to blame."""
    return delay_seconds >= max(MIN_DELAY_SECONDS, MIN_DELAY_SHARE * iteration_seconds)


def find_cause(window: Window, usual: Usual, *, is_slow: bool = False) -> SlowdownCause | None:
    """Return why the aggregator was slower in `window` than `usual`; None if it was not to blame.

    With `is_slow`, it is already marked as slow, and lower thresholds apply.
    """
    strictness = STAYS_SLOW if is_slow else 1.0
    delay = window.exchange_seconds - usual.exchange_seconds
    if not delay_matters(delay / strictness, window.iteration_seconds):
        return None
    if window.cpu.total - usual.cpu.total < strictness * MIN_EXPLAINED * delay:
        return None
    min_slowdown = MIN_SLOWDOWN**strictness
    added = window.cpu.plus(usual.cpu, -1)
    if added.throttled >= MIN_THROTTLED * delay:  # the limit is its own, whatever happens to the workers
        return "throttling" if window.cpu.throttled >= min_slowdown * usual.cpu.throttled else None
    mostly_waits = added.queued > added.running
    if mostly_waits and window.cpu.running >= AT_LIMIT * window.cpu_limit * window.exchange_seconds:
        return "throttling" if window.cpu.total >= min_slowdown * usual.cpu.total else None
    if usual.worker_seconds and not is_slow:  # a slow aggregator has not recovered when the workers slow down
        min_slowdown *= max(1.0, window.worker_seconds / usual.worker_seconds) ** HOST_EXPONENT
    if window.cpu.total < min_slowdown * usual.cpu.total:
        return None
    return "contention" if mostly_waits else "compute"


def _with_slow_window(history: History, window: Window, usual: Usual, cause: SlowdownCause) -> History:
    windows = history.slow_windows + 1
    seconds = history.slow_seconds + window.seconds
    lost_share = (window.exchange_seconds - usual.exchange_seconds) / window.iteration_seconds
    is_confirmed = windows >= CONFIRMING_WINDOWS and seconds >= CONFIRMING_SECONDS
    return History(
        healthy=history.healthy,
        cause=cause if is_confirmed else None,
        slow_windows=windows,
        slow_seconds=seconds,
        lost_seconds=history.lost_seconds + lost_share * window.seconds,
    )
