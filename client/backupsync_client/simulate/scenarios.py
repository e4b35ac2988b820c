"""Scenarios to simulate: built in, from an injection profile, or from the trace of a real run.

In `SCENARIOS`, which test detection, a permanent slowdown starts after the warm-up, in the first third of the
job. In `BREAK_EVEN_SCENARIOS`, which test when a replacement pays, it is there from the start. By default it
affects only the rank's first attempt, because a replacement runs on another machine.
"""

import math
import random
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.errors import BackupSyncError
from backupsync.inject import Profile, load_profile
from backupsync.inject.profile import Recorded
from backupsync.inject.recorded_times import MAX_ROWS
from backupsync.trace import Gradient, Header, read_trace
from backupsync_client.simulate.comparison import Setting
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scoring import ANY_SLOWDOWN, STRAGGLER_FACTOR
from backupsync_client.simulate.step_times import Episode, EpisodePattern

Rules = list[dict[str, Any]]
RuleBuilder = Callable[[random.Random, JobShape, float], Rules]
"""Builds a profile's rules from a random generator, the job's shape and the healthy step time."""
HEALTHY: Final[Rules] = [{"kind": "Normal", "deviation": 0.005}]
TAIL: Final[Rules] = [
    {"kind": "BetaBinomialTail", "alpha": 3.10, "beta": 209.5, "threshold": 1.379, "meanExcess": 0.7}
]
GUMBEL: Final[Rules] = [{"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}]
JITTER: Final[Rules] = [{"kind": "LogNormal", "sigma": 0.02}]
UNEVEN: Final[Rules] = [*JITTER, {"kind": "Gumbel", "loc": 0.948, "scale": 0.09, "drawnBy": "Ticket"}]
"""Uneven batches vary step times by 12 %, as in the long-context job of Lin et al. (OSDI 2025)."""
DEFAULT_SECONDS: Final = 4 * 3600.0
"""How long a job trains by default if no worker is slow. One with very short steps is shortened."""
_USUAL_MAX_ITERATIONS: Final = 20_000
_MIN_WINDOWS: Final = 12
_MIN_SAMPLES: Final = 8
"""The fewest completed mini-batches that each rank must have in a trace to be simulated."""


class Scenario(NamedTuple):
    """A named pattern of slow workers to simulate, which generates the step times of a job for each seed."""

    name: str
    description: str
    rules: RuleBuilder
    heals_by_restart: bool = False
    """Whether a restart on the same machine ends a permanent slowdown, as with a memory leak."""
    episode_pattern: EpisodePattern | None = None
    restarts_all: bool = False
    straggler_factor: float = STRAGGLER_FACTOR

    def profile(self, seed: int, shape: JobShape, step_seconds: float) -> Profile:
        """Return the profile of the job with this seed; a healthy step takes `step_seconds`."""
        rng = random.Random(f"{self.name}/{seed}")
        rules = self.rules(rng, shape, step_seconds)
        document = {"seed": rng.getrandbits(62), "stepSeconds": step_seconds, "rules": rules}
        return Profile.model_validate(document)

    def setting(self, seeds: range, shape: JobShape, step_seconds: float) -> Setting:
        """Return this scenario's jobs to simulate, one per seed; a healthy step takes `step_seconds`."""
        return Setting(
            name=self.name,
            description=self.description,
            profiles=tuple(self.profile(seed, shape, step_seconds) for seed in seeds),
            step_seconds=step_seconds,
            heals_by_restart=self.heals_by_restart,
            episodes=tuple(self._episodes(seed, shape, step_seconds) for seed in seeds),
            restarts_all=self.restarts_all,
            straggler_factor=self.straggler_factor,
        )

    def _episodes(self, seed: int, shape: JobShape, step_seconds: float) -> tuple[Episode, ...]:
        if self.episode_pattern is None:
            return ()
        # The job cannot take longer than if it always waited for the highest slowdown, with room for stops.
        longest = (max(self.episode_pattern.factors) + 1) * shape.iterations * step_seconds
        return self.episode_pattern.draw(
            random.Random(f"{self.name}/{seed}/episodes"), shape.workers, longest
        )


def _noise(rules: Rules) -> RuleBuilder:
    return lambda _rng, _shape, _step: rules


def _slow(
    noise: Rules, factor: float, count: Callable[[JobShape], int] = lambda _: 1, **binding: Any
) -> RuleBuilder:
    def rules(rng: random.Random, shape: JobShape, _step: float) -> Rules:
        ranks = rng.sample(range(shape.workers), min(count(shape), shape.workers))
        first = _onset(rng, shape)
        bound = {"attempts": [1], **binding}
        slowdown = {"kind": "Persistent", "factor": factor, "ranks": sorted(ranks), "firstIteration": first}
        return [*noise, {**slowdown, **{key: value for key, value in bound.items() if value is not None}}]

    return rules


def _onset(rng: random.Random, shape: JobShape) -> int:
    warm = 8 * shape.window_iterations
    return rng.randrange(warm, max(warm + 1, shape.iterations // 3))


def _pauses(_rng: random.Random, _shape: JobShape, step: float) -> Rules:
    # 0.1-0.5 s for a step of 0.1 s, scaled so that pauses matter equally at any step time.
    return [*HEALTHY, {"kind": "Pause", "every": 500, "minimumSeconds": step, "maximumSeconds": 5 * step}]


def _episodes(rng: random.Random, shape: JobShape, step: float) -> Rules:
    return [*HEALTHY, *_slowdowns(rng, shape, step, every=7200, shortest=30, longest=600)]


def _slowdowns(
    rng: random.Random, shape: JobShape, step: float, *, every: float, shortest: float, longest: float
) -> Rules:
    """Slow each worker 1.5-3 times, on average `every` seconds, for a log-uniform duration."""
    rules: Rules = []
    for rank in range(shape.workers):
        iteration = rng.expovariate(step / every)
        while iteration < shape.iterations:
            iterations = max(1, round(shortest * (longest / shortest) ** rng.random() / step))
            slow = {"kind": "Persistent", "factor": rng.uniform(1.5, 3.0), "ranks": [rank]}
            rules.append({**slow, "firstIteration": int(iteration), "iterations": iterations})
            iteration += iterations + rng.expovariate(step / every)
    return rules


def _bursts(rng: random.Random, shape: JobShape, step: float) -> Rules:
    """Add the short and frequent slowdowns that noisy neighbours cause."""
    return [*GUMBEL, *_slowdowns(rng, shape, step, every=1200, shortest=30, longest=180)]


def _deaths(rng: random.Random, shape: JobShape, step: float) -> Rules:
    """Crash each worker about every two hours. It restarts in place."""
    rules = list(HEALTHY)
    for rank in range(shape.workers):
        iteration = rng.expovariate(step / 7200)
        start = 0
        while iteration < shape.iterations:
            kill = {"kind": "Kill", "ranks": [rank], "attempts": None, "starts": [start]}
            rules.append({**kill, "firstIteration": int(iteration)})
            iteration += rng.expovariate(step / 7200)
            start += 1
    return rules


def _job_wide(rng: random.Random, shape: JobShape, step: float) -> Rules:
    """Halve the speed of half the workers for 30 min, like a slow switch, which no replacement cures."""
    # At least b + 2 are affected, to differ from the scenario `beyond`.
    count = min(max(shape.backups + 2, shape.workers // 2), shape.workers)
    slow = {"kind": "Persistent", "factor": 2.0, "ranks": sorted(rng.sample(range(shape.workers), count))}
    return [
        *HEALTHY,
        {**slow, "firstIteration": _onset(rng, shape), "iterations": max(1, round(1800 / step))},
    ]


def _data(_rng: random.Random, _shape: JobShape, _step: float) -> Rules:
    ticket = {"drawnBy": "Ticket"}
    return [GUMBEL[0] | ticket, {"kind": "Sometimes", "probability": 0.05, "factor": 1.8, **ticket}]


SCENARIOS: Final = (
    Scenario("healthy", "all workers are healthy, and their step times vary by 0.5 %", _noise(HEALTHY)),
    Scenario("tail", "workers have rare bursts of slow steps, as in a shared data centre", _noise(TAIL)),
    Scenario("gumbel", "any step can be slow at random (step times vary by about 14 %)", _noise(GUMBEL)),
    Scenario("persistent", "one worker is 2.36 × slower because of its machine", _slow(HEALTHY, 2.36)),
    Scenario("double", "random slow steps, and one worker is 2 × slower", _slow(GUMBEL, 2.0)),
    Scenario("double-tail", "rare bursts of slow steps, and one worker is 2 × slower", _slow(TAIL, 2.0)),
    Scenario("crawl", "random slow steps, and one worker is 10 × slower", _slow(GUMBEL, 10.0)),
    Scenario(
        "leak", "random slow steps, and one worker is 2 × slower until it restarts", _slow(GUMBEL, 2.0), True
    ),
    Scenario(
        "slightly-slow", "one worker is 1.1 × slower, which a backup worker hides", _slow(HEALTHY, 1.10)
    ),
    Scenario("pauses", "workers pause for garbage collection about every 500 steps", _pauses),
    Scenario("episodes", "workers are 1.5-3 × slower for 30 s to 10 min, then recover", _episodes),
    Scenario("bursts", "random slow steps, and workers are 1.5-3 × slower for 30 s to 3 min", _bursts),
    Scenario("deaths", "workers crash and restart", _deaths),
    Scenario("data", "some mini-batches are slow, whichever worker gets them", _data),
    Scenario(
        "beyond",
        "there is one more slow worker (2.36 × slower) than there are backup workers",
        _slow(HEALTHY, 2.36, lambda shape: shape.backups + 1),
    ),
    Scenario(
        "follows-rank",
        "one rank stays 2 × slower even when it moves to another machine",
        _slow(HEALTHY, 2.0, attempts=None),
    ),
    Scenario("job-wide", "half of the workers are 2 × slower for half an hour", _job_wide),
)


def _slow_from_start(
    noise: Rules, factor: float, count: int = 1, *, follows_rank: bool = False
) -> RuleBuilder:
    def rules(rng: random.Random, shape: JobShape, _step: float) -> Rules:
        ranks = sorted(rng.sample(range(shape.workers), min(count, shape.workers)))
        attempts = None if follows_rank else [1]
        return [*noise, {"kind": "Persistent", "factor": factor, "ranks": ranks, "attempts": attempts}]

    return rules


_break_even_scenario = partial(Scenario, restarts_all=True, straggler_factor=ANY_SLOWDOWN)
BREAK_EVEN_SCENARIOS: Final = (
    _break_even_scenario("one-1.15", "one machine is 1.15 × slower", _slow_from_start(JITTER, 1.15)),
    _break_even_scenario("one-1.4", "one machine is 1.4 × slower", _slow_from_start(JITTER, 1.4)),
    _break_even_scenario(
        "one-1.4-uneven", "uneven batches, and one machine is 1.4 × slower", _slow_from_start(UNEVEN, 1.4)
    ),
    _break_even_scenario("two-1.4", "two machines are 1.4 × slower", _slow_from_start(JITTER, 1.4, 2)),
    _break_even_scenario("one-2.36", "one machine is 2.36 × slower", _slow_from_start(JITTER, 2.36)),
    _break_even_scenario(
        "mild-episodes",
        "each machine is 1.2 × slower for 10 min, about every 4 h",
        _noise(JITTER),
        episode_pattern=EpisodePattern(14400, seconds=(600, 600), factors=(1.2, 1.2)),
    ),
    _break_even_scenario(
        "long-episodes",
        "each machine is 1.5-3 × slower for 30 s to 10 min, about every 2 h",
        _noise(JITTER),
        episode_pattern=EpisodePattern(7200, seconds=(30, 600), factors=(1.5, 3.0)),
    ),
    _break_even_scenario(
        "short-episodes",
        "each machine is 1.5-3 × slower for 30 s to 3 min, about every 20 min",
        _noise(JITTER),
        episode_pattern=EpisodePattern(1200, seconds=(30, 180), factors=(1.5, 3.0)),
    ),
    _break_even_scenario(
        "rank-1.4",
        "one rank is 1.4 × slower on any machine",
        _slow_from_start(JITTER, 1.4, follows_rank=True),
    ),
    _break_even_scenario("even", "all machines are healthy, and step times vary by 2 %", _noise(JITTER)),
    _break_even_scenario(
        "uneven", "all machines are healthy, and uneven batches vary step times by 12 %", _noise(UNEVEN)
    ),
)


def default_iterations(step_seconds: float, window_iterations: int = 0, window_seconds: float = 0.0) -> int:
    """Return the iterations of four hours, or fewer if steps are short."""
    # A shortened job still has enough windows to detect a straggler, replace it and observe the replacement.
    windows = _MIN_WINDOWS * max(window_iterations, window_seconds / step_seconds)
    return min(round(DEFAULT_SECONDS / step_seconds), max(_USUAL_MAX_ITERATIONS, round(windows)))


def default_sizes(names: Sequence[str]) -> tuple[int, int]:
    """Return the (N, b) of the published results. Raises BackupSyncError for an unknown scenario."""
    if all(scenario in BREAK_EVEN_SCENARIOS for scenario in _named(names)):
        return 4, 0
    return 8, 2


def builtin_scenarios(
    names: Sequence[str], shape: JobShape, seeds: range, step_seconds: float
) -> list[Setting]:
    """Return one job per seed of the scenarios in `names`, or of all `SCENARIOS` if it is empty."""
    return [scenario.setting(seeds, shape, step_seconds) for scenario in _named(names)]


def _named(names: Sequence[str]) -> Sequence[Scenario]:
    by_name: dict[str, Sequence[Scenario]] = {
        scenario.name: [scenario] for scenario in (*SCENARIOS, *BREAK_EVEN_SCENARIOS)
    }
    by_name["break-even"] = BREAK_EVEN_SCENARIOS
    if unknown := [name for name in names if name not in by_name]:
        raise BackupSyncError(
            f"unknown scenario {unknown[0]}; choose from {', '.join(by_name)}, or cluster, which runs and "
            "lists the scenarios on a finite cluster"
        )
    return [scenario for name in names for scenario in by_name[name]] or SCENARIOS


def profile_scenario(path: Path, seeds: range, step_seconds: float) -> Setting:
    """Return one job per seed with the profile at `path`, whose step time defaults to `step_seconds`."""
    profile = load_profile(path)
    jobs = tuple(profile.model_copy(update={"seed": profile.seed + seed}) for seed in seeds)
    description = f"step times from the profile {path.name}"
    step_seconds = profile.step_seconds or step_seconds
    return Setting(name=path.stem, description=description, profiles=jobs, step_seconds=step_seconds)


class TraceScenario(NamedTuple):
    """A scenario that replays the step times in a real run's trace, with the size of that run."""

    setting: Setting
    sizes: tuple[int, int]


def trace_scenario(path: Path, seeds: range) -> TraceScenario:
    """Return one job per seed that replays the completed mini-batches of a real run's trace.

    Each rank loops over its times from a random offset, so correlation between ranks is lost.
    """
    required, backups, times = _recorded_times(path)
    rng = random.Random(seeds.start)
    jobs = tuple(
        Profile(seed=seed, recorded=Recorded(path=path.name, times=_rotated(times, rng))) for seed in seeds
    )
    all_times = sorted(seconds for row in times.values() for seconds in row)
    description = f"step times from trace {path.name}"
    median = all_times[len(all_times) // 2]
    setting = Setting(name=path.stem, description=description, profiles=jobs, step_seconds=median)
    return TraceScenario(setting, (required, backups))


def _recorded_times(path: Path) -> tuple[int, int, dict[int, list[float]]]:
    """Return a traced run's N and b, and each rank's step times, repeated or cut to one length."""
    aggregation: dict[str, Any] = {}
    by_attempt: dict[tuple[int, int], list[float]] = {}
    for line in read_trace(path):
        if isinstance(line, Header):
            aggregation = line.manifest["spec"]["aggregation"]
        elif isinstance(line, Gradient) and _is_complete(line, aggregation):
            assert line.busy_seconds is not None
            by_attempt.setdefault((line.rank, line.attempt), []).append(line.busy_seconds)
    required = int(aggregation.get("workers", 1))
    backups = int(aggregation.get("backupWorkers", 0))
    times = {rank: _rank_times(path, rank, by_attempt) for rank in range(required + backups)}
    longest = min(max(map(len, times.values())), MAX_ROWS // len(times))
    padded = {rank: (row * math.ceil(longest / len(row)))[:longest] for rank, row in times.items()}
    return required, backups, padded


def _rank_times(path: Path, rank: int, by_attempt: dict[tuple[int, int], list[float]]) -> list[float]:
    """Return the times of a rank's first attempt with enough; later ones may have had better machines."""
    rows = [row for (row_rank, _), row in sorted(by_attempt.items()) if row_rank == rank]
    enough = [row for row in rows if len(row) >= _MIN_SAMPLES]
    if not enough:
        raise BackupSyncError(
            f"{path}: rank {rank} completed {max(map(len, rows), default=0)} mini-batches, but "
            f"{_MIN_SAMPLES} are needed to simulate it; record a longer run, or one with "
            "aggregation.abandonLate: false"
        )
    return enough[0]


def _is_complete(line: Gradient, aggregation: dict[str, Any]) -> bool:
    uncensored = line.to_the_end or not aggregation.get("abandonLate", True)
    return uncensored and bool(line.busy_seconds) and line.reason not in ("abandoned", "ended", "not-live")


def _rotated(times: dict[int, list[float]], rng: random.Random) -> dict[int, list[float | None]]:
    rotated: dict[int, list[float | None]] = {}
    for rank, row in times.items():
        offset = rng.randrange(len(row))
        rotated[rank] = [*row[offset:], *row[:offset]]
    return rotated
