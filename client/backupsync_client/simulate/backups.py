"""How many of the machines to spare: iteration time against b, as the paper chooses it (its section 4).

For P = N + b machines, more backups shorten an iteration and lighten its update. How many iterations training
then needs grows as 1 + n / N, where n is the gradient noise scale in mini-batches of one worker: the batch up
to which a larger one pays. Small n: iterations count, and backups are cheap; large n: gradients count.
"""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from backupsync.noise import worth
from backupsync_client.simulate.pace import StepTimes
from backupsync_client.simulate.run import Setting
from backupsync_client.simulate.world import JobRow, Shape, Tell, World, silent


class Choice(Struct, frozen=True, kw_only=True, rename="camel"):
    """A division of the machines."""

    workers: int
    """N."""
    backup_workers: int
    """b."""
    iteration_seconds: float
    """Mean time of an iteration."""
    iterations_gain: float
    """Iterations per second over those with b = 0: the gain were n = 0."""
    equal_gain: float
    """Speed to a given quality over that with b = 0, where n = P."""
    fourfold_gain: float
    """The same where n = 4 P."""
    gradients_gain: float
    """Accepted gradients per second over those with b = 0: the gain for large n."""


class Choices(Struct, frozen=True, kw_only=True, rename="camel"):
    """Every division that was tried, for one source of step times."""

    source: str
    machines: int
    choices: tuple[Choice, ...]

    def best(self, gain: str) -> int:
        """Return the b with the highest of these gains, the fewest of equals."""
        return max(self.choices, key=lambda choice: getattr(choice, gain)).backup_workers


def choices(setting: Setting, shape: Shape, most: int, tell: Tell = silent) -> Choices:
    """Try b from 0 to `most` of N + b machines, in all jobs of the setting; nobody is replaced."""
    machines = shape.workers
    made: list[Choice] = []
    for b, seconds in enumerate(_seconds(setting, shape, min(most, machines - 1), tell)):
        required = machines - b
        faster = (made[0].iteration_seconds if made else seconds) / seconds
        made.append(
            Choice(
                workers=required,
                backup_workers=b,
                iteration_seconds=seconds,
                iterations_gain=faster,
                equal_gain=gain(faster, required, machines, machines),
                fourfold_gain=gain(faster, required, machines, 4 * machines),
                gradients_gain=faster * required / machines,
            )
        )
    return Choices(source=setting.name, machines=machines, choices=tuple(made))


def gain(faster: float, required: int, machines: int, noise_scale: float) -> float:
    """Speed to a given quality over that with b = 0, were iterations `faster` with N = `required`."""
    return faster * worth(required, machines, noise_scale)


def _seconds(setting: Setting, shape: Shape, most: int, tell: Tell) -> list[float]:
    """Mean time of an iteration with 0 to `most` backups; all are tried at once, on one fate."""
    paces: Sequence[StepTimes] = [
        StepTimes(profile, shape.workers, setting.step_seconds, setting.heals_by_restart)
        for profile in setting.profiles
    ]
    rows = [JobRow(job, b, shape.workers - b) for b in range(most + 1) for job in range(len(paces))]
    world = World(shape, paces, rows)
    for _ in world.run(tell):
        pass
    return [float(seconds.mean()) / shape.iterations for seconds in np.split(world.now, most + 1)]
