"""What `explain` says about straggler detection: the rule's limits, and each worker's health."""

import math
from collections.abc import Iterable, Iterator
from typing import Final

from backupsync import reasons
from backupsync.analysis.waiting.slow_workers import LASTING_SECONDS
from backupsync.planner.lifecycle.state.descriptions import can_detect
from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync.planner.stragglers.detection import detection_latency, window_length, windows_needed
from backupsync.protocol.status_fields import Member
from backupsync.runtime.formatting import format_duration, format_ranks
from backupsync.spec.stragglers import FULL_BATCH_SHARE, StragglerRule, StragglerSpec

_SAMPLES_MARGIN: Final = 2
"""Below this multiple of `window.samples` mini-batches, many windows have too few and are ignored."""
STRAGGLER_EVENTS: Final = (
    reasons.SPLIT_CHANGED,
    reasons.STRAGGLER_DETECTED,
    reasons.STRAGGLER_RECOVERED,
    reasons.STRAGGLER_RESTARTED,
    reasons.STRAGGLER_SURGED,
    reasons.REPLACEMENT_PENDING,
    reasons.STRAGGLER_DELETED,
    reasons.STRAGGLER_DRY_RUN,
    reasons.STRAGGLER_REPLACED,
    reasons.SURGE_CANCELLED,
    reasons.CANDIDATE_FAILED,
    reasons.STRAGGLER_FOLLOWS_RANK,
    reasons.STRAGGLER_BUDGET_EXHAUSTED,
    reasons.STRAGGLERS_JOB_WIDE,
    reasons.TOO_SHORT_TO_JUDGE,
    reasons.CPU_OVERSUBSCRIBED,
    reasons.SHARD_SLOW,
    reasons.SHARD_BUDGET_EXHAUSTED,
)
EVENTS_SHOWN: Final = 12


def describe_break_even(settings: StragglerSpec, total: int, price: float, *, paused: bool) -> Iterator[str]:
    """Yield a line on the mode, and on when a replacement pays; its `price` is 0 if unknown."""
    mode = _describe_mode(settings, paused=paused)
    if not can_detect(settings, total, StragglerRule.BREAK_EVEN):
        yield f"stragglers: {mode}; detection is off, because the job has only one worker"
        return
    cost = "twice as much time as a new pod costs"
    if price:
        cost = f"{PRICE_MULTIPLE * price:,.0f} s, which is twice the {price:,.0f} s that a new pod costs"
    yield (
        f"stragglers: rule BreakEven, {mode}; a replacement pays once a worker has been slow for "
        f"{format_duration(LASTING_SECONDS)} and has cost the job {cost}"
    )


def _describe_mode(settings: StragglerSpec, *, paused: bool) -> str:
    return f"mode {settings.mode}" + (", paused by an annotation on the job" if paused else "")


def describe_detection(
    settings: StragglerSpec, workers: int, backups: int, iterations_per_second: float, *, paused: bool
) -> Iterator[str]:
    """Yield lines on how the rule Threshold detects slow workers, and how fast if the rate is not 0."""
    limits = _describe_limits(settings, backups, iterations_per_second, paused=paused)
    yield next(limits)  # the mode and the windows, which are shown even if detection is off
    if not can_detect(settings, workers + backups):
        yield (
            f"stragglers: detection is off, because the job has {workers + backups} workers and "
            f"stragglers.minimumPeers requires {settings.minimum_peers} others to compare each worker with"
        )
        return
    yield from limits
    yield from _describe_peers(settings, workers + backups)
    yield from _describe_samples(settings, iterations_per_second)


def _describe_limits(
    settings: StragglerSpec, backups: int, iterations_per_second: float, *, paused: bool
) -> Iterator[str]:
    mode = _describe_mode(settings, paused=paused)
    window = settings.window
    windows = f"at least {window.iterations} iterations and {format_duration(window.seconds)} each"
    if not (math.isfinite(iterations_per_second) and iterations_per_second > 0):
        yield f"stragglers: {mode}; workers are compared over metrics windows of {windows}"
        return
    seconds = 1.0 / iterations_per_second
    length = format_duration(window_length(settings, seconds))
    yield (
        f"stragglers: {mode}; workers are compared over metrics windows of {length} at the current "
        f"{seconds:.3g} s per iteration ({windows})"
    )
    slack = f"at most {backups} of the workers are" if backups else "no worker is"
    patience = settings.patience
    with_slack = format_duration(detection_latency(settings, seconds, slack=True))
    without_slack = format_duration(detection_latency(settings, seconds, slack=False))
    from_start = format_duration(windows_needed(settings, backups) * window_length(settings, seconds))
    yield (
        f"stragglers: a worker that becomes slow is detected within {with_slack} (the current metrics window "
        f"and {patience.with_slack} more) if {slack} slow, and otherwise within {without_slack} (the current "
        f"window and {patience.without_slack} more); a new worker first warms up for "
        f"{settings.warm_up_windows} windows, so one that is slow from its start is detected after "
        f"{from_start}"
    )


def _describe_peers(settings: StragglerSpec, total: int) -> Iterator[str]:
    if total == settings.minimum_peers + 1:
        yield (
            f"stragglers: with only {total} workers and minimumPeers {settings.minimum_peers}, detection "
            f"needs metrics from every worker; it pauses for {settings.warm_up_windows} metrics windows "
            "after any worker starts, restarts or is replaced, and whenever a worker's metrics are missing"
        )


def _describe_samples(settings: StragglerSpec, iterations_per_second: float) -> Iterator[str]:
    """Yield a warning if workers complete too few mini-batches per window to be compared."""
    iterations = float(settings.window.iterations)
    if math.isfinite(iterations_per_second) and iterations_per_second > 0:
        iterations = max(iterations, settings.window.seconds * iterations_per_second)
    completed = iterations / FULL_BATCH_SHARE
    advised_iterations = _SAMPLES_MARGIN * FULL_BATCH_SHARE * settings.window.samples
    if _SAMPLES_MARGIN * settings.window.samples > completed:
        yield (
            f"stragglers: each worker completes about {completed:.3g} mini-batches per metrics window, but "
            f"window.samples requires {settings.window.samples}, so many windows are skipped and detection "
            f"takes longer; set window.iterations to {advised_iterations} to avoid this"
        )


def describe_health(workers: Iterable[Member]) -> Iterator[str]:
    """Describe the health of every rank, grouping ranks with the same result."""
    by_result: dict[tuple[str, str], list[Member]] = {}
    for health in workers:
        reason = "" if health.verdict == "Healthy" else health.reason
        by_result.setdefault((health.verdict, reason), []).append(health)
    for (state, reason), group in by_result.items():
        who = f"worker {group[0].rank} (attempt {group[0].attempt})"
        if len(group) > 1:
            who = f"workers {format_ranks(health.rank for health in group)}"
        yield f"{who}: {state}" + (f": {reason}" if reason else "")
