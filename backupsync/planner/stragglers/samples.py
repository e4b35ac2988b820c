"""Parsing of the aggregator's Prometheus series into per-worker samples and the slow workers' losses.

Bad data never raises: unusable input sets `Samples.problem`, and a worker with invalid metrics has no sample.
"""

import math
import re
from collections.abc import Collection, Iterable, Mapping
from itertools import chain
from typing import Final

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.analysis.waiting.causes import CURABLE
from backupsync.analysis.waiting.slow_workers import SlowWorker

HEARTBEAT: Final = "backupsync_iteration"
"""A metric that exists from the start. If it is the only one, the first window has not ended yet."""
WINDOW_ID: Final = "backupsync_window_id"
WINDOW_ITERATIONS: Final = "backupsync_window_iterations"
WINDOW_SECONDS: Final = "backupsync_window_seconds"
ITERATION_SECONDS: Final = "backupsync_window_iteration_seconds"
BLOCKS: Final = "backupsync_analyzed_blocks_total"
"""The count of analyzed blocks, which every aggregator that measures lost time exports from its start."""
EXAMPLES: Final = "backupsync_examples_applied_total"
WORKER: Final = "backupsync_worker_"
LOSSES: Final = ("slow", "slowdown_ratio", "slow_seconds", "lost_seconds")
COUNTS: Final = ("window_id", "window_samples", "start", "extra_busy_threads")
SECONDS: Final = ("busy_seconds", "compute_seconds", "data_seconds", "push_seconds")
RATIOS: Final = ("late_ratio", "accepted_ratio", "cpu_ratio", "run_queue_ratio", "throttled_ratio")
METRICS: Final = (
    WINDOW_ID,
    WINDOW_ITERATIONS,
    WINDOW_SECONDS,
    ITERATION_SECONDS,
    BLOCKS,
    EXAMPLES,
    *(WORKER + name for names in (COUNTS, SECONDS, RATIOS, LOSSES) for name in names),
)
"""The metrics that straggler detection queries."""
OWN_LABELS: Final = frozenset({"rank", "attempt", "cause", "quantile", "place", "le"})
"""Labels that the aggregator sets itself. All others identify the scrape target."""
_KNOWN: Final = frozenset({HEARTBEAT, *METRICS})
_NUMBER: Final = re.compile(r"[0-9]{1,9}", re.ASCII)
_MAX_COUNT: Final = 2.0**53
"""The largest whole number up to which Prometheus's floats hold every count exactly."""

Target = frozenset[tuple[str, str]]
Pair = tuple[int, int]
"""A worker's rank and attempt."""


class WorkerSample(Struct, frozen=True, kw_only=True):
    """One worker's metrics from the latest metrics window in which it took part."""

    rank: int
    attempt: int
    start: int = 0
    """How often the worker had been restarted in its pod before this metrics window."""
    window_id: int
    samples: int
    """How many mini-batches the worker completed in this metrics window; 0 if their times are unknown."""
    busy_p50: float
    """The median step time in seconds; 0 without samples."""
    compute_p50: float | None = None
    data_p50: float | None = None
    push_p50: float | None = None
    late_ratio: float | None = None
    """The fraction of the window's iterations in which the worker's gradient was late."""
    accepted_ratio: float | None = None
    cpu_ratio: float | None = None
    """CPU time over step time, which can exceed 1. The run queue and throttling are given alike."""
    run_queue_ratio: float | None = None
    throttled_ratio: float | None = None
    extra_busy_threads: int = 0
    """How many busy threads this worker's program runs that a typical worker's does not."""


class Samples(Struct, frozen=True, kw_only=True):
    """A job's metrics for the last completed window, or the reason why they are unavailable."""

    at: float
    """The Unix time of the latest scrape, by the clock of the metrics source."""
    window_id: int = 0
    """The number of the latest metrics window; 0 until the first window ends."""
    window_iterations: int = 0
    window_seconds: float = 0.0
    iteration_p50: float = 0.0
    epoch: int = 0
    workers: tuple[WorkerSample, ...] = ()
    blocks: int = 0
    """How many blocks (of up to 20 iterations) the aggregator has analyzed for time lost to slow workers."""
    slow_workers: tuple[SlowWorker, ...] = ()
    """The workers that the aggregator found slow in the latest block of iterations that it analyzed."""
    examples: float = 0.0
    """The number of training examples in the updates that the current aggregator process has applied."""
    problem: str = ""
    reason: reasons.Reason = reasons.NONE

    @property
    def iteration_mean(self) -> float:
        """The mean iteration time, or 0. Unlike the median, it includes the job's waits."""
        if self.window_iterations and self.window_seconds:
            return self.window_seconds / self.window_iterations
        return self.iteration_p50

    @property
    def version(self) -> tuple[object, ...]:
        """A value that changes with each window, the first block, and each block with slow workers."""
        blocks = self.blocks if self.slow_workers else bool(self.blocks)
        return self.reason, self.epoch, self.window_id, blocks


def unusable_samples(reason: reasons.Reason, problem: str, *, epoch: int = 0, at: float = 0.0) -> Samples:
    """Return job metrics that only carry a problem, such as a metrics source that did not respond."""
    return Samples(at=at, epoch=epoch, problem=problem, reason=reason)


class Series(Struct, frozen=True, kw_only=True):
    """The latest value of one Prometheus time series, with its name and labels."""

    name: str
    labels: Mapping[str, str]
    value: float
    at: float


def samples_of(series: Iterable[Series], *, epoch: int, now: float, stale_after: float) -> Samples:
    """Parse the aggregator's series, which must be of one scrape target and within `stale_after` of `now`."""
    targets = _by_target(series)
    if not targets:
        message = "no metrics were found for this job's aggregator; check that Prometheus scrapes it"
        return unusable_samples(reasons.METRICS_MISSING, message, epoch=epoch)
    newest = max(entry.at for entry in chain.from_iterable(targets.values()))
    if problem := _age_problem(newest, now, stale_after):
        return unusable_samples(*problem, epoch=epoch, at=newest)
    recent = ([e for e in entries if newest - e.at <= stale_after] for entries in targets.values())
    scraped = [entries for entries in recent if entries]
    if len(scraped) > 1:
        differing = ", ".join(_differing_labels(targets.keys()))
        message = (
            f"Prometheus has {len(scraped)} scrape targets for this job's aggregator instead of one; they "
            f"differ in the labels {differing}"
        )
        return unusable_samples(reasons.METRICS_AMBIGUOUS, message, epoch=epoch, at=newest)
    return _read(scraped[0], epoch, newest)


def _by_target(series: Iterable[Series]) -> dict[Target, list[Series]]:
    targets: dict[Target, list[Series]] = {}
    for entry in series:
        if entry.name in _KNOWN and math.isfinite(entry.at):
            labels = (pair for pair in entry.labels.items() if pair[0] not in (*OWN_LABELS, "__name__"))
            targets.setdefault(frozenset(labels), []).append(entry)
    return targets


def _differing_labels(targets: Collection[Target]) -> list[str]:
    differing = frozenset.union(*targets) - frozenset.intersection(*targets)
    return sorted({name for name, _ in differing})


def _age_problem(newest: float, now: float, stale_after: float) -> tuple[reasons.Reason, str] | None:
    age = now - newest
    if age > stale_after:
        message = (
            f"the latest Prometheus scrape of this job is {age:.0f} s old, too old to use (staleSeconds is "
            f"{stale_after:g})"
        )
        return reasons.METRICS_STALE, message
    if -age > stale_after:
        message = (
            f"the latest Prometheus scrape is {-age:.0f} s in the future; check that the clocks are "
            "synchronized"
        )
        return reasons.METRICS_FROM_THE_FUTURE, message
    return None


def _read(scraped: list[Series], epoch: int, newest: float) -> Samples:
    """Parse the series of one scrape target. Of two with the same name and labels, the newer one wins."""
    job_values: dict[str, float] = {}
    workers: dict[Pair, dict[str, float]] = {}
    losses: dict[Pair, dict[str, float]] = {}
    causes: dict[Pair, str] = {}
    for series in sorted(scraped, key=lambda entry: (entry.at, entry.name, entry.value)):
        name = series.name.removeprefix(WORKER)
        if series.labels.get("quantile", "0.5") != "0.5":
            continue
        if not series.name.startswith(WORKER):
            job_values[series.name] = series.value
            continue
        pair = _pair(series.labels)
        if pair is None:
            continue
        if name in LOSSES:
            losses.setdefault(pair, {})[name] = series.value
            causes[pair] = series.labels.get("cause", "")
        else:
            workers.setdefault(pair, {})[name] = series.value
    blocks = _count(job_values.pop(BLOCKS, math.nan)) or 0
    examples = _amount(job_values.pop(EXAMPLES, None)) or 0.0
    window = _read_window(job_values, workers, epoch, newest)
    if window.problem:
        return window
    slow = (_slow_worker(pair, causes[pair], values) for pair, values in sorted(losses.items()))
    return structs.replace(window, blocks=blocks, examples=examples, slow_workers=tuple(filter(None, slow)))


def _slow_worker(pair: Pair, cause: str, values: Mapping[str, float]) -> SlowWorker | None:
    slowdown = _positive(values.get("slowdown_ratio"))
    seconds = _amount(values.get("slow_seconds"))
    lost_seconds = _amount(values.get("lost_seconds"))
    if cause not in CURABLE or slowdown is None or seconds is None or lost_seconds is None:
        return None
    return SlowWorker(
        rank=pair[0],
        attempt=pair[1],
        cause=cause,
        slowdown=slowdown,
        seconds=seconds,
        lost_seconds=lost_seconds,
        is_confirmed=values.get("slow") == 1,
    )


def _read_window(
    job_values: Mapping[str, float], workers: Mapping[Pair, Mapping[str, float]], epoch: int, newest: float
) -> Samples:
    if not workers and (job_values.get(WINDOW_ID) == 0 or job_values.keys() == {HEARTBEAT}):
        return Samples(at=newest, epoch=epoch)
    window = _count(job_values.get(WINDOW_ID, math.nan))
    if not window:
        value = job_values.get(WINDOW_ID, "missing")
        message = f"the metric {WINDOW_ID} is {value}, but must be a positive whole number"
        return unusable_samples(reasons.METRICS_INVALID, message, epoch=epoch, at=newest)
    parsed = (_worker(pair, values) for pair, values in sorted(workers.items()))
    samples = tuple(sample for sample in parsed if sample is not None)
    if not samples:
        message = f"metrics window {window} has ended, but no worker has valid metrics for it"
        return unusable_samples(reasons.METRICS_INVALID, message, epoch=epoch, at=newest)
    return Samples(
        at=newest,
        window_id=window,
        window_iterations=_count(job_values.get(WINDOW_ITERATIONS, math.nan)) or 0,
        window_seconds=_positive(job_values.get(WINDOW_SECONDS)) or 0.0,
        iteration_p50=_positive(job_values.get(ITERATION_SECONDS)) or 0.0,
        epoch=epoch,
        workers=samples,
    )


def _worker(pair: Pair, values: Mapping[str, float]) -> WorkerSample | None:
    window = _count(values.get("window_id", math.nan))
    start = _count(values.get("start", math.nan))
    if not window or start is None:
        return None
    samples = _count(values.get("window_samples", math.nan)) or 0
    busy = _positive(values.get("busy_seconds"))
    return WorkerSample(
        rank=pair[0],
        attempt=pair[1],
        start=start,
        window_id=window,
        samples=samples if busy is not None else 0,
        busy_p50=busy if busy is not None and samples else 0.0,
        compute_p50=_amount(values.get("compute_seconds")),
        data_p50=_amount(values.get("data_seconds")),
        push_p50=_amount(values.get("push_seconds")),
        late_ratio=_share(values.get("late_ratio")),
        accepted_ratio=_share(values.get("accepted_ratio")),
        cpu_ratio=_amount(values.get("cpu_ratio")),
        run_queue_ratio=_amount(values.get("run_queue_ratio")),
        throttled_ratio=_amount(values.get("throttled_ratio")),
        extra_busy_threads=_count(values.get("extra_busy_threads", math.nan)) or 0,
    )


def _pair(labels: Mapping[str, str]) -> Pair | None:
    rank = labels.get("rank", "")
    attempt = labels.get("attempt", "")
    if _NUMBER.fullmatch(rank) and _NUMBER.fullmatch(attempt):
        return int(rank), int(attempt)
    return None


def _count(value: float) -> int | None:
    return int(value) if 0 <= value <= _MAX_COUNT and float(value).is_integer() else None


def _amount(value: float | None) -> float | None:
    return value if value is not None and 0 <= value < math.inf else None


def _positive(value: float | None) -> float | None:
    return value if value is not None and 0 < value < math.inf else None


def _share(value: float | None) -> float | None:
    return value if value is not None and 0 <= value <= 1 else None
