"""How to divide machines into N and b, by what a run has shown: step times and the noise of gradients.

Waiting for one more gradient makes an iteration longer and its update better. Training to a given quality
takes a number of updates that grows as 1 + n/N, where n is the gradient noise scale; so the best N is the one
with the least T(N) · (1 + n/N), T(N) being the mean time to the N-th of all gradients (Pollux's goodput, with
an order statistic in place of the time of an all-reduce).
"""

import math
from typing import Final

import numpy as np
from msgspec import Struct, structs
from numpy.typing import NDArray

from backupsync.noise import rate_factor, worth
from backupsync.report.shown import Shown
from backupsync.spec import TrainingSpec

WORTH: Final = 1.05
"""Gain from which another division is worth a change."""
_EQUAL: Final = 0.99
"""Share of the highest speed from which on divisions count as equally fast."""
_ITERATIONS: Final = 2000
"""That are drawn; fewer where they would be more than `_STEPS` steps."""
_STEPS: Final = 200_000
_PLAYED: Final = 24
_INSTANT: Final = 1e-9

LOCAL_COST: Final = 1.9
"""Steps with H = 16 over those with H = 1, to the same loss: as measured on a small language model."""
_LOCAL_STEPS: Final = (1, 8, 16, 32, 64)

_Floats = NDArray[np.float64]


class Division(Struct, frozen=True, kw_only=True, rename="camel"):
    """Machines divided one way."""

    workers: int
    """N."""
    backup_workers: int
    """b."""
    iteration_seconds: float
    """Expected mean."""
    progress: float
    """In a second, counted in updates that wait for all."""
    speed: float
    """Of training to a given quality, over that of b = 0."""
    learning_rate: float
    """What the manifest's comes to with so many gradients."""

    @property
    def split(self) -> str:
        """N and b in words."""
        return f"N = {self.workers}, b = {self.backup_workers}"


class Exchanging(Struct, frozen=True, kw_only=True, rename="camel"):
    """How many steps to make between exchanges."""

    step_seconds: float
    exchange_seconds: float
    """What an iteration takes beside its steps."""
    local_steps: int
    """H."""
    speed: float
    """Of training to a given quality, over that with the job's own H."""


class Advice(Struct, frozen=True, kw_only=True, rename="camel"):
    """Every division that is worth a thought."""

    machines: int
    noise_scale: float
    """In mini-batches, as measured or assumed."""
    divisions: tuple[Division, ...]
    """From b = 0 up to half of the machines, and the one that has run."""
    fewest: int = 1
    """The lowest N that is recommended."""
    exchanging: Exchanging | None = None

    @property
    def best(self) -> Division:
        """The one with the fewest backups of those that are as fast as any."""
        enough = _EQUAL * max(each.speed for each in self.divisions if each.workers >= self.fewest)
        return next(division for division in self.divisions if division.speed >= enough)

    def from_(self, fewest: int) -> "Advice":
        """Return it where N must be at least so much."""
        return structs.replace(self, fewest=min(self.machines, max(self.fewest, fewest)))

    def against(self, other: Division) -> str:
        """Say what the best one gains over another, and by what."""
        best = self.best
        return (
            f"{best.split} trains {best.speed / other.speed:.2f} times as fast as {other.split}: an "
            f"iteration takes {best.iteration_seconds:.3g} s in place of {other.iteration_seconds:.3g} s, "
            f"and {worth(other.workers, best.workers, self.noise_scale):.2f} times as many are needed"
        )

    def of(self, workers: int) -> Division | None:
        """Return the division with this N."""
        return next((each for each in self.divisions if each.workers == workers), None)


def advise(shown: Shown, machines: int, noise_scale: float, training: TrainingSpec, tuned_for: int) -> Advice:
    """Compare every division of so many machines; the learning rate was tuned for an N of `tuned_for`."""
    fewest = (machines + 1) // 2
    tried = list(range(machines, fewest - 1, -1))
    if machines == len(shown.times) and len(shown.arrivals) < fewest:
        tried.append(len(shown.arrivals))
    seconds, optimizer = _seconds(shown, machines), training.optimizer
    return Advice(
        machines=machines,
        noise_scale=noise_scale,
        divisions=tuple(
            Division(
                workers=required,
                backup_workers=machines - required,
                iteration_seconds=seconds[required - 1],
                progress=worth(required, machines, noise_scale) / seconds[required - 1],
                speed=worth(required, machines, noise_scale) * seconds[-1] / seconds[required - 1],
                learning_rate=optimizer.lr * rate_factor(required, tuned_for, noise_scale, optimizer.name),
            )
            for required in tried
        ),
        fewest=fewest,
    )


def exchanging(shown: Shown, machines: int, steps: int, unpacked: float = 1.0) -> Exchanging | None:
    """Return the best H for a job that has run with `steps`; None where no worker has said its times.

    Each doubling of H is taken to cost the same number of further steps. With H = 1 an exchange takes
    `unpacked` times as long, where compression has to go with the local steps.
    """
    if not shown.working_seconds:
        return None
    step = shown.working_seconds / steps
    exchange = _exchange(shown, machines)

    def seconds(count: int) -> float:
        share = exchange * unpacked if count == 1 else exchange / count
        return (step + share) * (1 + (LOCAL_COST - 1) * math.log2(count) / 4)

    enough = WORTH * min(map(seconds, _LOCAL_STEPS))
    best = next(count for count in (steps, *_LOCAL_STEPS) if seconds(count) <= enough)
    return Exchanging(
        step_seconds=step, exchange_seconds=exchange, local_steps=best, speed=seconds(steps) / seconds(best)
    )


def _exchange(shown: Shown, machines: int) -> float:
    """Return the seconds of one: it grows with the machines, whose bytes all pass one link. 0: not known."""
    if not shown.working_seconds:
        return 0.0
    return max(0.0, shown.iteration_seconds - shown.working_seconds) * machines / len(shown.times)


def _seconds(shown: Shown, machines: int) -> list[float]:
    """Return the mean time of an iteration that waits for one gradient of so many machines, for two, ..."""
    last = len(shown.arrivals) - 1
    # What an iteration takes beside its slowest gradient: the update, and the way there and back.
    beside = max(0.0, shown.iteration_seconds - shown.arrivals[last])
    beside += max(0.0, _exchange(shown, machines) - _exchange(shown, len(shown.times)))
    waits, delays = _drawn(shown, len(shown.times))
    if machines == len(shown.times):
        # What was measured has in it what slows several workers at once, which no draw does.
        beyond = shown.arrivals[last] + waits[last + 1 :] - waits[last]
        made = np.concatenate([shown.arrivals, beyond]) + delays - delays[last]
        made = np.maximum(made, shown.arrivals[0])
    else:
        made = np.add(*_drawn(shown, machines)) * shown.arrivals[last] / (waits[last] + delays[last])
    return [max(_INSTANT, float(wait) + beside) for wait in made]


def _drawn(shown: Shown, machines: int) -> tuple[_Floats, _Floats]:
    """Return for each N the mean time to the N-th gradient if all begin at once, and what is added to it.

    A late worker that computes to the end begins its next mini-batch late.
    """
    draw, iterations = np.random.default_rng(0), min(_ITERATIONS, max(50, _STEPS // machines))
    ranks = [np.array(row) for _, row in sorted(shown.times.items())]
    steps = np.empty((iterations, machines))
    for place in range(machines):  # more machines than have run are like those that have
        steps[:, place] = draw.choice(ranks[place % len(ranks)], size=iterations)
    waits = np.sort(steps, axis=1).mean(axis=0)
    # Rounds are played for some N, side by side: close together where backups are few.
    places = np.unique(machines - np.geomspace(1, machines, _PLAYED).round().astype(int))
    behind, played = np.zeros((len(places), machines)), np.zeros(len(places))
    for step, finishes in zip(steps, draw.random(steps.shape) < shown.finishing, strict=True):
        arrivals = behind + step
        closed = np.take_along_axis(np.sort(arrivals, axis=1), places[:, None], axis=1)
        behind = np.maximum(0.0, np.where((behind < closed) & finishes, arrivals, behind) - closed)
        played += closed[:, 0]
    return waits, np.interp(np.arange(machines), places, played / iterations - waits[places])
