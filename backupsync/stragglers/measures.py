"""The rule within one window: who is slow against its peers, and who is late.

    slow = busy p50 > max(ratio × median, median + deviations × 1.4826 × MAD, median + floor)
    late = late share > min(maximum, max(minimum, factor × (b + 1) / (N + b)))

Median and MAD (the median distance from the median; × 1.4826 it estimates a standard deviation) are those of
the peers: the worker itself is left out, so that one in a small job does not move its own limit.

Which sample speaks for which member, and of which speed: the first look at a window.

A sample counts for the attempt and the start that it measured, and for the newest window alone. Where none
does, the window says nothing of the worker: that neither accuses nor acquits it.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct

from backupsync.spec.stragglers import LateSpec, StragglerSpec
from backupsync.stragglers.samples import Samples, WorkerSample
from backupsync.stragglers.types import MemberView, RankRecord, Scene

MAD_TO_DEVIATION: Final = 1.4826
"""For normally distributed times MAD × this is their standard deviation."""


class Reading(Struct, frozen=True, kw_only=True):
    """One member in the newest window."""

    member: MemberView
    start: int = 0
    """Its restarts in place, by whoever knows of more: planner or aggregator."""
    sample: WorkerSample | None = None
    """What the window says of it; None where it took no part."""
    gap: str = ""
    """Why the window says nothing of its speed; empty where it does."""


def readings_of(spec: StragglerSpec, scene: Scene, samples: Samples) -> tuple[Reading, ...]:
    """Return a reading of every member that is no candidate, by rank."""
    said = {(w.rank, w.attempt): w for w in samples.workers}
    members = {m.rank: m for m in sorted(scene.members, key=lambda m: m.attempt) if not m.candidate}
    return tuple(
        _reading(spec, members[rank], said.get((rank, members[rank].attempt)), samples.window_id)
        for rank in sorted(members)
    )


def _reading(spec: StragglerSpec, member: MemberView, said: WorkerSample | None, newest: int) -> Reading:
    if said is None:
        return Reading(member=member, start=member.start, gap="there are no figures of it")
    if said.start < member.start:
        return Reading(member=member, start=member.start, gap="its figures are from before its restart")
    if said.window_id != newest:
        gap = f"it took no part in window {newest}: its figures are of window {said.window_id}"
        return Reading(member=member, start=said.start, gap=gap)
    return Reading(member=member, start=said.start, sample=said, gap=_gap(spec, member, said))


def _gap(spec: StragglerSpec, member: MemberView, said: WorkerSample) -> str:
    if not member.ready:
        return "it is not live"
    if said.samples < 1 or not (math.isfinite(said.busy_p50) and said.busy_p50 > 0):
        return "no mini-batch of it ran to its end in the window"
    # Who is very slow has few that run to their end: late nearly always, it need not hide behind that.
    always_late = said.late_ratio is not None and said.late_ratio > spec.late.maximum
    if said.samples < spec.window.samples and not always_late:
        return (
            f"{said.samples} mini-batches of it ran to their end in the window, and window.samples asks for "
            f"{spec.window.samples}"
        )
    return ""


class Limits(Struct, frozen=True):
    """Seconds of busy time that one worker is held to."""

    median: float
    """The median of its peers."""
    slow: float
    """Above: it is slow."""
    recovered: float
    """Up to this a straggler is as fast as its peers."""


class Measure(Struct, frozen=True, kw_only=True):
    """One worker in one window."""

    busy: float
    limits: Limits
    slow: bool
    late: float | None
    """Share of iterations in which it was the N-th, dropped or missing."""
    guilty: bool | None
    """Slow, and late enough for it to matter; None where nobody knows how late."""

    @property
    def ratio(self) -> float:
        """Busy time over the median of the peers."""
        return self.busy / self.limits.median

    @property
    def recovered(self) -> bool:
        """As fast as its peers."""
        return self.busy <= self.limits.recovered


class WindowView(Struct, frozen=True, kw_only=True):
    """One window as a whole."""

    measures: Mapping[int, Measure]
    """Of every worker that can be judged, by rank."""
    judged: int
    """Workers whose speed the window tells, too few as they may be."""
    slow: int
    """Workers that are slow, and those that were when last heard of and are silent now."""
    slack: bool
    """No more are slow than b: training does not wait for them."""
    patience: int
    """K: windows in a row that make a straggler at present."""
    hurry: int
    """K of those that were named while there was no slack."""
    late_limit: float


def measured(
    spec: StragglerSpec, scene: Scene, readings: Sequence[Reading], records: Mapping[int, RankRecord]
) -> WindowView:
    """Measure every worker that is warm, live and told of, against the others that are."""
    known = {
        r.member.rank: r
        for r in readings
        if not r.gap and r.sample is not None and warm(spec, r, records.get(r.member.rank))
    }
    judged = known if len(known) > spec.minimum_peers else {}
    by_time = limits_of(spec, map(_busy, judged.values()))
    limits = {rank: by_time[_busy(reading)] for rank, reading in judged.items()}
    slow = sum(_busy(known[rank]) > limit.slow for rank, limit in limits.items())
    slow += _silent(readings, records, limits) if limits else 0
    slack = slow <= scene.backups
    late_limit = late_limit_of(spec.late, scene.workers, scene.backups)
    return WindowView(
        measures={
            rank: _measure(known[rank], limit, late_limit if slack else None)
            for rank, limit in limits.items()
        },
        judged=len(known),
        slow=slow,
        slack=slack,
        patience=spec.patience.with_slack if slack else spec.patience.without_slack,
        hurry=spec.patience.without_slack,
        late_limit=late_limit,
    )


def patience_with(window: WindowView, record: RankRecord) -> int:
    """K, as it stands for one rank."""
    return min(window.patience, window.hurry) if record.urgent else window.patience


def warm(spec: StragglerSpec, reading: Reading, record: RankRecord | None) -> bool:
    """Whether a worker is past its warm-up, in this start of this attempt."""
    if record is None or (record.attempt, record.start) != (reading.member.attempt, reading.start):
        return False
    return record.warm > spec.warm_up_windows


def limits_of(spec: StragglerSpec, busy: Iterable[float]) -> dict[float, Limits]:
    """Return what each of two workers or more is held to, by its busy time in seconds: the others set it."""
    ordered = sorted(busy)
    # Whoever is left out, the median is one of three at most: so the distances from it are sorted thrice, and
    # not once for each of hundreds of workers.
    distances: dict[float, list[float]] = {}
    limits = {}
    for mine in ordered:
        median = _median(_without(ordered, mine))
        if median not in distances:
            distances[median] = sorted(abs(x - median) for x in ordered)
        mad = _median(_without(distances[median], abs(mine - median)))
        limits[mine] = _limits(spec, median, mad)
    return limits


def _limits(spec: StragglerSpec, median: float, mad: float) -> Limits:
    slow = max(
        spec.slow.ratio * median,
        median + spec.slow.deviations * MAD_TO_DEVIATION * mad,
        median + spec.slow.floor_seconds,
    )
    # The same share of the way to the limit, whichever of the three it is: else a worker that is slow by
    # the floor alone could never recover by the ratio.
    way = (spec.recovery.ratio - 1) / (spec.slow.ratio - 1)
    return Limits(median, slow, median + way * (slow - median))


def late_limit_of(late: LateSpec, workers: int, backups: int) -> float:
    """Return the share of iterations above which a slow worker of N + b is late enough to matter."""
    ordinary = (backups + 1) / max(1, workers + backups)
    return min(late.maximum, max(late.minimum, late.factor * ordinary))


def _silent(
    readings: Sequence[Reading], records: Mapping[int, RankRecord], known: Mapping[int, Limits]
) -> int:
    """How many workers were slow when last heard of, and are not heard of now: silence acquits nobody.

    In short windows one or the other of many slow workers has too few whole mini-batches by chance. Were it
    taken for well, the circuit breaker would close on what is slow for all.
    """
    silent = [r.member.rank for r in readings if r.member.rank not in known]
    return sum(rank in records and records[rank].streak > 0 for rank in silent)


def _measure(reading: Reading, limits: Limits, late_limit: float | None) -> Measure:
    busy = _busy(reading)
    slow = busy > limits.slow
    late = reading.sample.late_ratio if reading.sample is not None else None
    known = late is not None and math.isfinite(late)
    guilty: bool | None = slow
    if slow and late_limit is not None:
        guilty = late > late_limit if known and late is not None else None
    return Measure(busy=busy, limits=limits, slow=slow, late=late if known else None, guilty=guilty)


def _busy(reading: Reading) -> float:
    return reading.sample.busy_p50 if reading.sample is not None else 0.0


def _without(ordered: Sequence[float], value: float) -> list[float]:
    at = bisect_left(ordered, value)
    return [*ordered[:at], *ordered[at + 1 :]]


def _median(ordered: Sequence[float]) -> float:
    half = len(ordered) // 2
    return ordered[half] if len(ordered) % 2 else (ordered[half - 1] + ordered[half]) / 2
