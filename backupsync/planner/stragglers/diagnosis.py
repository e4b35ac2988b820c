"""The diagnosis of each worker: its health state, the cause of its slowness, and an explanation."""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct, structs

from backupsync.analysis.waiting.causes import CAUSES
from backupsync.planner.stragglers.detection import (
    Measurement,
    Reading,
    WindowView,
    is_inconclusive,
    is_warm,
    required_slow_windows,
)
from backupsync.planner.stragglers.samples import WorkerSample
from backupsync.planner.stragglers.types import Cause, JobView, RankRecord, WorkerHealth
from backupsync.runtime.formatting import format_count
from backupsync.spec.stragglers import StragglerSpec

CAUSE_THRESHOLD: Final = 0.1
"""The share of the step time by which throttling or contention must exceed the peers' to be the cause. Less
explains too little, so the phase that is furthest behind is named instead.
"""
_PHASE_NAMES: Final[dict[Cause, str]] = {
    "data": "loading a mini-batch",
    "compute": "computing",
    "push": "transferring parameters and gradients",
}


class Context(Struct, frozen=True, kw_only=True):
    """The inputs for diagnosing and remediating the workers, already updated for the latest window."""

    spec: StragglerSpec
    job: JobView
    window: WindowView
    readings: Sequence[Reading]
    records: Mapping[int, RankRecord]
    windows_left: float | None
    all_slow: bool
    now: float
    fault_domains: Mapping[int, str]
    lost_seconds: Mapping[int, float] = {}
    """Under the rule BreakEven, each slow worker's lost time with those that would be replaced with it."""

    def measure(self, rank: int) -> Measurement | None:
        """Return how a rank's step time compares with its peers', or None if it cannot be compared."""
        return self.window.measures.get(rank)

    def is_straggler(self, rank: int) -> bool:
        """Whether a rank has been slow for long enough and, unlike `RankRecord.straggler`, still is."""
        measure = self.measure(rank)
        record = self.records.get(rank)
        if measure is None or record is None or not measure.slow_and_late:
            return False
        return record.streak >= required_slow_windows(self.window, record)


def diagnose(ctx: Context, reading: Reading) -> WorkerHealth:
    """Return whether one worker is healthy or slow, and why, from its step times and its peers'."""
    record = ctx.records.get(reading.member.rank)
    measure = ctx.measure(reading.member.rank)
    if measure is None or record is None:
        return _diagnose_unmeasured(ctx, reading, record)
    base = WorkerHealth(
        rank=record.rank,
        attempt=record.attempt,
        state="Healthy",
        ratio=measure.ratio,
        streak=record.streak,
        patience=required_slow_windows(ctx.window, record),
        reason=_describe_busy_time(measure),
    )
    if record.straggler:
        return _diagnose_straggler(ctx, reading, record, measure, base)
    if not measure.slow:
        return base
    return _with_cause(
        ctx, reading, structs.replace(base, state="Slow", reason=_describe_slow(ctx, measure, record))
    )


def _diagnose_unmeasured(ctx: Context, reading: Reading, record: RankRecord | None) -> WorkerHealth:
    spec = ctx.spec
    base = WorkerHealth(
        rank=reading.member.rank,
        attempt=reading.member.attempt,
        state="Uncertain",
        streak=record.streak if record else 0,
        patience=ctx.window.patience,
        reason=reading.why_unmeasured,
    )
    if not is_warm(spec, reading, record):
        completed = min(record.warm, spec.warm_up_windows) if record and reading.is_process_of(record) else 0
        text = (
            f"it is still warming up ({completed} of {spec.warm_up_windows} metrics windows have passed "
            "since it started)"
        )
        if reading.why_unmeasured and reading.sample is None:
            text += f", and {reading.why_unmeasured}"
        guard = "WarmUp"
        verdict = structs.replace(base, state="WarmingUp", reason=text)
    elif reading.why_unmeasured:
        guard = "NoFigures"
        verdict = base
    else:
        guard = "MinimumPeers"
        others = ctx.window.measured_count - 1
        peers = "1 other worker" if others == 1 else f"{others} other workers"
        text = (
            f"only {peers} can be compared with it, but stragglers.minimumPeers requires {spec.minimum_peers}"
        )
        verdict = structs.replace(base, reason=text)
    if record is not None and record.straggler:
        text = f"previously identified as a straggler; {verdict.reason}"
        return structs.replace(verdict, guard=guard, reason=text)
    return verdict


def _diagnose_straggler(
    ctx: Context, reading: Reading, record: RankRecord, measure: Measurement, base: WorkerHealth
) -> WorkerHealth:
    if ctx.all_slow and is_inconclusive(measure, record):
        text = (
            f"{base.reason}; it stays a straggler because all workers are slow now (its peers took "
            f"{record.peers:.3g} s when it was last slow)"
        )
        return structs.replace(base, state="Straggler", reason=text)
    if record.calm:
        calm = f"{record.calm} of the {format_count(ctx.spec.recovery.windows, 'metrics window')}"
        text = (
            f"{base.reason}; it has been as fast as its peers again for {calm} needed to count as recovered"
        )
        return structs.replace(base, state="Recovering", reason=text)
    if ctx.is_straggler(record.rank):
        text = f"{_over_threshold(measure)}, for {format_count(record.streak, 'metrics window')} in a row"
    elif measure.slow:
        text = _describe_slow(ctx, measure, record)
    else:
        text = f"{base.reason}; it is no longer slow, but not yet as fast as its peers"
    return _with_cause(ctx, reading, structs.replace(base, state="Straggler", reason=text))


def _with_cause(ctx: Context, reading: Reading, verdict: WorkerHealth) -> WorkerHealth:
    if reading.sample is None:
        return verdict
    healthy = {rank for rank, measure in ctx.window.measures.items() if not measure.slow}
    healthy.discard(verdict.rank)  # a straggler may be below the threshold without having recovered
    peers = [peer.sample for peer in ctx.readings if peer.sample is not None and peer.member.rank in healthy]
    cause, description = cause_of(reading.sample, peers)
    if not cause:
        return verdict
    title, remedy = CAUSES[cause]
    reason = f"{verdict.reason}; {title}: {description} (remedy: {remedy})"
    return structs.replace(verdict, cause=cause, reason=reason)


def _describe_slow(ctx: Context, measure: Measurement, record: RankRecord) -> str:
    window = ctx.window
    if measure.slow_and_late:
        return (
            f"{_over_threshold(measure)}, for {record.streak} of the "
            f"{required_slow_windows(window, record)} metrics windows in a row that make it a straggler"
        )
    if measure.late is None:
        return f"{_over_threshold(measure)}, but it is unknown how often its gradient is late"
    return (
        f"{_over_threshold(measure)}, but its gradient is late in only {measure.late:.0%} of iterations (a "
        f"straggler's is late in over {window.late_limit:.0%})"
    )


def _over_threshold(measure: Measurement) -> str:
    return f"{_describe_busy_time(measure)} and above the threshold of {measure.limits.slow:.3g} s"


def _describe_busy_time(measure: Measurement) -> str:
    return (
        f"it takes {measure.busy:.3g} s per mini-batch, {measure.ratio:.2f} times the median of its peers "
        f"({measure.limits.median:.3g} s)"
    )


def cause_of(sample: WorkerSample, peers: Sequence[WorkerSample]) -> tuple[Cause, str]:
    """Return why a worker is slow, if known. Throttling and contention come first, as users can fix them."""
    throttled = _finite(peer.throttled_ratio for peer in peers)
    contended = _finite(_contention_ratio(peer) for peer in peers)
    shares: tuple[tuple[Cause, float | None, list[float], str], ...] = (
        ("throttling", sample.throttled_ratio, throttled, "it is throttled by its CPU limit"),
        ("contention", _contention_ratio(sample), contended, "it waits for a CPU that other processes use"),
    )
    # The waits of several threads add up, so a share can exceed 1.
    candidates = [
        (share - _median(others), cause, f"{text} for {min(share, 1):.0%} of its working time")
        for cause, share, others, text in shares
        if share is not None and share - _median(others) > CAUSE_THRESHOLD
    ]
    if candidates:
        _, main_cause, description = max(candidates)
        return main_cause, description
    return _phase_furthest_behind(sample, peers)


def _contention_ratio(sample: WorkerSample) -> float | None:
    """Return the share of a step spent waiting for a CPU. The run-queue delay also includes throttling."""
    run_queue_ratio = sample.run_queue_ratio
    throttled_ratio = sample.throttled_ratio
    if run_queue_ratio is None or throttled_ratio is None or not math.isfinite(throttled_ratio):
        return run_queue_ratio
    return max(0.0, run_queue_ratio - throttled_ratio)


def _phase_furthest_behind(sample: WorkerSample, peers: Sequence[WorkerSample]) -> tuple[Cause, str]:
    parts: tuple[tuple[Cause, float | None, list[float]], ...] = (
        ("compute", sample.compute_p50, _finite(peer.compute_p50 for peer in peers)),
        ("data", sample.data_p50, _finite(peer.data_p50 for peer in peers)),
        ("push", sample.push_p50, _finite(peer.push_p50 for peer in peers)),
    )
    excess = [
        (seconds - _median(others), cause, seconds, _median(others))
        for cause, seconds, others in parts
        if seconds is not None and others
    ]
    if not excess or max(excess)[0] <= 0:
        return "", ""
    _, cause, seconds, usual = max(excess)
    return cause, f"{_PHASE_NAMES[cause]} takes {seconds:.3g} s, compared with {usual:.3g} s on its peers"


def _finite(values: Iterable[float | None]) -> list[float]:
    return [value for value in values if value is not None and math.isfinite(value)]


def _median(values: Sequence[float]) -> float:
    return statistics.median(values) if values else 0.0
