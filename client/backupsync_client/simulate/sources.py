"""Where step times come from: the scenarios, one's own injection profile, or a trace of a real run."""

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.errors import BackupSyncError
from backupsync.inject import Profile, load_profile
from backupsync.inject.profile import Recorded
from backupsync.inject.recorded import MAX_ROWS
from backupsync.trace import Gradient, Header, read_trace
from backupsync_client.simulate.compare import Asked
from backupsync_client.simulate.run import Setting
from backupsync_client.simulate.scenarios import SCENARIOS
from backupsync_client.simulate.world import Shape

USUAL_SECONDS: Final = 4 * 3600.0
"""How long a job is, were nobody slow."""
_ITERATIONS: Final = 20_000
_WINDOWS: Final = 12
_LEAST: Final = 8
"""Recorded batches of a rank that are enough to be replayed."""


def usual_iterations(step_seconds: float, window_iterations: int = 0, window_seconds: float = 0.0) -> int:
    """Return how long a job is unless one says so: four hours, or what tells as much where steps are short.

    In as many windows a straggler is named, replaced, and its successor seen.
    """
    windows = _WINDOWS * max(window_iterations, window_seconds / step_seconds)
    return min(round(USUAL_SECONDS / step_seconds), max(_ITERATIONS, round(windows)))


def of_scenarios(names: Sequence[str], shape: Shape, seeds: range, step_seconds: float) -> list[Asked]:
    """Return the named scenarios, or all of them. Raises BackupSyncError for a name that is none."""
    known = {scenario.name: scenario for scenario in SCENARIOS}
    if unknown := [name for name in names if name not in known]:
        raise BackupSyncError(
            f"scenario {unknown[0]}: there is none of this name; known are {', '.join(known)}"
        )
    return [
        Asked(
            what=scenario.what,
            setting=Setting(
                name=scenario.name,
                profiles=tuple(scenario.profile(seed, shape, step_seconds) for seed in seeds),
                step_seconds=step_seconds,
                heals_by_restart=scenario.heals_by_restart,
            ),
        )
        for scenario in ([known[name] for name in names] or SCENARIOS)
    ]


def of_profile(path: Path, seeds: range, step_seconds: float) -> Asked:
    """Return the profile at `path`, each job with its own luck. Raises ProfileError."""
    profile = load_profile(path)
    jobs = tuple(profile.model_copy(update={"seed": profile.seed + seed}) for seed in seeds)
    setting = Setting(name=path.stem, profiles=jobs, step_seconds=profile.step_seconds or step_seconds)
    return Asked(setting=setting, what=f"profile {path.name}")


class Traced(NamedTuple):
    """What is asked for by naming a trace."""

    asked: Asked
    sizes: tuple[int, int]
    """N and b of the run."""


def of_trace(path: Path, seeds: range) -> Traced:
    """Return the step times of a traced run, with its N and b. Raises TraceError, BackupSyncError.

    Only batches that ran to the end are taken: the others were cut short when their iteration had its N. Each
    job plays them from points of its own, over and over: what ranks had in common at one moment is lost.
    """
    required, backups, times = _recorded_times(path)
    draw = random.Random(seeds.start)
    jobs = tuple(
        Profile(seed=seed, recorded=Recorded(path=path.name, times=_from_another_point(times, draw)))
        for seed in seeds
    )
    known = sorted(seconds for row in times.values() for seconds in row)
    setting = Setting(name=path.stem, profiles=jobs, step_seconds=known[len(known) // 2])
    asked = Asked(setting=setting, what=f"step times of trace {path.name}")
    return Traced(asked, (required, backups))


def _recorded_times(path: Path) -> tuple[int, int, dict[int, list[float]]]:
    """Return N, b and each rank's step times of a traced run. Raises TraceError, BackupSyncError."""
    aggregation: dict[str, Any] = {}
    known: dict[tuple[int, int], list[float]] = {}
    for line in read_trace(path):
        if isinstance(line, Header):
            aggregation = line.manifest["spec"]["aggregation"]
        elif isinstance(line, Gradient) and _whole(line, aggregation):
            assert line.busy_seconds is not None
            known.setdefault((line.rank, line.attempt), []).append(line.busy_seconds)
    required, backups = int(aggregation.get("workers", 1)), int(aggregation.get("backupWorkers", 0))
    times = {rank: _of_rank(path, rank, known) for rank in range(required + backups)}
    longest = min(max(map(len, times.values())), MAX_ROWS // len(times))
    whole = {rank: (row * -(-longest // len(row)))[:longest] for rank, row in times.items()}
    return required, backups, whole


def _of_rank(path: Path, rank: int, known: dict[tuple[int, int], list[float]]) -> list[float]:
    """The rank's times in the first attempt that tells enough: a successor may stand on a better machine."""
    rows = [row for (at, _), row in sorted(known.items()) if at == rank]
    enough = [row for row in rows if len(row) >= _LEAST]
    if not enough:
        raise BackupSyncError(
            f"{path}: rank {rank} has {max(map(len, rows), default=0)} batches that ran to their end, and "
            f"{_LEAST} are needed: trace a longer run, or one with aggregation.abandonLate: false"
        )
    return enough[0]


def _whole(line: Gradient, aggregation: dict[str, Any]) -> bool:
    uncensored = line.to_the_end or not aggregation.get("abandonLate", True)
    return uncensored and bool(line.busy_seconds) and line.reason not in ("abandoned", "ended", "not-live")


def _from_another_point(times: dict[int, list[float]], draw: random.Random) -> dict[int, list[float | None]]:
    turned: dict[int, list[float | None]] = {}
    for rank, row in times.items():
        at = draw.randrange(len(row))
        turned[rank] = [*row[at:], *row[:at]]
    return turned
