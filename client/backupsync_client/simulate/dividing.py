"""How to divide machines into N and b, by what a run has shown: step times and the noise of gradients.

Waiting for one more gradient makes an iteration longer and its update better. Training to a given quality
takes a number of updates that grows as 1 + n/N, where n is the gradient noise scale; so the best N is the one
with the least T(N) · (1 + n/N), T(N) being the mean time to the N-th of all gradients (Pollux's goodput, with
an order statistic in place of the time of an all-reduce).
"""

import math
from collections.abc import Mapping, Sequence
from typing import Final

import numpy as np
from msgspec import Struct

from backupsync.spec import TrainingSpec
from backupsync_client.simulate.backups import gain

_DRAWS: Final = 4000
"""Iterations that are drawn."""
_EQUAL: Final = 0.99
"""Share of the highest speed from which on divisions count as equally fast."""
_ADAPTIVE: Final = ("Adam", "RMSprop", "Adagrad", "Adadelta", "NAdam", "RAdam", "Adafactor")
"""Optimizers that divide by the size of gradients: their rate goes by the square root of N."""


class Division(Struct, frozen=True, kw_only=True, rename="camel"):
    """Machines divided one way."""

    workers: int
    """N."""
    backup_workers: int
    """b."""
    iteration_seconds: float
    """Expected mean."""
    speed: float
    """Of training to a given quality, over that of b = 0."""
    learning_rate: float
    """What the manifest's comes to with so many gradients."""


class Advice(Struct, frozen=True, kw_only=True, rename="camel"):
    """Every division that is worth a thought."""

    machines: int
    noise_scale: float
    """In mini-batches, as measured or assumed."""
    divisions: tuple[Division, ...]
    """From b = 0 up to half of the machines."""

    @property
    def best(self) -> Division:
        """The one with the fewest backups of those that are as fast as any."""
        enough = _EQUAL * max(division.speed for division in self.divisions)
        return next(division for division in self.divisions if division.speed >= enough)

    def of(self, workers: int) -> Division | None:
        """Return the division with this N."""
        return next((each for each in self.divisions if each.workers == workers), None)


class Shown(Struct, frozen=True, kw_only=True):
    """What a run has shown."""

    times: Mapping[int, Sequence[float]]
    """Seconds that each rank took from the parameters to its gradient, where nobody cut it short."""
    iteration_seconds: float
    """Mean."""
    arrivals: Sequence[float]
    """Mean time to the first gradient of an iteration, the second, ... up to N."""


def advise(shown: Shown, machines: int, noise_scale: float, training: TrainingSpec, tuned_for: int) -> Advice:
    """Compare every division of so many machines; the learning rate was tuned for an N of `tuned_for`."""
    seconds, optimizer = _seconds(shown, machines), training.optimizer
    return Advice(
        machines=machines,
        noise_scale=noise_scale,
        divisions=tuple(
            Division(
                workers=required,
                backup_workers=machines - required,
                iteration_seconds=seconds[required - 1],
                speed=gain(seconds[-1] / seconds[required - 1], required, machines, noise_scale),
                learning_rate=optimizer.lr * _gain(required, tuned_for, noise_scale, optimizer.name),
            )
            for required in range(machines, (machines + 1) // 2 - 1, -1)
        ),
    )


def _gain(required: int, tuned_for: int, noise_scale: float, optimizer: str) -> float:
    """By what the rate grows with the number of gradients: AdaScale's gain; Adam's kin takes the root."""
    if optimizer.startswith(_ADAPTIVE):
        return math.sqrt(required / tuned_for)
    return required * (tuned_for + noise_scale) / (tuned_for * (required + noise_scale))


def _seconds(shown: Shown, machines: int) -> list[float]:
    """Return the mean time of an iteration that waits for one gradient of so many machines, for two, ..."""
    last = len(shown.arrivals) - 1
    # What an iteration takes beside its slowest gradient: the update, and the way there and back.
    beside = max(0.0, shown.iteration_seconds - shown.arrivals[last])
    drawn = _waits(shown, len(shown.times))
    if machines == len(shown.times):
        # What was measured has in it what slows several workers at once, which no draw does.
        known = list(shown.arrivals)
        drawn = [*known, *(known[last] + wait - drawn[last] for wait in drawn[last + 1 :])]
    else:
        ratio = shown.arrivals[last] / drawn[last] if drawn[last] else 1.0
        drawn = [ratio * wait for wait in _waits(shown, machines)]
    return [wait + beside for wait in drawn]


def _waits(shown: Shown, machines: int) -> list[float]:
    """Return the mean time to the first of the gradients of so many machines, the second, ..."""
    draw = np.random.default_rng(0)
    ranks = [np.array(row) for _, row in sorted(shown.times.items())]
    drawn = np.empty((_DRAWS, machines))
    for place in range(machines):  # more machines than have run are like those that have
        row = ranks[place % len(ranks)]
        drawn[:, place] = row[draw.integers(len(row), size=_DRAWS)]
    drawn.sort(axis=1)
    waits: list[float] = drawn.mean(axis=0).tolist()
    return waits
