"""What is known of the newest closed window of a job: the only thing that stragglers are judged by.

From series to samples: what Prometheus, or the aggregator's own page, says of the newest window.

Identity comes from the labels of the target, which discovery sets; `rank` and `attempt` beside a figure are
the aggregator's own. Nothing here raises for bad data. What cannot be used says its `problem`; a worker whose
figures make no sense has none, and no figures never mean that a worker is well.
"""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

HEARTBEAT: Final = "backupsync_iteration"
"""An aggregator has it from its first moment on: alone, it says that no window has closed yet."""
WINDOW_ID: Final = "backupsync_window_id"
WINDOW_ITERATIONS: Final = "backupsync_window_iterations"
WINDOW_SECONDS: Final = "backupsync_window_seconds"
ITERATION_SECONDS: Final = "backupsync_window_iteration_seconds"
WORKER: Final = "backupsync_worker_"
COUNTS: Final = ("window_id", "window_samples", "start")
"""Whole numbers of a worker, after `backupsync_worker_`."""
SECONDS: Final = ("busy_seconds", "compute_seconds", "data_seconds", "push_seconds")
"""Medians of a worker, `quantile="0.5"`, after `backupsync_worker_`."""
RATIOS: Final = ("late_ratio", "accepted_ratio", "cpu_ratio", "run_queue_ratio", "throttled_ratio")
"""Shares of a worker, after `backupsync_worker_`."""
METRICS: Final = (
    WINDOW_ID,
    WINDOW_ITERATIONS,
    WINDOW_SECONDS,
    ITERATION_SECONDS,
    *(WORKER + name for names in (COUNTS, SECONDS, RATIOS) for name in names),
)
"""Every metric that is judged by: what to ask for."""
OWN_LABELS: Final = frozenset({"rank", "attempt", "quantile", "place", "le"})
"""Labels that the aggregator gives a series itself; every other one is its target's."""
_KNOWN: Final = frozenset({HEARTBEAT, *METRICS})
_NUMBER: Final = re.compile(r"[0-9]{1,9}", re.ASCII)
_MOST: Final = 2.0**53

Target = frozenset[tuple[str, str]]
Pair = tuple[int, int]


class WorkerSample(Struct, frozen=True, kw_only=True):
    """One worker in the newest window in which it took part."""

    rank: int
    attempt: int
    start: int = 0
    """Its restarts in place before the process that it had in the window."""
    window_id: int
    samples: int
    """Mini-batches that ran to their end; 0 where its times are unknown."""
    busy_p50: float
    """Median seconds from parameters delivered to COMMIT; 0 where `samples` is."""
    compute_p50: float | None = None
    data_p50: float | None = None
    push_p50: float | None = None
    late_ratio: float | None = None
    """Share of the window's iterations in which it was the N-th, dropped or missing."""
    accepted_ratio: float | None = None
    cpu_ratio: float | None = None
    """CPU seconds, run-queue delay and CFS throttling as shares of its busy time; threads may make them more
    than 1."""
    run_queue_ratio: float | None = None
    throttled_ratio: float | None = None


class Samples(Struct, frozen=True, kw_only=True):
    """The newest closed window of a job, or why nothing can be known of it."""

    at: float
    """Unix seconds of the newest scrape, by the clock of whoever answered."""
    window_id: int = 0
    """0: no window has closed yet."""
    window_iterations: int = 0
    window_seconds: float = 0.0
    iteration_p50: float = 0.0
    """Median seconds of an iteration; 0 where it is unknown."""
    epoch: int = 0
    workers: tuple[WorkerSample, ...] = ()
    problem: str = ""
    """Why there is nothing that can be used, in words; empty where there is."""
    reason: str = ""
    """CamelCase word for the problem."""


def unusable(reason: str, problem: str, *, epoch: int = 0, at: float = 0.0) -> Samples:
    """Samples that cannot be used, and why: for a source that did not answer, too."""
    return Samples(at=at, epoch=epoch, problem=problem, reason=reason)


class Series(Struct, frozen=True, kw_only=True):
    """One series at one moment."""

    name: str
    labels: Mapping[str, str]
    value: float
    at: float
    """Unix seconds of its newest sample."""


def samples_of(series: Iterable[Series], *, epoch: int, now: float, stale_after: float) -> Samples:
    """Read the samples of one job from the series of its aggregator in `epoch`.

    `now` and `stale_after` (seconds) decide what is too old, or from the future. Never raises for bad data.
    """
    targets = _by_target(series)
    if not targets:
        said = "there are no series of this job's aggregator: is it scraped?"
        return unusable("MetricsMissing", said, epoch=epoch)
    newest = max(one.at for found in targets.values() for one in found)
    if trouble := _of_age(newest, now, stale_after):
        return unusable(*trouble, epoch=epoch, at=newest)
    recent = {t: [s for s in found if newest - s.at <= stale_after] for t, found in targets.items()}
    told = [found for found in recent.values() if found]
    if len(told) > 1:
        differing = ", ".join(sorted({name for target in targets for name, _ in _apart(target, targets)}))
        said = f"{len(told)} targets say to be this job's aggregator: they differ in the labels {differing}"
        return unusable("MetricsAmbiguous", said, epoch=epoch, at=newest)
    return _read(told[0], epoch, newest)


def _by_target(series: Iterable[Series]) -> dict[Target, list[Series]]:
    targets: dict[Target, list[Series]] = {}
    for one in series:
        if one.name in _KNOWN and math.isfinite(one.at):
            labels = ((k, v) for k, v in one.labels.items() if k not in OWN_LABELS and k != "__name__")
            targets.setdefault(frozenset(labels), []).append(one)
    return targets


def _apart(target: Target, targets: Iterable[Target]) -> Target:
    return target - frozenset.intersection(*targets)


def _of_age(newest: float, now: float, stale_after: float) -> tuple[str, str] | None:
    age = now - newest
    if age > stale_after:
        said = f"the newest scrape of this job is {age:.0f} s old, and staleSeconds is {stale_after:g}"
        return "MetricsStale", said
    if -age > stale_after:
        said = f"the newest scrape of this job is {-age:.0f} s ahead of the clock here: compare the clocks"
        return "MetricsFromTheFuture", said
    return None


def _read(told: list[Series], epoch: int, newest: float) -> Samples:
    """Read the series of one target. Of two of the same labels the newer one counts."""
    jobs: dict[str, float] = {}
    workers: dict[Pair, dict[str, float]] = {}
    for one in sorted(told, key=lambda s: (s.at, s.name, s.value)):
        if one.labels.get("quantile", "0.5") != "0.5":
            continue
        if not one.name.startswith(WORKER):
            jobs[one.name] = one.value
        elif pair := _pair(one.labels):
            workers.setdefault(pair, {})[one.name.removeprefix(WORKER)] = one.value
    if not workers and (jobs.get(WINDOW_ID) == 0 or jobs.keys() == {HEARTBEAT}):
        return Samples(at=newest, epoch=epoch)
    window = _whole(jobs.get(WINDOW_ID, math.nan))
    if not window:
        said = f"{WINDOW_ID} is {jobs.get(WINDOW_ID, 'missing')}, and should be the number of a window"
        return unusable("MetricsInvalid", said, epoch=epoch, at=newest)
    samples = tuple(s for pair, said in sorted(workers.items()) if (s := _worker(pair, said)))
    if not samples:
        said = f"window {window} has closed, and there are no figures of any worker that make sense"
        return unusable("MetricsInvalid", said, epoch=epoch, at=newest)
    return Samples(
        at=newest,
        window_id=window,
        window_iterations=_whole(jobs.get(WINDOW_ITERATIONS, math.nan)) or 0,
        window_seconds=_positive(jobs.get(WINDOW_SECONDS)) or 0.0,
        iteration_p50=_positive(jobs.get(ITERATION_SECONDS)) or 0.0,
        epoch=epoch,
        workers=samples,
    )


def _worker(pair: Pair, said: Mapping[str, float]) -> WorkerSample | None:
    """One worker's figures; None where they cannot be said to be of a window and of a start."""
    window, start = _whole(said.get("window_id", math.nan)), _whole(said.get("start", math.nan))
    if not window or start is None:
        return None
    samples = _whole(said.get("window_samples", math.nan)) or 0
    busy = _positive(said.get("busy_seconds"))
    return WorkerSample(
        rank=pair[0],
        attempt=pair[1],
        start=start,
        window_id=window,
        samples=samples if busy is not None else 0,
        busy_p50=busy if busy is not None and samples else 0.0,
        compute_p50=_amount(said.get("compute_seconds")),
        data_p50=_amount(said.get("data_seconds")),
        push_p50=_amount(said.get("push_seconds")),
        late_ratio=_share(said.get("late_ratio")),
        accepted_ratio=_share(said.get("accepted_ratio")),
        cpu_ratio=_amount(said.get("cpu_ratio")),
        run_queue_ratio=_amount(said.get("run_queue_ratio")),
        throttled_ratio=_amount(said.get("throttled_ratio")),
    )


def _pair(labels: Mapping[str, str]) -> Pair | None:
    rank, attempt = labels.get("rank", ""), labels.get("attempt", "")
    if _NUMBER.fullmatch(rank) and _NUMBER.fullmatch(attempt):
        return int(rank), int(attempt)
    return None


def _whole(value: float) -> int | None:
    """A count; None for what cannot be one."""
    return int(value) if 0 <= value <= _MOST and float(value).is_integer() else None


def _amount(value: float | None) -> float | None:
    return value if value is not None and 0 <= value < math.inf else None


def _positive(value: float | None) -> float | None:
    return value if value is not None and 0 < value < math.inf else None


def _share(value: float | None) -> float | None:
    return value if value is not None and 0 <= value <= 1 else None
