"""`simulate --sweep-backups`: iteration time as a function of b, as in section 4 of the paper.

With P = N + b machines, more backups give shorter iterations but smaller batches. The number of iterations
needed grows as 1 + n / N, where n is the gradient noise scale in mini-batches. With a small n backups are
cheap; with a large n the number of gradients matters most.
"""

import numpy as np
from msgspec import Struct

from backupsync.analysis.gradient_noise import adascale_gain
from backupsync_client.simulate.comparison import Setting
from backupsync_client.simulate.job_model import (
    JobRow,
    JobShape,
    JobSimulator,
    ProgressCallback,
    ignore_progress,
)


class SweepPoint(Struct, frozen=True, kw_only=True, rename="camel"):
    """The simulated speed of one way to split the machines into N workers and b backup workers."""

    workers: int
    backup_workers: int
    iteration_seconds: float
    iterations_gain: float
    """The iterations per second relative to no backups, which is the speedup if gradients have no noise."""
    equal_gain: float
    """The speedup to a given quality, if the noise scale in mini-batches is the number of machines."""
    fourfold_gain: float
    """The same if it is four times that."""
    gradients_gain: float
    """The accepted gradients per second likewise, which is the speedup if gradients are very noisy."""


class Sweep(Struct, frozen=True, kw_only=True, rename="camel"):
    """The simulated speed for each number of backup workers, with one scenario, profile or trace."""

    source: str
    machines: int
    choices: tuple[SweepPoint, ...]

    def best(self, gain: str) -> int:
        """Return the smallest number of backup workers that maximises the `SweepPoint` field named `gain`."""
        return max(self.choices, key=lambda choice: getattr(choice, gain)).backup_workers


def sweep_backups(
    setting: Setting, shape: JobShape, most: int, progress: ProgressCallback = ignore_progress
) -> Sweep:
    """Simulate a scenario's jobs with 0 to `most` of their machines as backups, and no replacements."""
    machines = shape.workers
    results: list[SweepPoint] = []
    for b, seconds in enumerate(_seconds(setting, shape, min(most, machines - 1), progress)):
        required = machines - b
        faster = (results[0].iteration_seconds if results else seconds) / seconds
        results.append(
            SweepPoint(
                workers=required,
                backup_workers=b,
                iteration_seconds=seconds,
                iterations_gain=faster,
                equal_gain=gain(faster, required, machines, machines),
                fourfold_gain=gain(faster, required, machines, 4 * machines),
                gradients_gain=faster * required / machines,
            )
        )
    return Sweep(source=setting.name, machines=machines, choices=tuple(results))


def gain(faster: float, required: int, machines: int, noise_scale: float) -> float:
    """Return the speedup to a given quality if iterations are `faster` with only `required` gradients."""
    return faster * adascale_gain(required, machines, noise_scale)


def _seconds(setting: Setting, shape: JobShape, most: int, progress: ProgressCallback) -> list[float]:
    """Return the mean seconds per iteration with 0 to `most` backups, all on the same step times."""
    step_times = setting.step_times(shape.workers)
    rows = [JobRow(job, b, shape.workers - b) for b in range(most + 1) for job in range(len(step_times))]
    simulator = JobSimulator(shape, step_times, rows)
    for _ in simulator.iterations(progress):
        pass
    return [float(seconds.mean()) / shape.iterations for seconds in np.split(simulator.now, most + 1)]
