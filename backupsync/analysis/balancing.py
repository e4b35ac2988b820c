"""Turns measured step times into batch sizes, so that a slower worker trains on fewer examples.

A worker's step is modelled as a fixed part and a part that is proportional to its examples. The model, and
with it the sizes, changes only when the measurements contradict it by more than their noise.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise, product
from statistics import median_low
from typing import Final, NamedTuple

GUIDE: Final = "docs/advanced/balance-batches.md"
"""The page of the manual to which messages about balancing refer."""
_SHORT_WINDOW: Final = 8
"""The step times that are compared first. They are few, so that sizes follow a clear change quickly."""
LONG_WINDOW: Final = 48
"""The step times that are kept. All are compared if noise hides any difference in the last few."""
_MIN_ITERATIONS: Final = 6
"""The step times that some worker needs before speeds are compared. Fewer say too little about noise."""
_MIN_MEASUREMENTS: Final = 3
"""The step times that any other worker needs. They are fewer, as a slow one may seldom finish a step."""
_MIN_ERROR: Final = 0.04
"""The least relative error of a step time. Workers that differ by less than twice this are equally fast."""
_FEW_CHANGES: Final = 8
"""With n differences between step times, the noise grows by this / n, as a few may be small by chance."""
_DEVIATIONS: Final = 2
"""The base margin of error of a step time, in standard deviations."""
_DEVIATIONS_FOR_MANY: Final = 1.8
"""With n workers, the margin grows by this × √(ln n), as the largest of n normal errors does. Otherwise a
large job would always have a worker that seems slow.
"""
_MIN_SIZE_CHANGE: Final = 2.5
"""How far apart two batch sizes must be to fit a step's fixed part, as their log ratio in widths of the log
time's confidence interval. With closer sizes, noise could make the whole step seem fixed.
"""
_TIME_TOLERANCE: Final = 1.03
"""Sizes within this factor of the best speed are equally good, or they would change with every estimate."""
_MAX_FIXED: Final = 0.8
"""With a larger fixed part of the step, a smaller batch would lose examples and save hardly any time."""
_RETRY_FACTOR: Final = 1.15
"""After a smaller batch has not helped, one is tried again once the step time has changed by this factor."""
_RECHECKS: Final = (500, 5_000, 50_000)
"""After this many unequal iterations, all workers get equal batches and are measured anew. A recovery just as
a batch shrinks looks like the effect of that, and would otherwise never be noticed.
"""
_RECHECK_ITERATIONS: Final = 2 * LONG_WINDOW
"""How long `Worker.unequal_for` keeps counting after a recheck, while the difference is found again. If the
count restarted, a steady difference would be rechecked every 500 iterations.
"""
_SIZES: Final = 16
"""The number of distinct batch sizes. They are few, as each new one can cause a compilation."""
_COMMUNICATION: Final = 0.25
"""The assumed communication time, as a fraction of the fastest step. If it were ignored, many workers would
give up examples to keep up with a single fast one.
"""


class Limits(NamedTuple):
    """The batch sizes that a worker may be given. Every worker starts with the full `batch_size`.

    If `maximum` is above that, examples move from slow to fast workers, and the global batch size stays
    constant, as DDP needs. If not, slow workers only get fewer examples.
    """

    batch_size: int
    minimum: int
    maximum: int
    backups: int = 0
    """How many of the slowest workers are not awaited. A constant global batch size ignores this."""
    multiple_of: int = 1
    """With a constant global batch size, every size is a multiple of this divisor of `batch_size`."""


class Measurement(NamedTuple):
    """A worker's batch size, and its step time at that size, with data loading but no waiting for others."""

    batch_size: int
    seconds: float


class Worker(NamedTuple):
    """A worker's batch size, and what is known about its speed."""

    batch_size: int
    slowdown: float = 1.0
    """The worker's time for a full-size batch, divided by that of the fastest workers."""
    fixed: float = 0.0
    """The fraction of the worker's step time for a full-size batch that does not depend on the batch size."""
    log_seconds: tuple[float, ...] = ()
    """The latest step times, since the batch size or the estimated slowdown was last set."""
    before: Measurement | None = None
    """A measurement at an earlier size, which is kept until `fixed` has been estimated from it."""
    unequal_for: int = 0
    """For how many iterations in a row the workers have differed in speed. All hold the same value."""

    @property
    def adjustable(self) -> bool:
        """Whether the worker's batch may change; False if a smaller one has not made it faster."""
        return self.fixed <= _MAX_FIXED

    def time_fraction(self, size: int, limits: Limits) -> float:
        """Predict the worker's time for `size` examples, as a fraction of its time for a full batch."""
        return self.fixed + (1 - self.fixed) * size / limits.batch_size

    def time(self, size: int, limits: Limits) -> float:
        """Predict the worker's time for `size` examples, where 1 is a full batch on the fastest workers."""
        return self.slowdown * self.time_fraction(size, limits)


class _Estimate(NamedTuple):
    """The median of the logarithms of a worker's step times, with its confidence interval."""

    median: float
    low: float
    high: float

    def over(self, divisor: float) -> "_Estimate":
        """Return this estimate for a time that is `divisor` times shorter, by subtracting log(`divisor`)."""
        return _Estimate(*(value - math.log(divisor) for value in self))


def rebalance(
    previous: Mapping[int, Worker], measured: Mapping[int, Measurement | None], limits: Limits
) -> dict[int, Worker]:
    """Add one iteration's step times, and return each worker's new batch size and speed estimate by rank.

    `previous` is the last result, or empty. `measured` has every current worker, with None if it finished no
    step. A measurement of another size than the worker's current one is ignored, so sizes may take effect
    late. If `limits` keep the global batch size constant, the set of workers must not change.
    """
    unequal_for = _count_unequal(previous)
    unmeasured = Worker(limits.batch_size)
    kept = {} if unequal_for in _RECHECKS else previous
    workers = {
        rank: _add(kept.get(rank, unmeasured), measured[rank])._replace(unequal_for=unequal_for)
        for rank in sorted(measured)
    }
    if previous.keys() - workers.keys():  # the fastest may have left
        return _resize(workers, limits)
    if all(len(worker.log_seconds) < _MIN_ITERATIONS for worker in workers.values()):
        return workers
    error = _error([worker.log_seconds for worker in workers.values()])
    for window in (_SHORT_WINDOW, LONG_WINDOW):
        times = {
            rank: _estimate(worker.log_seconds[-window:], error)
            for rank, worker in workers.items()
            if len(worker.log_seconds) >= _MIN_MEASUREMENTS
        }
        fitted = {rank: _fit(workers[rank], time, limits) for rank, time in times.items()}
        # If the model is right, all workers give the same time for a step of the fastest ones.
        steps = [times[rank].over(worker.time(worker.batch_size, limits)) for rank, worker in fitted.items()]
        if _differ(steps) or any(worker != workers[rank] for rank, worker in fitted.items()):
            log_step = median_low(step.median for step in steps)
            return _resize(workers | _regroup(fitted, times, log_step, limits), limits)
    return workers


def expected_gain(slowdowns: Sequence[float], limits: Limits) -> float:
    """Return the fraction of the time per example that balancing saves over equal batches.

    Step times are taken to be proportional to the batch size, and communication is left out.
    """
    sizes = expected_sizes(slowdowns, limits)
    equal = max(slowdowns) / len(slowdowns)
    balanced = max(slowdown * size for slowdown, size in zip(slowdowns, sizes, strict=True)) / sum(sizes)
    return max(0.0, 1 - balanced / equal)


def expected_sizes(slowdowns: Sequence[float], limits: Limits) -> list[int]:
    """Return the batch sizes of workers whose step times for equal batches are `slowdowns`, in any unit."""
    workers = {rank: Worker(limits.batch_size, slowdown) for rank, slowdown in enumerate(slowdowns)}
    return [worker.batch_size for worker in _resize(workers, limits).values()]


def is_too_noisy(step_seconds: Iterable[Sequence[float]]) -> bool:
    """Whether the workers' times for equal batches vary too much for `rebalance` to find a slow one."""
    log_seconds = [list(map(math.log, times)) for times in step_seconds]
    if all(len(times) < _MIN_MEASUREMENTS for times in log_seconds):
        return False
    error = _error(log_seconds)
    if error / math.sqrt(LONG_WINDOW) <= _MIN_ERROR:
        return False
    return not any(
        _differ([_estimate(times[-window:], error) for times in log_seconds])
        for window in (_SHORT_WINDOW, LONG_WINDOW)
    )


def _count_unequal(previous: Mapping[int, Worker]) -> int:
    count = max((worker.unequal_for for worker in previous.values()), default=0) + 1
    are_equal = all(worker.slowdown == 1 for worker in previous.values())
    is_rechecking = any(0 < count - recheck < _RECHECK_ITERATIONS for recheck in _RECHECKS)
    return 0 if are_equal and not is_rechecking else count


def _add(worker: Worker, measurement: Measurement | None) -> Worker:
    if (
        measurement is None
        or measurement.batch_size != worker.batch_size
        or not 0 < measurement.seconds < math.inf
    ):
        return worker
    return worker._replace(log_seconds=(*worker.log_seconds, math.log(measurement.seconds))[-LONG_WINDOW:])


def _error(log_seconds: Sequence[Sequence[float]]) -> float:
    """Return the margin of error of one log step time, given each worker's recent ones."""
    changes: list[float] = []
    for times in log_seconds:
        changes += [abs(earlier - later) for earlier, later in pairwise(times)]
    # The median change between steps is about one standard deviation, and ignores a few stalls.
    deviation = median_low(changes) * (1 + _FEW_CHANGES / len(changes))
    return deviation * (_DEVIATIONS + _DEVIATIONS_FOR_MANY * math.sqrt(math.log(len(log_seconds))))


def _estimate(log_seconds: Sequence[float], error: float) -> _Estimate:
    """Return the median, with an interval so wide that a few stalls in a row prove nothing."""
    ordered = sorted(log_seconds)
    root = math.sqrt(len(log_seconds))
    middle = median_low(ordered)
    margin = max(_MIN_ERROR, error / root)
    # Of n times, n/2 ± √n are below the true median, within two standard deviations.
    outliers = max(0, int(len(ordered) / 2 - root))
    low = min(ordered[outliers], middle - margin)
    high = max(ordered[-1 - outliers], middle + margin)
    return _Estimate(middle, low, high)


def _differ(estimates: list[_Estimate]) -> bool:
    return max(time.low for time in estimates) > min(time.high for time in estimates)


def _fit(worker: Worker, time: _Estimate, limits: Limits) -> Worker:
    """Estimate a step's fixed part from `time` and the time at an earlier size, if noise allows that."""
    size = worker.batch_size
    before = worker.before
    if not before or not worker.adjustable:
        return worker
    if abs(math.log(size / before.batch_size)) < _MIN_SIZE_CHANGE * (time.high - time.low):
        return worker
    # Neither part can be negative. It seems so if the worker's speed has changed too.
    seconds_per_example = max(0.0, (math.exp(time.median) - before.seconds) / (size - before.batch_size))
    fixed_seconds = max(0.0, before.seconds - seconds_per_example * before.batch_size)
    fixed = fixed_seconds / (fixed_seconds + seconds_per_example * limits.batch_size)
    has_shrunk = size < min(before.batch_size, limits.batch_size)
    if fixed > _MAX_FIXED and has_shrunk:  # only a smaller batch can show that a smaller batch does not help
        return worker._replace(fixed=1.0)
    return worker._replace(fixed=min(fixed, _MAX_FIXED), before=None)


def _remember(worker: Worker, time: _Estimate, limits: Limits) -> Worker:
    """Save the current size and `time` ahead of a resize, so that `_fit` can compare with them."""
    current = Measurement(worker.batch_size, math.exp(time.median))
    before = worker.before
    if before and not worker.adjustable:
        has_new_speed = not 1 / _RETRY_FACTOR < current.seconds / before.seconds < _RETRY_FACTOR
        if has_new_speed and current.batch_size == limits.batch_size:
            return worker._replace(fixed=0.0, before=current)
        return worker
    if not before or before.batch_size == current.batch_size:
        return worker._replace(before=current)
    if time.low < math.log(before.seconds) < time.high:
        # The size has had no effect yet. Keep the older time, so that small changes add up to one for `_fit`.
        return worker
    if len(worker.log_seconds) <= _SHORT_WINDOW:
        # The model was wrong at once. Too high a fixed share makes the size swing, so start again from 0.
        return worker._replace(fixed=0.0, before=current)
    return worker._replace(before=current)


def _regroup(
    workers: dict[int, Worker], times: dict[int, _Estimate], log_step: float, limits: Limits
) -> dict[int, Worker]:
    """Return the workers with new slowdowns, equal for those whose step times cannot be told apart.

    A slowdown of 1 corresponds to the log step time `log_step`. The workers are sorted by speed, and a group
    whose times differ significantly is cut at its widest gap, until no group's times do.
    """
    workers = {rank: _remember(worker, times[rank], limits) for rank, worker in workers.items()}
    whole_batch = {
        rank: times[rank].over(worker.time_fraction(worker.batch_size, limits))
        for rank, worker in workers.items()
    }
    groups = [sorted(whole_batch, key=whole_batch.__getitem__)]
    result = dict[int, Worker]()
    while groups:
        group = groups.pop()
        estimates = [whole_batch[rank] for rank in group]
        if _differ(estimates):
            gaps = [slower.median - faster.median for faster, slower in pairwise(estimates)]
            cut = gaps.index(max(gaps)) + 1
            groups += [group[:cut], group[cut:]]
            continue
        slowdown = math.exp(median_low(time.median for time in estimates) - log_step)
        result |= {rank: workers[rank]._replace(slowdown=slowdown, log_seconds=()) for rank in group}
    return result


def _resize(workers: dict[int, Worker], limits: Limits) -> dict[int, Worker]:
    """Choose the batch sizes, and rescale the slowdowns so that the fastest worker's is 1."""
    fastest = min((worker.slowdown for worker in workers.values()), default=1.0)
    workers = {rank: worker._replace(slowdown=worker.slowdown / fastest) for rank, worker in workers.items()}
    adjustable = {rank: worker for rank, worker in workers.items() if worker.adjustable}
    divide = _move_examples if limits.maximum > limits.batch_size else _remove_examples
    sizes = divide(adjustable, limits) if adjustable else {}
    for rank, worker in workers.items():
        size = sizes.get(rank, limits.batch_size)
        if size != worker.batch_size:
            workers[rank] = worker._replace(batch_size=size, log_seconds=())
        if size == limits.batch_size and worker.slowdown == 1:  # its next slowdown may have another cause
            workers[rank] = workers[rank]._replace(fixed=0.0, before=None)
    return workers


def _move_examples(workers: dict[int, Worker], limits: Limits) -> dict[int, int]:
    """Return batch sizes by rank that move examples from slow to fast workers, keeping the total."""
    whole = limits.batch_size
    multiples = min(whole // _SIZES, limits.maximum - whole) // limits.multiple_of
    unit = max(1, multiples) * limits.multiple_of
    largest = min(limits.maximum, whole * len(workers))

    def times(sizes: range) -> list[tuple[float, int]]:
        """Return (predicted step time, rank) for each worker at each batch size, shortest first."""
        return sorted((workers[rank].time(size, limits), rank) for rank, size in product(workers, sizes))

    def longest(sizes: dict[int, int]) -> float:
        return max(workers[rank].time(size, limits) for rank, size in sizes.items())

    equal = dict.fromkeys(workers, whole)
    best = dict.fromkeys(workers, whole)
    givers = reversed(times(range(whole, limits.minimum + unit - 1, -unit)))
    takers = times(range(whole + unit, largest + 1, unit))
    for (time_before_giving, giver), (time_after_taking, taker) in zip(givers, takers, strict=False):
        if time_after_taking < time_before_giving:
            best[giver] -= unit
            best[taker] += unit
    current = {rank: worker.batch_size for rank, worker in workers.items()}
    # Of the sizes that are about as good as the best, prefer equal ones, and then those that need no change.
    return next(
        sizes
        for sizes in (equal, current, best)
        if sum(sizes.values()) == whole * len(workers) and longest(sizes) <= _TIME_TOLERANCE * longest(best)
    )


def _remove_examples(workers: dict[int, Worker], limits: Limits) -> dict[int, int]:
    """Shrink the slower workers' batches to the step time that gives the most examples per second."""
    unit = max(1, limits.batch_size // _SIZES)

    def largest_size(worker: Worker, time: float) -> int:
        for size in range(limits.batch_size, limits.minimum, -unit):
            if worker.time(size, limits) <= _TIME_TOLERANCE * time:
                return size
        return limits.minimum

    def sizes_within(time: float) -> dict[int, int]:
        return {rank: largest_size(worker, time) for rank, worker in workers.items()}

    def examples_per_step(time: float) -> float:
        sizes = sizes_within(time)
        slowest_first = sorted(
            (workers[rank].time(size, limits) for rank, size in sizes.items()), reverse=True
        )
        awaited = slowest_first[limits.backups :]
        return sum(sizes.values()) / (max([time, *awaited]) + _COMMUNICATION)

    slowdowns = {worker.slowdown for worker in workers.values()}
    rates = {slowdown: examples_per_step(slowdown) for slowdown in slowdowns}
    best_rate = max(rates.values())
    # The slowest group that is nearly as good keeps more examples, and is not replaced after a small change.
    return sizes_within(
        max(slowdown for slowdown, rate in rates.items() if _TIME_TOLERANCE * rate >= best_rate)
    )
