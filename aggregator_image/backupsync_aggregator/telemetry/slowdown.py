"""Decides whether the aggregator has become slow, by comparing it with its own past. Pure.

Two independent measurements must agree: iterations take longer beyond the workers' own time, and the
aggregator's threads have run, waited for a CPU or been throttled for long enough to explain that. A slow
worker, shard, disk or link changes only the first.
"""

import math
from collections.abc import Sequence
from statistics import median
from typing import Final, NamedTuple

from backupsync.protocol.control_api import AggregatorTiming, SlowdownCause
from backupsync.runtime.cpu_usage import CpuTimes

MIN_DELAY_SECONDS: Final = 0.02
"""Shorter delays per iteration also occur among healthy processes that share a CPU."""
MIN_DELAY_SHARE: Final = 0.1
"""The fraction of an iteration's time that an added delay must reach."""
MIN_SLOWDOWN: Final = 1.5
"""The factor by which the aggregator's `CpuTimes` must grow. A shared CPU varies by less."""
MIN_EXPLAINED: Final = 0.5
"""The fraction of the added delay that the growth of those times must explain."""
MIN_THROTTLED: Final = 0.25
"""From this fraction of the delay, throttling is the cause: a move to another node would leave it."""
AT_LIMIT: Final = 0.8
"""An aggregator that mostly waits for a CPU is throttled at this fraction of its limit, measured while no
worker computes. The kernel may count throttling only in the pod's cgroup, which the container cannot read.
"""
HOST_EXPONENT: Final = 2
"""If the workers are k times slower too, `MIN_SLOWDOWN` is multiplied by k to this power, because a loaded
machine does not slow all of its processes alike.
"""
STAYS_SLOW: Final = 0.5
"""An aggregator stays slow down to this fraction of the thresholds, so that the mark does not flap."""
CONFIRMING_WINDOWS: Final = 3
"""The windows in a row that are needed to learn the usual times, or confirm a slowdown or recovery."""
CONFIRMING_SECONDS: Final = 30.0
"""The least time for which the aggregator must stay slower than usual before it is reported as slow."""
REMEMBERED_WINDOWS: Final = 720
"""The healthy windows behind the usual times. They cover an hour or more, so a gradual change shows."""


class Window(NamedTuple):
    """The average timings of an iteration over a few seconds, from which the aggregator's speed is judged."""

    seconds: float
    """The total duration of the iterations that were averaged."""
    iteration_seconds: float
    exchange_seconds: float
    """The mean time per iteration beyond the slowest accepted worker's, for transfers and the update."""
    cpu: CpuTimes
    """The seconds per iteration for which the aggregator ran, waited for a CPU, and was throttled."""
    worker_seconds: float
    """How long a typical worker ran or waited for a CPU per example; 0 if unknown."""
    live: int
    required: int
    cpu_limit: float = math.inf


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
    """For a slow aggregator, the latest windows in a row without a slowdown."""
    timing: AggregatorTiming | None = None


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
    """Return the medians of the `healthy` windows, scaled up if the job has more workers now."""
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
    """Return why the aggregator was to blame for `window`, if at all; `is_slow` lowers the thresholds."""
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
