"""Measures each shard against the others, and decides which shards are slow. Pure: callers pass the time.

A shard delays an iteration in two places: it receives its part of a gradient later than the other shards,
and it finishes its optimizer step later. Both lags are measured against the median shard, so a slow worker
or a slow network, which delay all shards alike, make no shard slow.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median, median_low
from typing import Final

from backupsync.protocol.status_fields import ShardMetrics
from backupsync.report.stats import quantile

_WINDOW_ITERATIONS: Final = 10
_WINDOW_SECONDS: Final = 3.0
"""The least duration of a window, which must also have `_WINDOW_ITERATIONS` iterations."""
_CONFIRMING_WINDOWS: Final = 3
"""The windows in a row for which a shard must lag to be marked as slow, or keep up to lose the mark."""
_JUDGED_QUANTILE: Final = 0.3
"""The quantile of a shard's lags that is judged. It is below the median because some shard has to be last for
each gradient, and with two shards and few workers that is often the same one.
"""
_MIN_SHARE: Final = 0.2
"""The fraction of the iteration time by which a slow shard lags, and at least `_MIN_SECONDS`."""
_STAYS_SLOW: Final = 0.5
"""A shard stays slow down to this fraction of the threshold, so that the mark does not flap."""
_LAGGING_SHARE: Final = 0.03
"""The lag at which a move is tried, as a fraction of the iteration time. It is low because a lag shows only
part of a slow link's cost: late parameters delay the next gradients on all shards alike.
"""
_MIN_SECONDS: Final = 0.02
"""Shorter delays also occur among healthy processes that share a CPU."""
_LARGER_PART_RATIO: Final = 1.25
"""A shard that receives this many times the median shard's bytes is expected to lag."""
_SLOWER_PER_BYTE: Final = 2.0
"""Such a shard is slow only if its step takes this many times longer per byte than the others'."""
_RECENT_STEPS: Final = 64
"""How many of a shard's recent optimizer steps its median step time is computed from."""


@dataclass
class _Shard:
    """The timings of one shard. The lags and `received` cover only the current window."""

    steps: deque[float] = field(default_factory=lambda: deque(maxlen=_RECENT_STEPS))
    arrival_lags: list[float] = field(default_factory=list)
    step_lags: list[float] = field(default_factory=list)
    received: int = 0
    delay_seconds: float | None = None
    slow: bool = False
    disagreeing: int = 0
    """The windows in a row that contradict `slow`."""
    lagging: int = 0
    """The windows in a row in which the shard lagged, even if too little to count as slow."""

    @property
    def step_seconds(self) -> float | None:
        return median(self.steps) if self.steps else None

    def delay(self, share: float) -> float:
        measured = [lags for lags in (self.arrival_lags, self.step_lags) if lags]
        return max(0.0, sum(quantile(sorted(lags), share) for lags in measured))

    def close_window(self, iteration_seconds: float, *, expected_behind: bool) -> None:
        limit = max(_MIN_SECONDS, _MIN_SHARE * iteration_seconds)
        if self.arrival_lags or self.step_lags:
            self.delay_seconds = self.delay(share=0.5)
            delay = 0.0 if expected_behind else self.delay(_JUDGED_QUANTILE)
            is_lagging = delay >= max(_MIN_SECONDS, _LAGGING_SHARE * iteration_seconds)
            self.lagging = self.lagging + 1 if is_lagging else 0
            is_behind = delay >= (_STAYS_SLOW * limit if self.slow else limit)
            self.disagreeing = self.disagreeing + 1 if is_behind != self.slow else 0
            if self.disagreeing >= _CONFIRMING_WINDOWS:
                self.slow = is_behind
                self.disagreeing = 0
        self.arrival_lags = []
        self.step_lags = []
        self.received = 0


class ShardTimings:
    """Collects the shards' timings and traffic, and finds the shards that delay the iterations."""

    def __init__(self) -> None:
        self.received_bytes: Counter[int] = Counter()
        """The bytes from workers by shard index. The count continues when a shard is replaced."""
        self.sent_bytes: Counter[int] = Counter()
        self.windows = 0
        self.iteration_seconds = 0.0
        """The median duration of an iteration in the last completed measurement window."""
        self._shards: defaultdict[int, _Shard] = defaultdict(_Shard)
        self._step_reports: dict[int, dict[int, float]] = {}
        """By iteration of the current window, when each shard reported its optimizer step."""
        self._ends: list[float] = []

    def gradient_arrived(self, times: Mapping[int, float]) -> None:
        """Record the `times`, by shard index, at which each reported having its whole part of a gradient."""
        for index, lag in _lags(times).items():
            self._shards[index].arrival_lags.append(lag)

    def stepped(self, iteration: int, index: int, seconds: float, at: float) -> None:
        """Record that shard `index` took `seconds` for an update, whose report arrived `at`."""
        self._shards[index].steps.append(seconds)
        self._step_reports.setdefault(iteration, {})[index] = at

    def traffic(self, index: int, received: int, sent: int) -> None:
        """Record the bytes that a shard has received and sent since its previous report."""
        self.received_bytes[index] += received
        self.sent_bytes[index] += sent
        self._shards[index].received += received

    def iteration_ended(self, at: float) -> None:
        """Record the end of an iteration. The shards may report its step before or after this call."""
        self._ends.append(at)
        if len(self._ends) > _WINDOW_ITERATIONS and at - self._ends[0] >= _WINDOW_SECONDS:
            self._close_window()
            self._ends = [at]

    def forget(self, index: int) -> None:
        """Drop a shard's timings, because parameters have moved to or from it. Its byte totals are kept."""
        self._shards.pop(index, None)
        for reports in self._step_reports.values():
            reports.pop(index, None)

    def furthest_behind(self) -> int | None:
        """Return the shard that persistently lags most, even if too little to be slow; or None."""
        lagging = (index for index, shard in self._shards.items() if shard.lagging >= _CONFIRMING_WINDOWS)
        return max(lagging, key=lambda index: self._shards[index].delay_seconds or 0.0, default=None)

    def metrics_of(self, index: int, parameter_bytes: int) -> ShardMetrics:
        """Return the step time and the delay of shard `index`, and whether it is slow."""
        shard = self._shards.get(index) or _Shard()
        return ShardMetrics(
            index=index,
            parameter_bytes=parameter_bytes,
            step_seconds=shard.step_seconds,
            delay_seconds=shard.delay_seconds,
            slow=shard.slow,
        )

    def _close_window(self) -> None:
        for iteration in sorted(self._step_reports)[:-1]:  # the newest step may still be running
            for index, lag in _lags(self._step_reports.pop(iteration)).items():
                self._shards[index].step_lags.append(lag)
        self.windows += 1
        self.iteration_seconds = median(end - start for start, end in pairwise(self._ends))
        larger = self._behind_because_larger()
        for index, shard in self._shards.items():
            shard.close_window(self.iteration_seconds, expected_behind=index in larger)

    def _behind_because_larger(self) -> set[int]:
        """Return the shards that lag because they are larger, as with whole tensors. A move cannot help."""
        measured = {
            index: (shard.received, median(shard.steps))
            for index, shard in self._shards.items()
            if shard.received and shard.steps
        }
        if not measured:
            return set()
        usual_size = median_low(size for size, _ in measured.values())
        usual_pace = median_low(seconds / size for size, seconds in measured.values() if size <= usual_size)
        return {
            index
            for index, (size, seconds) in measured.items()
            if size >= _LARGER_PART_RATIO * usual_size and seconds / size < _SLOWER_PER_BYTE * usual_pace
        }


def _lags(times: Mapping[int, float]) -> dict[int, float]:
    """Return by how many seconds each shard is later than the median shard; nothing for only one."""
    if len(times) < 2:
        return {}
    usual = median_low(times.values())
    return {index: at - usual for index, at in times.items()}
