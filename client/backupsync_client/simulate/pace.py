"""A profile's step times by the thousand: what `Injector` answers step by step, drawn as arrays.

Rules, bindings and distributions are the injection profile's own (`backupsync.inject`); constant rules
give the very numbers that the injector gives, random ones draw from a counter-based generator of their own,
keyed by (seed, rule, block). So a block of iterations is the same whoever asks for it, in whatever order,
and a worker's replacement meets the luck that its predecessor would have met: rules are judged on one fate.
"""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from backupsync.inject import Profile, draws, local_node
from backupsync.inject.slowness import (
    BetaBinomialTail,
    DrawnBy,
    Exponential,
    Gumbel,
    Kill,
    LogNormal,
    Normal,
    Pareto,
    Pause,
    Persistent,
    Rule,
    Sometimes,
)
from backupsync.spec.stragglers import FULL_BATCH_SHARE

Floats = NDArray[np.float64]
Flags = NDArray[np.bool_]

BLOCK: Final = 512
"""Iterations drawn at once."""
TO_THE_END: Final = 1 / FULL_BATCH_SHARE
"""Share of tickets that run to the end whatever the outcome."""


class Who(NamedTuple):
    """The process that holds a rank."""

    attempt: int = 1
    start: int = 0

    def node(self, rank: int) -> str:
        """Return its virtual node, as a local run names it: every attempt has its own."""
        return local_node(rank, self.attempt)


class Drawn(NamedTuple):
    """What a rule does to every step of a block: (BLOCK, W), or what broadcasts to it."""

    factor: Floats | float = 1.0
    seconds: Floats | float = 0.0


class Death(NamedTuple):
    """Whoever holds the rank dies at its first step in these iterations."""

    first: int
    last: int
    rank: int


class StepTimes:
    """Step times of the N+b workers of one job."""

    def __init__(
        self, profile: Profile, workers: int, step_seconds: float, heals_by_restart: bool = False
    ) -> None:
        """Step times of `workers` ranks under `profile`.

        `step_seconds` stands where the profile gives none (a rank without recorded times too);
        `heals_by_restart` binds what persists to a process's first start: a leak, not a bad machine.
        """
        self.workers = workers
        self.step_seconds = profile.step_seconds or step_seconds
        self._profile = profile
        self._heals = heals_by_restart
        self._seeds = [draws.digest(profile.seed, "rule", index) for index in range(len(profile.rules))]
        self._block = -1
        self._drawn: list[Drawn] = []
        self._known: dict[tuple[Who, ...], Floats] = {}
        self._recorded = _recorded(profile)
        self._medians = self._median_ratios()

    def seconds(self, block: int, crew: Sequence[Who]) -> Floats:
        """Step times of iterations block * BLOCK and on, as (BLOCK, W), were `crew` to hold the ranks."""
        if self._block != block:
            pairs = zip(self._profile.rules, self._seeds, strict=True)
            self._block, self._known = block, {}
            self._drawn = [_draw(rule, seed, block, self.workers) for rule, seed in pairs]
        key = tuple(crew)
        if key not in self._known:
            self._known[key] = self._taken(block, crew)
        return self._known[key]

    def _taken(self, block: int, crew: Sequence[Who]) -> Floats:
        factor = np.ones((BLOCK, self.workers))
        extra = np.zeros((BLOCK, self.workers))
        for rule, drawn in zip(self._profile.rules, self._drawn, strict=True):
            applies = self._applies(rule, block, crew)
            if applies is not None:
                factor *= np.where(applies, drawn.factor, 1.0)
                extra += np.where(applies, drawn.seconds, 0.0)
        taken: Floats = self._base(block, crew) * np.maximum(factor, 0.0) + extra
        return taken

    def to_the_end(self, block: int) -> Flags:
        """Which tickets of the block are pre-drawn to run to the end, as (BLOCK, W)."""
        seed = draws.digest(self._profile.seed, "to-the-end")
        flags: Flags = _generator(seed, block).random((BLOCK, self.workers)) < TO_THE_END
        return flags

    def deaths(self, block: int, crew: Sequence[Who]) -> list[Death]:
        """Who of `crew` dies in the block, in order."""
        found = []
        for rule in self._profile.rules:
            if not isinstance(rule, Kill):
                continue
            applies = self._applies(rule, block, crew)
            if applies is None:
                continue
            for rank in range(self.workers):
                struck = np.flatnonzero(applies[:, rank])
                if struck.size and (rule.starts is None or crew[rank].start in rule.starts):
                    found.append(Death(block * BLOCK + int(struck[0]), block * BLOCK + int(struck[-1]), rank))
        return sorted(found)

    def lasting(self, iteration: int, crew: Sequence[Who]) -> Floats:
        """Factor by which what has no end slows each rank in this iteration: the truth to be found."""
        block = iteration // BLOCK
        factor = self._recorded_medians(crew)
        for rule in self._profile.rules:
            if isinstance(rule, Persistent) and rule.iterations is None:
                applies = self._applies(rule, block, crew)
                if applies is not None:
                    factor *= np.where(applies[iteration % BLOCK], rule.factor, 1.0)
        return factor

    def onsets(self, least: float) -> dict[int, int]:
        """Return from which iteration on each rank's first process is slowed for good by at least `least`."""
        found: dict[int, int] = {}
        crew = [Who()] * self.workers
        for at in sorted({0, *(rule.first_iteration for rule in self._profile.rules)}):
            for rank in np.flatnonzero(self.lasting(at, crew) >= least).tolist():
                found.setdefault(rank, at)
        return found

    def _applies(self, rule: Rule, block: int, crew: Sequence[Who]) -> Flags | None:
        """Where in the block the rule applies, as (BLOCK, W); None for nowhere."""
        first, last = rule.first_iteration, rule.iterations
        begin = block * BLOCK
        if first >= begin + BLOCK or (last is not None and first + last <= begin):
            return None
        ranks = np.array([self._bound(rule, rank, who) for rank, who in enumerate(crew)])
        if not ranks.any():
            return None
        at = np.arange(begin, begin + BLOCK)[:, None]
        when = (at >= first) & (at < (first + last if last is not None else begin + BLOCK))
        applies: Flags = when & ranks[None, :]
        return applies

    def _bound(self, rule: Rule, rank: int, who: Who) -> bool:
        return (
            (rule.ranks is None or rank in rule.ranks)
            and (rule.attempts is None or who.attempt in rule.attempts)
            and (rule.nodes is None or any(fnmatchcase(who.node(rank), pattern) for pattern in rule.nodes))
            and not (
                self._heals and isinstance(rule, Persistent) and rule.iterations is None and who.start > 0
            )
        )

    def _base(self, block: int, crew: Sequence[Who]) -> Floats:
        base = np.full((BLOCK, self.workers), self.step_seconds)
        known, medians = self._recorded, self._medians
        if not known:
            return base
        usual = min(known, key=lambda rank: abs(medians[rank] - 1.0) if rank < self.workers else np.inf)
        at = np.arange(block * BLOCK, (block + 1) * BLOCK) % len(known[usual])
        for rank, who in enumerate(crew):
            source = rank if who.attempt == 1 else usual
            if source in known:
                base[:, rank] = known[source][at]
        return base

    def _recorded_medians(self, crew: Sequence[Who]) -> Floats:
        """Recorded median of each rank over that of all; 1 for a successor, which plays the usual rank."""
        return np.where([who.attempt > 1 for who in crew], 1.0, self._medians)

    def _median_ratios(self) -> Floats:
        times = (self._profile.recorded.times if self._profile.recorded else None) or {}
        rows = [times.get(rank) for rank in range(self.workers)]
        medians = np.array([np.nan if row is None else np.nanmedian(np.array(row, float)) for row in rows])
        if np.isnan(medians).all():
            return np.ones(self.workers)
        ratio: Floats = medians / np.nanmedian(medians)
        return np.where(np.isnan(ratio), 1.0, ratio)


def _recorded(profile: Profile) -> dict[int, Floats]:
    """Return the recorded step times of each rank, all equally long: what is missing is the rank's median."""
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


def _draw(rule: Rule, seed: int, block: int, workers: int) -> Drawn:
    """Draw what a rule does to a block, wherever it applies.

    Slowness by mini-batch (drawnBy Ticket) is drawn as by step: a ticket is computed once, so its luck is
    as independent of all others.
    """
    random = _generator(seed, block)
    shared = getattr(rule, "drawn_by", DrawnBy.STEP) is DrawnBy.ITERATION
    shape = (BLOCK, 1 if shared else workers)
    match rule:
        case Normal():
            return Drawn(random.normal(1.0, rule.deviation, shape))
        case LogNormal():
            return Drawn(random.lognormal(0.0, rule.sigma, shape))
        case Gumbel():
            return Drawn(random.gumbel(rule.loc, rule.scale, shape))
        case Exponential():
            return Drawn(1.0 + random.exponential(rule.mean, shape))
        case Pareto():
            return Drawn(1.0 + random.pareto(rule.alpha, shape))
        case BetaBinomialTail():
            slow = random.random(shape) < random.beta(rule.alpha, rule.beta, (BLOCK, 1))
            body = np.minimum(random.lognormal(0.0, rule.sigma, shape), rule.threshold)
            return Drawn(np.where(slow, rule.threshold + random.exponential(rule.mean_excess, shape), body))
        case Persistent():
            return Drawn(rule.factor)
        case Sometimes():
            return Drawn(np.where(random.random(shape) < rule.probability, rule.factor, 1.0))
        case Pause():
            pauses = random.random(shape) * rule.every < 1.0
            return Drawn(seconds=pauses * random.uniform(rule.minimum_seconds, rule.maximum_seconds, shape))
        case Kill():
            return Drawn()
