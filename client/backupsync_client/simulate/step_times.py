"""Step times of an injection profile, generated in blocks with NumPy.

Random rules use a counter-based generator keyed by (seed, rule, block). A block is therefore the same in any
order of calls, a replacement sees the same random numbers as its predecessor, and all straggler rules are
compared on identical step times.

A profile counts iterations, so its slowdowns last longer when the job waits for them. An episode has a
duration on the clock, as a noisy neighbour does, and stays on its machine when the worker is replaced.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from backupsync.inject import Profile, distributions, local_node
from backupsync.inject.rules import DrawnBy, Effect, Kill, Persistent, Rule
from backupsync.spec.stragglers import FULL_BATCH_SHARE

Floats = NDArray[np.float64]
Flags = NDArray[np.bool_]

BLOCK: Final = 512
COMPLETED_FRACTION: Final = 1 / FULL_BATCH_SHARE
"""The fraction of late mini-batches that run to completion, so that the step time can be measured."""


class ProcessId(NamedTuple):
    """Identifies a rank's process: `attempt` counts its pods from 1, and `start` its in-place restarts."""

    attempt: int = 1
    start: int = 0

    def node(self, rank: int) -> str:
        """Return a made-up name for the process's node. Each replacement (attempt) gets a new one."""
        return local_node(rank, self.attempt)


class ScheduledKill(NamedTuple):
    """A simulated crash: the rank's process is killed at its first step from iteration `first` to `last`."""

    first: int
    last: int
    rank: int


class StepTimes:
    """Generates the step times of one simulated job's workers from a `Profile`."""

    def __init__(
        self,
        profile: Profile,
        workers: int,
        step_seconds: float,
        heals_by_restart: bool = False,
        *,
        healthy: bool = False,
    ) -> None:
        """Draw step times from `profile`, with `step_seconds` as the base time if it gives none.

        With `heals_by_restart`, a restart ends a permanent slowdown, as for a memory leak. With `healthy`,
        the random noise is the same, but the profile's lasting slowdowns (`Persistent`) are left out, and
        recorded step times are scaled to the same median for all ranks.
        """
        self.workers = workers
        self.step_seconds = profile.step_seconds or step_seconds
        self._profile = profile
        self._heals = heals_by_restart
        self._healthy = healthy
        self._seeds = [
            distributions.digest(profile.seed, "rule", index) for index in range(len(profile.rules))
        ]
        self._block = -1
        self._effects: list[Effect] = []
        self._cache: dict[tuple[ProcessId, ...], Floats] = {}
        self._recorded = _recorded(profile)
        self._medians = self._median_ratios()
        if healthy:
            for rank in self._recorded.keys() & range(workers):
                self._recorded[rank] /= self._medians[rank]
            self._medians = np.ones(workers)

    def seconds(self, block: int, processes: Sequence[ProcessId]) -> Floats:
        """Return the step times of these processes in a block, of shape (BLOCK, workers)."""
        if self._block != block:
            pairs = zip(self._profile.rules, self._seeds, strict=True)
            self._block = block
            self._cache = {}
            self._effects = [
                rule.sample(_BlockSampler(rule, seed, block, self.workers)) for rule, seed in pairs
            ]
        key = tuple(processes)
        if key not in self._cache:
            self._cache[key] = self._combine(block, processes)
        return self._cache[key]

    def _combine(self, block: int, processes: Sequence[ProcessId]) -> Floats:
        factor = np.ones((BLOCK, self.workers))
        extra = np.zeros((BLOCK, self.workers))
        for rule, effect in zip(self._profile.rules, self._effects, strict=True):
            applies = self._applies(rule, block, processes)
            if applies is not None:
                factor *= np.where(applies, effect.factor, 1.0)
                extra += np.where(applies, effect.seconds, 0.0)
        seconds: Floats = self._base(block, processes) * np.maximum(factor, 0.0) + extra
        return seconds

    def to_the_end(self, block: int) -> Flags:
        """Return a (BLOCK, workers) mask of the mini-batches that run to completion even when late."""
        seed = distributions.digest(self._profile.seed, "to-the-end")
        flags: Flags = _generator(seed, block).random((BLOCK, self.workers)) < COMPLETED_FRACTION
        return flags

    def deaths(self, block: int, processes: Sequence[ProcessId]) -> list[ScheduledKill]:
        """Return the crashes that the profile schedules for these processes in a block, in order."""
        kills = []
        for rule in self._profile.rules:
            if not isinstance(rule, Kill):
                continue
            applies = self._applies(rule, block, processes)
            if applies is None:
                continue
            for rank in range(self.workers):
                matched = np.flatnonzero(applies[:, rank])
                if matched.size and (rule.starts is None or processes[rank].start in rule.starts):
                    kills.append(
                        ScheduledKill(block * BLOCK + int(matched[0]), block * BLOCK + int(matched[-1]), rank)
                    )
        return sorted(kills)

    def slowdown(self, iteration: int, processes: Sequence[ProcessId]) -> Floats:
        """Return each rank's true permanent slowdown factor in this iteration, without noise."""
        block = iteration // BLOCK
        factor = self._recorded_medians(processes)
        for rule in self._profile.rules:
            if isinstance(rule, Persistent) and rule.iterations is None:
                applies = self._applies(rule, block, processes)
                if applies is not None:
                    factor *= np.where(applies[iteration % BLOCK], rule.factor, 1.0)
        return factor

    def onsets(self, least: float) -> dict[int, int]:
        """Return the iteration from which a rank is permanently `least` times slower, for those that are."""
        onsets: dict[int, int] = {}
        processes = [ProcessId()] * self.workers
        for iteration in sorted({0, *(rule.first_iteration for rule in self._profile.rules)}):
            for rank in np.flatnonzero(self.slowdown(iteration, processes) >= least).tolist():
                onsets.setdefault(rank, iteration)
        return onsets

    def _applies(self, rule: Rule, block: int, processes: Sequence[ProcessId]) -> Flags | None:
        """Return a (BLOCK, workers) mask of the steps that `rule` affects; None if there are none."""
        first = rule.first_iteration
        length = rule.iterations
        begin = block * BLOCK
        if first >= begin + BLOCK or (length is not None and first + length <= begin):
            return None
        ranks = np.array([self._selects(rule, rank, process) for rank, process in enumerate(processes)])
        if not ranks.any():
            return None
        iterations = np.arange(begin, begin + BLOCK)[:, None]
        in_period = (iterations >= first) & (
            iterations < (first + length if length is not None else begin + BLOCK)
        )
        applies: Flags = in_period & ranks[None, :]
        return applies

    def _selects(self, rule: Rule, rank: int, process: ProcessId) -> bool:
        if self._healthy and isinstance(rule, Persistent):
            return False
        healed = (
            self._heals and isinstance(rule, Persistent) and rule.iterations is None and process.start > 0
        )
        return rule.selects(rank, process.attempt, process.node(rank)) and not healed

    def _base(self, block: int, processes: Sequence[ProcessId]) -> Floats:
        base = np.full((BLOCK, self.workers), self.step_seconds)
        recorded = self._recorded
        medians = self._medians
        if not recorded:
            return base
        typical_rank = min(
            recorded, key=lambda rank: abs(medians[rank] - 1.0) if rank < self.workers else np.inf
        )
        positions = np.arange(block * BLOCK, (block + 1) * BLOCK) % len(recorded[typical_rank])
        for rank, process in enumerate(processes):
            source = rank if process.attempt == 1 else typical_rank
            if source in recorded:
                base[:, rank] = recorded[source][positions]
        return base

    def _recorded_medians(self, processes: Sequence[ProcessId]) -> Floats:
        """Return each rank's recorded median step time relative to all ranks'; 1 after a replacement."""
        return np.where([process.attempt > 1 for process in processes], 1.0, self._medians)

    def _median_ratios(self) -> Floats:
        times = (self._profile.recorded.times if self._profile.recorded else None) or {}
        rows = [times.get(rank) for rank in range(self.workers)]
        medians = np.array([np.nan if row is None else np.nanmedian(np.array(row, float)) for row in rows])
        if np.isnan(medians).all():
            return np.ones(self.workers)
        ratio: Floats = medians / np.nanmedian(medians)
        return np.where(np.isnan(ratio), 1.0, ratio)


def _recorded(profile: Profile) -> dict[int, Floats]:
    """Return the recorded step times by rank, scaled and padded with the rank's median."""
    recorded = profile.recorded
    if recorded is None or not recorded.times:
        return {}
    length = max(map(len, recorded.times.values()))
    played = {}
    for rank, row in sorted(recorded.times.items()):
        seconds = np.full(length, np.nan)
        seconds[: len(row)] = np.array(row, float)
        played[rank] = recorded.scale * np.where(np.isnan(seconds), np.nanmedian(seconds), seconds)
    return played


def _generator(seed: int, block: int) -> np.random.Generator:
    return np.random.Generator(np.random.Philox(key=np.array([seed, block], dtype=np.uint64)))


class _BlockSampler(distributions.Sampler):
    """Draws the random numbers of one rule for step times, for `BLOCK` iterations and all workers at once.

    The simulator computes each mini-batch only once, so drawing per mini-batch (`drawnBy: Ticket`) is the
    same as drawing per step (`drawnBy: Step`).
    """

    def __init__(self, rule: Rule, seed: int, block: int, workers: int) -> None:
        shared = getattr(rule, "drawn_by", None) is DrawnBy.ITERATION
        self._shape = (BLOCK, 1 if shared else workers)
        self._random = _generator(seed, block)
        self._vectorised: dict[object, Callable[..., Any]] = {
            distributions.normal: self._random.normal,
            distributions.lognormal: lambda sigma, size: self._random.lognormal(0.0, sigma, size),
            distributions.gumbel: self._random.gumbel,
            distributions.exponential: self._random.exponential,
            distributions.pareto: lambda alpha, size: 1.0 + self._random.pareto(alpha, size),
        }

    @override
    def uniform(self, label: str = "") -> Any:
        return self._random.random(self._shape)

    @override
    def draw(self, quantile: Callable[..., float], *parameters: float, label: str = "") -> Any:
        return self._vectorised[quantile](*parameters, self._shape)

    @override
    def beta(self, alpha: float, beta_: float, label: str) -> Any:
        return self._random.beta(alpha, beta_, (BLOCK, 1))

    @override
    def where(self, condition: Any, then: Any, otherwise: Any) -> Any:
        return np.where(condition, then, otherwise)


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
