"""The backup advisor: recommends how to split machines into N workers and b backups.

Waiting for one more gradient makes an iteration slower and its update better. The number of updates needed
grows as 1 + n/N, where n is the gradient noise scale. So the best N minimizes T(N) · (1 + n/N), where T(N) is
the mean time to the N-th gradient. This is Pollux's goodput, with an order statistic in place of all-reduce.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

import numpy as np
from msgspec import Struct, structs
from numpy.typing import NDArray

from backupsync.analysis.gradient_noise import adascale_gain, rate_factor
from backupsync.analysis.shard_advisor import ShardAdvice
from backupsync.analysis.waiting.balancing_advice import Estimate
from backupsync.report.advisor_inputs import StepStats
from backupsync.spec import TrainingSpec

MIN_SPEEDUP: Final = 1.05
"""The smallest predicted speedup for which a change of settings is recommended."""
_EQUAL_SPEED_RATIO: Final = 0.99
"""Splits count as equally fast if they reach this fraction of the highest predicted speed."""
_SIMULATED_ITERATIONS: Final = 2000
"""The iterations that are simulated for a mean, as far as `_MAX_SIMULATED_STEPS` allows."""
_MAX_SIMULATED_STEPS: Final = 200_000
_MIN_SIMULATED_ITERATIONS: Final = 50
"""The fewest iterations over which a simulated mean is taken, even with thousands of machines."""
_SIMULATED_SPLITS: Final = 24
"""For how many values of N the delay of late starts is simulated. The others are interpolated."""
_MIN_SECONDS: Final = 1e-9
"""The lower bound of a predicted iteration time, which keeps the predicted speeds finite."""

LOCAL_COST: Final = 1.9
"""How many times as many steps 16 local steps need for the same loss. Measured on a small language model."""
_LOCAL_COST_DOUBLINGS: Final = 4
"""The doublings from 1 to 16 local steps, over which `LOCAL_COST` is spread evenly."""
_LOCAL_STEPS: Final = (1, 8, 16, 32, 64)
"""The numbers of local steps per synchronization that may be recommended, besides the job's own."""

_Floats = NDArray[np.float64]


class Split(Struct, frozen=True, kw_only=True, rename="camel"):
    """The predicted performance of one split of the machines into N workers and b backup workers."""

    workers: int
    backup_workers: int
    iteration_seconds: float
    progress: float
    """Training progress per second, in updates that average the gradients of all machines."""
    speed: float
    """Training speed to a given quality, relative to b = 0."""
    learning_rate: float | None
    """The manifest's learning rate, scaled to this N; None if the program defines the optimizer."""

    @property
    def split(self) -> str:
        """The numbers of workers and backup workers as text for messages, such as "N = 6, b = 2"."""
        return f"N = {self.workers}, b = {self.backup_workers}"


class LocalStepsAdvice(Struct, frozen=True, kw_only=True, rename="camel"):
    """The recommended number of optimizer steps that each worker takes alone between synchronizations."""

    step_seconds: float
    exchange_seconds: float
    """The time per synchronization for exchanging and updating the parameters."""
    local_steps: int
    speed: float
    """Training speed to a given quality, relative to the job's current number of local steps."""


class BalancingAdvice(Struct, frozen=True, kw_only=True, rename="camel"):
    """The predicted performance if slower workers get smaller batches, and every gradient is used."""

    min_batch_size: int
    gain: float
    """The fraction of the run's time per example that would be saved."""
    batches: float
    """The size of an update, in full mini-batches."""
    iteration_seconds: float
    speed: float
    """Training speed to a given quality, relative to equal batches with b = 0."""


class Advice(Struct, frozen=True, kw_only=True, rename="camel"):
    """The predicted performance of each way to split the machines into N workers and b backup workers."""

    machines: int
    noise_scale: float
    """The gradient noise scale in mini-batches, measured or assumed."""
    divisions: tuple[Split, ...]
    """From b = 0 up to half of the machines, plus the split that was run."""
    fewest: int = 1
    """The lowest number of workers (N), not counting backup workers, that may be recommended."""
    exchanging: LocalStepsAdvice | None = None
    sharding: ShardAdvice | None = None
    """If it is present, all other predictions assume the recommended number of shards."""
    compression: str | None = None
    """The recommended `wire.compression`; None if it should not change. The predictions do not assume it."""
    balancing: BalancingAdvice | None = None
    """None if the run would not gain from `training.minBatchSize`. The predictions do not assume it."""

    @property
    def best(self) -> Split:
        """Of the splits within 1% of the fastest whose N is at least `fewest`, that with fewest backups."""
        min_speed = _EQUAL_SPEED_RATIO * max(
            split.speed for split in self.divisions if split.workers >= self.fewest
        )
        return next(split for split in self.divisions if split.speed >= min_speed)

    def with_fewest(self, fewest: int) -> "Advice":
        """Return a copy of this advice that recommends no split with fewer than `fewest` workers (N)."""
        return structs.replace(self, fewest=min(self.machines, max(self.fewest, fewest)))

    def against(self, other: Split) -> str:
        """Return a sentence that compares the speed of the best choice of N and b with that of `other`."""
        best = self.best
        extra_iterations = adascale_gain(other.workers, best.workers, self.noise_scale)
        return (
            f"{best.split} trains {best.speed / other.speed:.2f} times as fast as {other.split} (N is the "
            f"number of workers, b of backup workers): an iteration takes {best.iteration_seconds:.3g} s "
            f"instead of {other.iteration_seconds:.3g} s, and {extra_iterations:.2f} times as many "
            "iterations are needed"
        )

    def of(self, workers: int) -> Split | None:
        """Return the prediction for N = `workers`, or None if that N was not compared."""
        return next((split for split in self.divisions if split.workers == workers), None)


def advise(
    stats: StepStats, machines: int, noise_scale: float, training: TrainingSpec, tuned_for: int
) -> Advice:
    """Predict the training speed for the splits of `machines` into N workers and b backup workers.

    `tuned_for` is the N for which the learning rate in `training` was tuned.
    """
    fewest = (machines + 1) // 2
    candidates = list(range(machines, fewest - 1, -1))
    if machines == len(stats.times) and len(stats.arrivals) < fewest:
        candidates.append(len(stats.arrivals))
    seconds = _iteration_seconds(stats, machines)
    optimizer = training.optimizer

    def progress(gradients: int) -> float:
        return adascale_gain(gradients, machines, noise_scale) / seconds[gradients - 1]

    def learning_rate(required: int) -> float | None:
        if optimizer is None:
            return None
        return optimizer.lr * rate_factor(required, tuned_for, noise_scale, optimizer.name)

    def split(required: int) -> Split:
        taken = max(range(required, machines + 1), key=progress) if stats.adaptive_wait else required
        return Split(
            workers=required,
            backup_workers=machines - required,
            iteration_seconds=seconds[taken - 1],
            progress=progress(taken),
            speed=adascale_gain(taken, machines, noise_scale) * seconds[-1] / seconds[taken - 1],
            learning_rate=learning_rate(required),
        )

    return Advice(
        machines=machines, noise_scale=noise_scale, divisions=tuple(map(split, candidates)), fewest=fewest
    )


def advise_balancing(
    stats: StepStats, advice: Advice, estimate: Estimate, min_batch_size: int
) -> BalancingAdvice:
    """Predict the speed with the smaller batches of `estimate`, on the same scale as those in `advice`."""
    shares = dict.fromkeys(stats.times, 1.0) | estimate.shares

    def balanced(rank: int, seconds: float) -> float:
        """Return the time of a step with a smaller batch, which does not shorten the transfers."""
        return seconds - min(seconds, estimate.step_seconds.get(rank, 0.0)) * (1 - shares[rank])

    def slowest(times: Mapping[int, Sequence[float]]) -> float:
        waits, _ = _simulate(structs.replace(stats, times=times), advice.machines)
        return float(waits[-1])

    step = slowest({rank: [balanced(rank, time) for time in times] for rank, times in stats.times.items()})
    equal_seconds = advice.divisions[0].iteration_seconds
    seconds = step + max(0.0, equal_seconds - slowest(stats.times))
    batches = fmean(shares.values()) * advice.machines
    return BalancingAdvice(
        min_batch_size=min_batch_size,
        gain=estimate.gain,
        batches=batches,
        iteration_seconds=seconds,
        speed=adascale_gain(batches, advice.machines, advice.noise_scale) * equal_seconds / seconds,
    )


def advise_local_steps(stats: StepStats, machines: int, steps: int) -> LocalStepsAdvice | None:
    """Recommend a number of local steps, from a job that ran with `steps`; None without worker timings."""
    if not stats.working_seconds:
        return None
    step = stats.working_seconds / steps
    exchange = exchange_seconds(stats, machines)

    def seconds(count: int) -> float:
        return (step + exchange / count) * (1 + (LOCAL_COST - 1) * math.log2(count) / _LOCAL_COST_DOUBLINGS)

    max_seconds = MIN_SPEEDUP * min(map(seconds, _LOCAL_STEPS))
    best = next(count for count in (steps, *_LOCAL_STEPS) if seconds(count) <= max_seconds)
    return LocalStepsAdvice(
        step_seconds=step, exchange_seconds=exchange, local_steps=best, speed=seconds(steps) / seconds(best)
    )


def with_exchange(computing: StepStats, seconds: float, machines: int) -> StepStats:
    """Add the `seconds` that an exchange takes with `machines` workers to statistics that exclude it."""
    exchange = seconds * len(computing.times) / machines
    return structs.replace(computing, iteration_seconds=computing.working_seconds + exchange)


def exchange_seconds(stats: StepStats, machines: int) -> float:
    """Predict the time of an exchange, or 0. It grows with `machines`, which share the aggregator's link."""
    if not stats.working_seconds:
        return 0.0
    return max(0.0, stats.iteration_seconds - stats.working_seconds) * machines / len(stats.times)


def _iteration_seconds(stats: StepStats, machines: int) -> list[float]:
    last = len(stats.arrivals) - 1
    # The overhead beyond the slowest gradient: the update and the communication.
    overhead = max(0.0, stats.iteration_seconds - stats.arrivals[last])
    overhead = max(
        0.0, overhead + exchange_seconds(stats, machines) - exchange_seconds(stats, len(stats.times))
    )
    waits, delays = _simulate(stats, len(stats.times))
    if machines == len(stats.times):
        # Prefer measurements: unlike independent draws, they include correlated slowness.
        beyond = stats.arrivals[last] + waits[last + 1 :] - waits[last]
        times = np.concatenate([stats.arrivals, beyond]) + delays - delays[last]
        times = np.maximum(times, stats.arrivals[0])
    else:
        times = np.add(*_simulate(stats, machines)) * stats.arrivals[last] / (waits[last] + delays[last])
    return [max(_MIN_SECONDS, float(wait) + overhead) for wait in times]


def _simulate(stats: StepStats, machines: int) -> tuple[_Floats, _Floats]:
    """Return for each N the mean time to the N-th gradient, and the extra delay from late starts."""
    random = np.random.default_rng(0)
    iterations = min(_SIMULATED_ITERATIONS, max(_MIN_SIMULATED_ITERATIONS, _MAX_SIMULATED_STEPS // machines))
    step_times = [np.array(row) for _, row in sorted(stats.times.items())]
    steps = np.empty((iterations, machines))
    for machine in range(machines):  # extra machines are assumed to resemble the measured ones
        steps[:, machine] = random.choice(step_times[machine % len(step_times)], size=iterations)
    waits = np.sort(steps, axis=1).mean(axis=0)
    # Simulate some values of N at once, spaced more densely where there are few backups.
    positions = np.unique(machines - np.geomspace(1, machines, _SIMULATED_SPLITS).round().astype(int))
    behind = np.zeros((len(positions), machines))
    simulated = np.zeros(len(positions))
    for step_seconds, finishes in zip(steps, random.random(steps.shape) < stats.finishing, strict=True):
        arrivals = behind + step_seconds
        ends = np.take_along_axis(np.sort(arrivals, axis=1), positions[:, None], axis=1)
        behind = np.maximum(0.0, np.where((behind < ends) & finishes, arrivals, behind) - ends)
        simulated += ends[:, 0]
    return waits, np.interp(np.arange(machines), positions, simulated / iterations - waits[positions])
