"""Slowdowns of a machine that end by themselves.

A profile counts iterations, so its slowdowns last longer when the job waits for them. An episode has a
duration on the clock, as a noisy neighbour does, and stays on its machine when the worker is replaced.
"""

import random
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from backupsync_client.simulate.step_times import Floats


class Episode(NamedTuple):
    """A slowdown of the machine that has `rank` at `begin`. Times are seconds since the job's start."""

    rank: int
    begin: float
    end: float
    factor: float


class EpisodePattern(NamedTuple):
    """How often, for how long and by how much each simulated machine slows down temporarily."""

    mean_gap_seconds: float
    seconds: tuple[float, float]
    """The shortest and the longest duration, between which durations are log-uniform."""
    factors: tuple[float, float]
    """The lowest and the highest factor by which a temporary slowdown multiplies step times."""

    def draw(self, rng: random.Random, workers: int, until: float) -> tuple[Episode, ...]:
        """Draw random temporary slowdowns for each rank independently, up to `until` seconds."""
        shortest, longest = self.seconds
        episodes = []
        for rank in range(workers):
            begin = rng.expovariate(1 / self.mean_gap_seconds)
            while begin < until:
                end = begin + shortest * (longest / shortest) ** rng.random()
                episodes.append(Episode(rank, begin, end, rng.uniform(*self.factors)))
                begin = end + rng.expovariate(1 / self.mean_gap_seconds)
        return tuple(episodes)


class EpisodeFactors:
    """Tracks the factor by which temporary slowdowns currently slow each rank of each simulated job."""

    def __init__(self, episodes: Sequence[Sequence[Episode]], workers: int) -> None:
        """Start at time 0. `episodes` has the temporary slowdowns of each simulated job (row)."""
        self._remaining = [list(own) for own in episodes]
        self._factors: Floats = np.ones((len(episodes), workers))
        self._next_change: Floats = np.zeros(len(episodes))

    def at(self, now: Floats) -> Floats:
        """Return the factors, by row and rank, at each row's time in `now`, which must not decrease."""
        for row in np.flatnonzero(now >= self._next_change).tolist():
            self._update(row, float(now[row]))
        return self._factors

    def leave_machine(self, row: int, rank: int, now: float) -> None:
        """End a rank's current episode, as it has moved. Its later ones apply to the new machine."""
        self._remaining[row] = [
            episode for episode in self._remaining[row] if episode.rank != rank or episode.begin > now
        ]
        self._update(row, now)

    def _update(self, row: int, now: float) -> None:
        self._remaining[row] = [episode for episode in self._remaining[row] if episode.end > now]
        self._factors[row] = 1.0
        changes = []
        for episode in self._remaining[row]:
            if episode.begin <= now:
                self._factors[row, episode.rank] *= episode.factor
                changes.append(episode.end)
            else:
                changes.append(episode.begin)
        self._next_change[row] = min(changes, default=np.inf)
