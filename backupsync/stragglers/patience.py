"""The rule across windows: warm-up, windows in a row, gaps, and coming back to health.

A record of each rank is carried from window to window. It is taken to the newest window in two strides, for
who is warm decides whom a worker is measured against: `arrived` counts that the window was there, `counted`
what it said.
"""

import math
from collections.abc import Sequence

from msgspec import structs

from backupsync.spec.stragglers import StragglerSpec
from backupsync.stragglers.measures import Measure, Reading, WindowView, patience_with
from backupsync.stragglers.samples import Samples
from backupsync.stragglers.types import MemberView, RankRecord, Scene, StragglerHistory


def is_fresh(samples: Samples, history: StragglerHistory) -> bool:
    """Whether the newest window was not judged before."""
    newest = (samples.epoch, samples.window_id)
    return samples.window_id > 0 and newest != (history.epoch, history.window_id)


def arrived(
    spec: StragglerSpec,
    scene: Scene,
    samples: Samples,
    history: StragglerHistory,
    readings: Sequence[Reading],
) -> StragglerHistory:
    """Return the history with every rank's record taken to the newest window, before that is measured."""
    resized = (history.workers, history.backups) != (scene.workers, scene.backups)
    # Windows are numbered from 1 by each aggregator, so a lower number is a new one's, too.
    anew = resized or samples.epoch != history.epoch or samples.window_id < history.window_id
    skipped = 0 if anew else samples.window_id - history.window_id - 1
    ranks = {r.rank: r for r in history.ranks if r.rank < scene.workers + scene.backups}
    for reading in readings:
        record = _of(reading, ranks.get(reading.member.rank))
        record = _begun_anew(record) if anew else _skipped(spec, record, skipped)
        if reading.sample is not None:
            record = structs.replace(record, warm=min(record.warm, spec.warm_up_windows) + 1)
        ranks[record.rank] = record
    return structs.replace(
        history,
        epoch=samples.epoch,
        window_id=samples.window_id,
        windows=history.windows + 1,
        workers=scene.workers,
        backups=scene.backups,
        ranks=tuple(ranks[rank] for rank in sorted(ranks)),
        baseline=0.0 if resized else history.baseline,
        baseline_windows=0 if resized else history.baseline_windows,
    )


def counted(
    spec: StragglerSpec,
    scene: Scene,
    window: WindowView,
    readings: Sequence[Reading],
    history: StragglerHistory,
) -> StragglerHistory:
    """Return the history with what the newest window said of every rank."""
    members = {r.member.rank: r.member for r in readings}
    slowed = all_slow(scene, history)
    ranks = (_counted(spec, scene, window, r, members.get(r.rank), slowed=slowed) for r in history.ranks)
    return structs.replace(history, ranks=tuple(ranks))


def all_slow(scene: Scene, history: StragglerHistory) -> bool:
    """Whether everybody is slow, so that a straggler may be as fast as its peers without being well."""
    return scene.starving or history.breaker_open


def undecided(measure: Measure, record: RankRecord) -> bool:
    """Whether a straggler is as fast as its peers now that all are slow, and slower than they once were.

    It is held to what they took when it was last slow: they have come to it, and not it to them.
    """
    if not record.straggler or measure.slow or not measure.recovered:
        return False
    return measure.busy > record.peers * measure.limits.recovered / measure.limits.median


def place_of(scene: Scene, member: MemberView) -> str:
    """Where a member runs: its node, or, where nodes are unknown, its attempt; empty while that is open."""
    return member.node if scene.nodes_known else f"attempt {member.attempt}"


def windows_ahead(spec: StragglerSpec, scene: Scene, samples: Samples) -> float | None:
    """How many windows will close until training ends; None where nobody knows, or not yet."""
    if scene.iterations_left is None or samples.iteration_p50 <= 0:
        return None
    length = max(spec.window.iterations, spec.window.seconds / samples.iteration_p50)
    return scene.iterations_left / length


def windows_needed(spec: StragglerSpec, backups: int) -> int:
    """How many windows name a straggler that was there from the start."""
    patience = spec.patience.with_slack if backups else spec.patience.without_slack
    return spec.warm_up_windows + patience


def long_gap(spec: StragglerSpec) -> int:
    """Windows in a row that may say nothing of a worker before what was counted is out of date."""
    return spec.patience.without_slack


def _of(reading: Reading, record: RankRecord | None) -> RankRecord:
    """The record of this start of this attempt; what stands against the rank is carried over."""
    member = reading.member
    if record is None:
        return RankRecord(rank=member.rank, attempt=member.attempt, start=reading.start)
    if (record.attempt, record.start) == (member.attempt, reading.start):
        return record
    return structs.replace(
        _begun_anew(record),
        attempt=member.attempt,
        start=reading.start,
        restarted=record.restarted and record.attempt == member.attempt,
    )


def _begun_anew(record: RankRecord) -> RankRecord:
    return structs.replace(record, warm=0, missed=0, streak=0, calm=0)


def _skipped(spec: StragglerSpec, record: RankRecord, skipped: int) -> RankRecord:
    missed = record.missed + max(0, skipped)
    if missed > long_gap(spec):
        return structs.replace(record, missed=missed, streak=0, calm=0)
    return structs.replace(record, missed=missed)


def _counted(
    spec: StragglerSpec,
    scene: Scene,
    window: WindowView,
    record: RankRecord,
    member: MemberView | None,
    *,
    slowed: bool,
) -> RankRecord:
    measure = window.measures.get(record.rank)
    if measure is None or member is None or measure.guilty is None:
        return _skipped(spec, record, 1)
    if slowed and undecided(measure, record):
        return _skipped(spec, record, 1)
    record = structs.replace(_judged(measure, record), missed=0)
    if record.streak >= patience_with(window, record) and measure.guilty:
        return _named(record, place_of(scene, member), urgent=not window.slack)
    if record.straggler and record.calm >= spec.recovery.windows:
        return structs.replace(
            record, straggler=False, urgent=False, calm=0, restarted=False, places=(), told=()
        )
    return record


def _judged(measure: Measure, record: RankRecord) -> RankRecord:
    if measure.guilty:
        return structs.replace(record, streak=record.streak + 1, calm=0, peers=measure.limits.median)
    if not record.straggler:
        return structs.replace(record, streak=0)
    if not measure.slow and measure.recovered:
        return structs.replace(record, streak=0, calm=record.calm + 1)
    return structs.replace(record, calm=0)  # between the limits: neither worse nor well


def _named(record: RankRecord, place: str, *, urgent: bool) -> RankRecord:
    new = place and place not in record.places
    places = (*record.places, place)[-2:] if new else record.places
    return structs.replace(record, straggler=True, urgent=record.urgent or urgent, places=places)


def window_length(spec: StragglerSpec, iteration_seconds: float) -> float:
    """Seconds that one window lasts, when an iteration takes `iteration_seconds`.

    max(iterations, ⌈seconds / t⌉) × t: it closes at the end of an iteration, once both are reached. Raises
    ValueError where `iteration_seconds` is not positive.
    """
    if not (math.isfinite(iteration_seconds) and iteration_seconds > 0):
        raise ValueError(f"iteration_seconds = {iteration_seconds!r}: must be a positive number of seconds")
    iterations = max(spec.window.iterations, math.ceil(spec.window.seconds / iteration_seconds))
    return iterations * iteration_seconds


def detection_latency(spec: StragglerSpec, iteration_seconds: float, slack: bool) -> float:
    """Seconds, at most, from the moment a warm worker becomes slow until it is named.

    (K + 1) × window: K whole windows, and the rest of the one in which it began. K is patience.withSlack
    where no more workers are slow than b (`slack`), else patience.withoutSlack; `iteration_seconds` is what
    an iteration takes while the worker is slow. What reads the metrics adds its interval once. Raises
    ValueError where `iteration_seconds` is not positive.
    """
    patience = spec.patience.with_slack if slack else spec.patience.without_slack
    return (patience + 1) * window_length(spec, iteration_seconds)
