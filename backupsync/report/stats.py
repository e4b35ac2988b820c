"""Statistics in bounded memory: quantiles, histograms and downsampled curves."""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, groupby
from operator import attrgetter
from typing import Final

from msgspec import Struct, structs

from backupsync.report.model import Quantiles

MAX_EXACT_VALUES: Final = 2048
"""The most durations that a histogram stores one by one. With more, it only counts them in buckets."""
_BUCKET_WIDTH: Final = math.log(1.01)
"""Each bucket's upper bound is 1 % above its lower one."""
_MIN_SECONDS: Final = 1e-9
"""A histogram counts all durations below this many seconds in its lowest bucket."""
MAX_CURVE_POINTS: Final = 8192


def quantile(ascending: Sequence[float], q: float) -> float:
    """Return quantile `q` of a non-empty ascending sequence, with linear interpolation."""
    position = q * (len(ascending) - 1)
    low = int(position)
    high = min(low + 1, len(ascending) - 1)
    return ascending[low] + (ascending[high] - ascending[low]) * (position - low)


def mean(values: Sequence[float]) -> float | None:
    """Return the mean, or None without values."""
    return sum(values) / len(values) if values else None


class Histogram(Struct, omit_defaults=True):
    """Durations in buckets 1 % wide; exact while there are at most `MAX_EXACT_VALUES` values."""

    count: int = 0
    """The number of durations that are counted in buckets, without those still stored one by one."""
    total: float = 0.0
    least: float = 0.0
    most: float = 0.0
    buckets: dict[int, int] = {}
    """The count of each bucket, whose index is ln(duration) / ln(1.01), rounded down."""
    values: list[float] = []
    """Recent durations that are still stored one by one, and not yet counted in buckets."""

    def extend(self, values: Sequence[float]) -> None:
        """Add several durations to the histogram."""
        self.values += values
        if len(self.values) > MAX_EXACT_VALUES:
            self.fold()

    def fold(self) -> None:
        """Move the values that are still stored exactly into the histogram's buckets."""
        if not self.values:
            return
        ascending = sorted(self.values)
        self.least = min(ascending[0], self.least) if self.count else ascending[0]
        self.most = max(ascending[-1], self.most) if self.count else ascending[-1]
        self.count += len(ascending)
        self.total += sum(ascending)
        self.values = []
        begin = 0
        while begin < len(ascending):
            bucket = math.floor(math.log(max(ascending[begin], _MIN_SECONDS)) / _BUCKET_WIDTH)
            end = bisect_left(ascending, math.exp((bucket + 1) * _BUCKET_WIDTH), begin + 1)
            self.buckets[bucket] = self.buckets.get(bucket, 0) + end - begin
            begin = end

    @property
    def size(self) -> int:
        """The total number of durations in the histogram."""
        return self.count + len(self.values)

    def mean(self) -> float | None:
        """Return the mean, or None without values."""
        if not self.count:
            return mean(sorted(self.values))
        return (self.total + sum(self.values)) / self.size

    def quantiles(self, shares: Sequence[float]) -> list[float]:
        """Return the quantiles at the ascending fractions `shares`, or an empty list without values."""
        if not self.count:
            ascending = sorted(self.values)
            return [quantile(ascending, share) for share in shares] if ascending else []
        self.fold()
        return list(self._in_buckets(shares))

    def summary(self) -> Quantiles | None:
        """Return p50, p90, p99 and the mean, or None without values."""
        average = self.mean()
        if average is None:
            return None
        p50, p90, p99 = self.quantiles((0.5, 0.9, 0.99))
        return Quantiles(p50, p90, p99, average)

    def _in_buckets(self, shares: Sequence[float]) -> Iterator[float]:
        buckets = sorted(self.buckets)
        cumulative = list(accumulate(self.buckets[bucket] for bucket in buckets))
        index = 0
        for share in shares:
            position = share * (self.count - 1) + 0.5
            while cumulative[index] < position:
                index += 1
            in_bucket = self.buckets[buckets[index]]
            fraction = (position - (cumulative[index] - in_bucket)) / in_bucket
            value = math.exp((buckets[index] + fraction) * _BUCKET_WIDTH)
            yield min(max(value, self.least), self.most)


class Point(Struct, array_like=True):
    """One or more consecutive updates or evaluations, with the time and counters of the last."""

    count: int
    at: float
    iteration: int
    examples: int
    needed: int
    """The gradients that the last update waited for, which is usually N; 0 for an evaluation."""
    values: dict[str, tuple[float, int]]
    """By metric name, the sum and the count of the values that this point of a metrics curve stands for."""

    def means(self) -> dict[str, float]:
        """Return the mean of each metric over the updates or evaluations that this point stands for."""
        return {name: total / count for name, (total, count) in self.values.items()}


Join = Callable[[list[Point]], Point]


class Curve(Struct):
    """The metrics of a run over time, as a bounded number of points in iteration order."""

    points: list[Point] = []

    def add(self, point: Point, join: Join) -> None:
        """Append a point; `join` merges neighbours when there are too many."""
        self.points.append(point)
        if len(self.points) > MAX_CURVE_POINTS:
            self.points = downsample(self.points, MAX_CURVE_POINTS // 2, join)

    @property
    def updates_per_point(self) -> int:
        """How many training updates the curve's next point should stand for, to match its earlier points."""
        return self.points[0].count if self.points else 1

    def at(self, iteration: int) -> Point | None:
        """Return the first point at or after `iteration` updates, if any; always None for iteration 0."""
        index = bisect_left(self.points, iteration, key=attrgetter("iteration"))
        return self.points[index] if iteration > 0 and index < len(self.points) else None


def downsample(points: list[Point], most: int, join: Join) -> list[Point]:
    """Reduce a metrics curve to at most `most` points, each covering about the same number of updates."""
    total_updates = sum(point.count for point in points)
    parts = min(most, total_updates)
    earlier_updates = 0
    placed: list[tuple[int, Point]] = []
    for point in points:
        placed.append((earlier_updates * parts // total_updates, point))
        earlier_updates += point.count
    return [join([point for _, point in group]) for _, group in groupby(placed, key=lambda pair: pair[0])]


def averaged(points: list[Point]) -> Point:
    """Merge consecutive points of a metrics curve into one, with the mean of each metric."""
    if len(points) == 1:
        return points[0]
    values: dict[str, tuple[float, int]] = {}
    for point in points:
        for name, (total, count) in point.values.items():
            earlier_total, earlier_count = values.get(name, (0.0, 0))
            values[name] = (earlier_total + total, earlier_count + count)
    return structs.replace(newest(points), values=values)


def newest(points: list[Point]) -> Point:
    """Merge consecutive points of a metrics curve into one, with the metrics of the last."""
    return structs.replace(points[-1], count=sum(point.count for point in points))
