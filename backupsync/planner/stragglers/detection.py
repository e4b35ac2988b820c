"""The detection rule: which workers are slow within one window, and which stay slow across windows."""

import math
import statistics
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct, structs

from backupsync.planner.stragglers.samples import Samples, WorkerSample
from backupsync.planner.stragglers.types import JobView, MemberView, RankRecord, StragglerHistory
from backupsync.spec.stragglers import LateSpec, StragglerRule, StragglerSpec

MAD_TO_DEVIATION: Final = 1.4826
"""Converts a median absolute deviation (MAD) to the standard deviation of a normal distribution."""
MAX_PLACES: Final = 2
"""Under the rule Threshold, two slow nodes suffice to show that the cause is the worker."""


class Reading(Struct, frozen=True, kw_only=True):
    """One worker's metrics for the latest window. One without data counts neither for nor against it."""

    member: MemberView
    start: int = 0
    """The worker's restarts in place, by the status or the metrics, whichever has more."""
    sample: WorkerSample | None = None
    """None if the worker did not take part in the window."""
    why_unmeasured: str = ""

    def is_process_of(self, record: RankRecord) -> bool:
        """Whether the worker has been neither replaced nor restarted since `record`."""
        return (record.attempt, record.start) == (self.member.attempt, self.start)


def assessed_members(job: JobView) -> dict[int, MemberView]:
    """Return each rank's newest worker that is not a candidate."""
    by_attempt = sorted(job.members, key=lambda member: member.attempt)
    return {member.rank: member for member in by_attempt if not member.candidate}


def readings_of(spec: StragglerSpec, job: JobView, samples: Samples) -> tuple[Reading, ...]:
    """Return the latest metrics of the assessed workers, ordered by rank."""
    by_worker = {(sample.rank, sample.attempt): sample for sample in samples.workers}
    return tuple(
        _reading(spec, member, by_worker.get((rank, member.attempt)), samples.window_id)
        for rank, member in sorted(assessed_members(job).items())
    )


def _reading(
    spec: StragglerSpec, member: MemberView, sample: WorkerSample | None, latest_window_id: int
) -> Reading:
    if sample is None:
        return Reading(member=member, start=member.start, why_unmeasured="it has no metrics")
    if sample.start < member.start:
        why = "its metrics are from before its restart"
        return Reading(member=member, start=member.start, why_unmeasured=why)
    if sample.window_id != latest_window_id:
        current = f"the current metrics window is {latest_window_id}"
        why = f"its latest metrics are from window {sample.window_id}, but {current}"
        return Reading(member=member, start=sample.start, why_unmeasured=why)
    why = _why_unmeasured(spec, member, sample)
    return Reading(member=member, start=sample.start, sample=sample, why_unmeasured=why)


def _why_unmeasured(spec: StragglerSpec, member: MemberView, sample: WorkerSample) -> str:
    if not member.ready:
        return member.why_not_ready
    if sample.samples < 1 or not (math.isfinite(sample.busy_p50) and sample.busy_p50 > 0):
        return "it completed no mini-batch in this metrics window"
    # A very slow worker completes few mini-batches. If it is nearly always late, few samples are enough.
    is_always_late = sample.late_ratio is not None and sample.late_ratio > spec.late.maximum
    if sample.samples < spec.window.samples and not is_always_late:
        return (
            f"it completed {sample.samples} mini-batches in this metrics window, too few to measure its "
            f"speed (stragglers.window.samples requires {spec.window.samples})"
        )
    return ""


class BusyTimeLimits(Struct, frozen=True):
    """The step times, in seconds, above which one worker is slow and below which it has recovered."""

    median: float
    slow: float
    recovered: float
    """At or below this, a straggler counts as being as fast as its peers."""


class Measurement(Struct, frozen=True, kw_only=True):
    """How one worker's step time compares with its peers' in one metrics window."""

    busy: float
    limits: BusyTimeLimits
    slow: bool
    late: float | None
    """The fraction of iterations in which the worker's gradient was late; None if unknown."""
    slow_and_late: bool | None
    """Without slack, being slow suffices. None if the answer depends on a lateness that is unknown."""

    @property
    def ratio(self) -> float:
        """The worker's median step time divided by the median of its peers."""
        return self.busy / self.limits.median

    @property
    def recovered(self) -> bool:
        """Whether the worker is as fast as its peers."""
        return self.busy <= self.limits.recovered


class WindowView(Struct, frozen=True, kw_only=True):
    """The comparison of all workers' step times in one metrics window."""

    measures: Mapping[int, Measurement]
    measured_count: int
    """The number of warmed-up workers with a known speed, even if they are too few to compare."""
    slow_count: int
    """The number of slow workers, including those that were last seen slow and have no data now."""
    slack: bool
    """Whether the backup workers that can train cover for all slow workers."""
    patience: int
    """For how many windows in a row a worker must now be slow to become a straggler."""
    urgent_patience: int
    """The patience for a worker that was detected while the job had no slack."""
    late_limit: float


def measure_window(
    spec: StragglerSpec, job: JobView, readings: Sequence[Reading], records: Mapping[int, RankRecord]
) -> WindowView:
    """Compare each live, warmed-up worker's step time in one metrics window with the other workers'.

    The median and the median absolute deviation (MAD) are those of the others. With the settings of
    `spec.slow`, a worker is slow if its median step time exceeds max(ratio × median, median + deviations ×
    1.4826 × MAD, median + floor). With those of `spec.late`, it is also late if the fraction of its gradients
    that are late exceeds min(maximum, max(minimum, factor × (b + 1) / (N + b))).
    """
    measured = {
        reading.member.rank: reading
        for reading in readings
        if not reading.why_unmeasured
        and reading.sample is not None
        and is_warm(spec, reading, records.get(reading.member.rank))
    }
    comparable = measured if len(measured) > spec.minimum_peers else {}
    by_time = limits_of(spec, map(_busy, comparable.values()))
    limits = {
        rank: by_time[_busy(reading)] for rank, reading in comparable.items() if not _is_excused(job, reading)
    }
    slow_count = sum(_busy(measured[rank]) > limit.slow for rank, limit in limits.items())
    if limits:
        slow_count += _count_slow_without_data(readings, records, limits)
    catching_up = sum(reading.member.is_catching_up for reading in readings)
    has_slack = slow_count <= max(0, job.backups - catching_up)
    late_limit = late_limit_of(spec.late, job.workers, job.backups)
    return WindowView(
        measures={
            rank: _measure(measured[rank], limit, late_limit if has_slack else None)
            for rank, limit in limits.items()
        },
        measured_count=len(measured),
        slow_count=slow_count,
        slack=has_slack,
        patience=spec.patience.with_slack if has_slack else spec.patience.without_slack,
        urgent_patience=spec.patience.without_slack,
        late_limit=late_limit,
    )


def _is_excused(job: JobView, reading: Reading) -> bool:
    """Whether the rule BreakEven ignores a worker's own busy thread, which a new pod would run too."""
    has_busy_thread = reading.sample is not None and reading.sample.extra_busy_threads > 0
    return has_busy_thread and job.rule is StragglerRule.BREAK_EVEN


def required_slow_windows(window: WindowView, record: RankRecord) -> int:
    """Return the number of consecutive slow metrics windows that make this rank a straggler."""
    return min(window.patience, window.urgent_patience) if record.urgent else window.patience


def is_warm(spec: StragglerSpec, reading: Reading, record: RankRecord | None) -> bool:
    """Whether a worker has finished warming up since it last started."""
    if record is None or not reading.is_process_of(record):
        return False
    return record.warm > spec.warm_up_windows


def limits_of(spec: StragglerSpec, busy: Iterable[float]) -> dict[float, BusyTimeLimits]:
    """Map each step time to its thresholds, which come from the other times, so `busy` needs two or more."""
    ordered = sorted(busy)
    # The leave-one-out median has at most three values, so sort distances per median, not per worker.
    distances: dict[float, list[float]] = {}
    limits = {}
    for seconds in ordered:
        median = statistics.median(_without(ordered, seconds))
        if median not in distances:
            distances[median] = sorted(abs(other - median) for other in ordered)
        mad = statistics.median(_without(distances[median], abs(seconds - median)))
        limits[seconds] = _limits(spec, median, mad)
    return limits


def _limits(spec: StragglerSpec, median: float, mad: float) -> BusyTimeLimits:
    slow = max(
        spec.slow.ratio * median,
        median + spec.slow.deviations * MAD_TO_DEVIATION * mad,
        median + spec.slow.floor_seconds,
    )
    # Scale the recovery threshold with whichever limit applies. Otherwise a worker that is slow only by the
    # floor could never recover by the ratio.
    recovery_fraction = (spec.recovery.ratio - 1) / (spec.slow.ratio - 1)
    return BusyTimeLimits(median, slow, median + recovery_fraction * (slow - median))


def late_limit_of(late: LateSpec, workers: int, backups: int) -> float:
    """Return the fraction of iterations in which a slow worker must be late to become a straggler."""
    # In each iteration, b + 1 gradients are late even if all workers are equally fast.
    ordinary = (backups + 1) / max(1, workers + backups)
    return min(late.maximum, max(late.minimum, late.factor * ordinary))


def _count_slow_without_data(
    readings: Sequence[Reading], records: Mapping[int, RankRecord], limits: Mapping[int, BusyTimeLimits]
) -> int:
    """Count the workers that were last seen slow, and cannot be measured in this window.

    If they counted as healthy, replacements would resume in the middle of a job-wide slowdown.
    """
    unmeasured = [reading.member.rank for reading in readings if reading.member.rank not in limits]
    return sum(rank in records and records[rank].streak > 0 for rank in unmeasured)


def _measure(reading: Reading, limits: BusyTimeLimits, late_limit: float | None) -> Measurement:
    """Compare a worker with its limits. Without a `late_limit`, every slow worker counts as late."""
    busy = _busy(reading)
    is_slow = busy > limits.slow
    late_ratio = reading.sample.late_ratio if reading.sample is not None else None
    if late_ratio is not None and not math.isfinite(late_ratio):
        late_ratio = None
    slow_and_late: bool | None = is_slow
    if is_slow and late_limit is not None:
        slow_and_late = None if late_ratio is None else late_ratio > late_limit
    return Measurement(busy=busy, limits=limits, slow=is_slow, late=late_ratio, slow_and_late=slow_and_late)


def _busy(reading: Reading) -> float:
    return reading.sample.busy_p50 if reading.sample is not None else 0.0


def _without(ordered: Sequence[float], value: float) -> list[float]:
    index = bisect_left(ordered, value)
    return [*ordered[:index], *ordered[index + 1 :]]


def is_fresh(samples: Samples, history: StragglerHistory) -> bool:
    """Whether `samples` are from a metrics window that `history` has not counted yet."""
    newest = (samples.epoch, samples.window_id)
    return samples.window_id > 0 and newest != (history.epoch, history.window_id)


def advance_window(
    spec: StragglerSpec,
    job: JobView,
    samples: Samples,
    history: StragglerHistory,
    readings: Sequence[Reading],
) -> StragglerHistory:
    """Count each worker's warm-up and missed windows. A resize or a new aggregator resets the counts."""
    is_resized = (history.workers, history.backups) != (job.workers, job.backups)
    # Each aggregator numbers its windows from 1, so a lower number also means a new aggregator.
    must_reset = is_resized or samples.epoch != history.epoch or samples.window_id < history.window_id
    skipped = 0 if must_reset else samples.window_id - history.window_id - 1
    ranks = {record.rank: record for record in history.ranks if record.rank < job.workers + job.backups}
    for reading in readings:
        record = _current_record(reading, ranks.get(reading.member.rank))
        record = _reset_counts(record) if must_reset else _skip_windows(spec, record, skipped)
        if reading.sample is not None:
            record = structs.replace(record, warm=min(record.warm, spec.warm_up_windows) + 1)
        ranks[record.rank] = record
    return structs.replace(
        history,
        epoch=samples.epoch,
        window_id=samples.window_id,
        windows=history.windows + 1,
        workers=job.workers,
        backups=job.backups,
        ranks=tuple(ranks[rank] for rank in sorted(ranks)),
        baseline=0.0 if is_resized else history.baseline,
        baseline_windows=0 if is_resized else history.baseline_windows,
    )


def count_window(
    spec: StragglerSpec,
    job: JobView,
    window: WindowView,
    readings: Sequence[Reading],
    history: StragglerHistory,
) -> StragglerHistory:
    """Count each rank's slow or normal windows, and mark those that have become stragglers."""
    members = {reading.member.rank: reading.member for reading in readings}
    are_all_slow = all_slow(job, history)
    ranks = tuple(
        _update_record(spec, job, window, record, members.get(record.rank), are_all_slow=are_all_slow)
        for record in history.ranks
    )
    return structs.replace(history, ranks=ranks)


def all_slow(job: JobView, history: StragglerHistory) -> bool:
    """Whether the whole job is slow, so that a straggler can match its peers without having recovered."""
    return job.oversubscribed or history.breaker_open


def is_inconclusive(measure: Measurement, record: RankRecord) -> bool:
    """Whether a straggler seems to have recovered only because its peers have slowed down too."""
    if not record.straggler or measure.slow or not measure.recovered:
        return False
    return measure.busy > record.peers * measure.limits.recovered / measure.limits.median


def place_of(job: JobView, member: MemberView) -> str:
    """Return where a worker is slow: its node, or `attempt <n>` if the nodes are unknown."""
    return member.node if job.nodes_known else f"attempt {member.attempt}"


def windows_ahead(spec: StragglerSpec, job: JobView, samples: Samples) -> float | None:
    """Return the number of metrics windows until training ends, or None if it is unknown."""
    if job.iterations_left is None or samples.iteration_mean <= 0:
        return None
    length = max(spec.window.iterations, spec.window.seconds / samples.iteration_mean)
    return job.iterations_left / length


def windows_needed(spec: StragglerSpec, backups: int) -> int:
    """Return how many metrics windows it takes to detect a worker that is slow from its start."""
    patience = spec.patience.with_slack if backups else spec.patience.without_slack
    return spec.warm_up_windows + patience


def max_gap(spec: StragglerSpec) -> int:
    """Return how many metrics windows in a row a worker may lack data and keep its slow-window count."""
    return spec.patience.without_slack


def _current_record(reading: Reading, record: RankRecord | None) -> RankRecord:
    """Return the record for the current process. A new one's counts begin again, but it stays marked."""
    member = reading.member
    if record is None:
        return RankRecord(rank=member.rank, attempt=member.attempt, start=reading.start)
    if reading.is_process_of(record):
        return record
    return structs.replace(
        _reset_counts(record),
        attempt=member.attempt,
        start=reading.start,
        was_fast=False,
        restarted=record.restarted and record.attempt == member.attempt,
    )


def _reset_counts(record: RankRecord) -> RankRecord:
    return structs.replace(record, warm=0, missed=0, streak=0, calm=0)


def _skip_windows(spec: StragglerSpec, record: RankRecord, skipped: int) -> RankRecord:
    missed = record.missed + max(0, skipped)
    if missed > max_gap(spec):
        return structs.replace(record, missed=missed, streak=0, calm=0)
    return structs.replace(record, missed=missed)


def _update_record(
    spec: StragglerSpec,
    job: JobView,
    window: WindowView,
    record: RankRecord,
    member: MemberView | None,
    *,
    are_all_slow: bool,
) -> RankRecord:
    measure = window.measures.get(record.rank)
    if measure is None or member is None or measure.slow_and_late is None:
        return _skip_windows(spec, record, 1)
    if are_all_slow and is_inconclusive(measure, record):
        return _skip_windows(spec, record, 1)
    record = structs.replace(_update_streaks(measure, record), missed=0)
    # The break-even rule notes places and recoveries itself.
    thresholds_decide = job.rule is StragglerRule.THRESHOLD
    if record.streak >= required_slow_windows(window, record) and measure.slow_and_late:
        place = place_of(job, member) if thresholds_decide else ""
        return _mark_straggler(record, place, urgent=not window.slack)
    if thresholds_decide and record.straggler and record.calm >= spec.recovery.windows:
        return structs.replace(
            record, straggler=False, urgent=False, calm=0, restarted=False, places=(), told=()
        )
    return record


def _update_streaks(measure: Measurement, record: RankRecord) -> RankRecord:
    if measure.slow_and_late:
        return structs.replace(record, streak=record.streak + 1, calm=0, peers=measure.limits.median)
    if not record.straggler:
        return structs.replace(record, streak=0)
    if not measure.slow and measure.recovered:
        return structs.replace(record, streak=0, calm=record.calm + 1)
    return structs.replace(record, calm=0)  # between the thresholds: neither slow nor recovered


def _mark_straggler(record: RankRecord, place: str, *, urgent: bool) -> RankRecord:
    is_new_place = place and place not in record.places
    places = (*record.places, place)[-MAX_PLACES:] if is_new_place else record.places
    return structs.replace(record, straggler=True, urgent=record.urgent or urgent, places=places)


def window_length(spec: StragglerSpec, iteration_seconds: float) -> float:
    """Return the seconds that a window lasts. Raises ValueError unless `iteration_seconds` is positive."""
    if not (math.isfinite(iteration_seconds) and iteration_seconds > 0):
        raise ValueError(f"iteration_seconds = {iteration_seconds!r}: must be a positive number of seconds")
    iterations = max(spec.window.iterations, math.ceil(spec.window.seconds / iteration_seconds))
    return iterations * iteration_seconds


def detection_latency(spec: StragglerSpec, iteration_seconds: float, slack: bool) -> float:
    """Return the longest time from a slowdown to its detection, without warm-up and the metrics' delay.

    Raises ValueError unless `iteration_seconds`, during the slowdown, is positive.
    """
    patience = spec.patience.with_slack if slack else spec.patience.without_slack
    return (patience + 1) * window_length(spec, iteration_seconds)
