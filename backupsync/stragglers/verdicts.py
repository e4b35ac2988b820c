"""From measure and record to a verdict: the state of one worker, its cause, and the reason in words.

What a slow worker's time goes to: the part that exceeds that of its peers most, and what holds it up.

Throttling (its own CPU limit) and contention (waiting for a CPU that others have) are named before the part
that they slow down: they are what a person can do something about.
"""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import Struct, structs

from backupsync.spec.stragglers import StragglerSpec
from backupsync.stragglers.measures import Measure, Reading, WindowView, patience_with, warm
from backupsync.stragglers.patience import undecided
from backupsync.stragglers.samples import WorkerSample
from backupsync.stragglers.types import Cause, RankRecord, Scene, State, Verdict

HELD_UP: Final = 0.1
"""Share of its busy time beyond its peers' that makes throttling or contention the cause."""
_WORDS: Final[dict[Cause, str]] = {
    "data": "waiting for data",
    "compute": "computing",
    "push": "the way of parameters and gradient",
}


class Look(Struct, frozen=True, kw_only=True):
    """The newest window of a job, with the record of every rank taken to it."""

    spec: StragglerSpec
    scene: Scene
    window: WindowView
    readings: Sequence[Reading]
    records: Mapping[int, RankRecord]
    ahead: float | None
    """Windows that will close until training ends; None where nobody knows."""
    all_slow: bool
    """Everybody is slow: by the circuit breaker, or as the workers of one machine starve each other."""
    now: float
    """Unix seconds."""

    def measure(self, rank: int) -> Measure | None:
        """The measure of a rank; None where it cannot be judged."""
        return self.window.measures.get(rank)

    def named(self, rank: int) -> bool:
        """Whether the newest window names a rank: slow now, and for long enough."""
        measure, record = self.measure(rank), self.records.get(rank)
        guilty = measure is not None and measure.guilty is True
        return guilty and record is not None and record.streak >= patience_with(self.window, record)


def verdict_of(look: Look, reading: Reading) -> Verdict:
    """Return the verdict on one worker: without what is done about it, which others decide."""
    record = look.records.get(reading.member.rank)
    measure = look.measure(reading.member.rank)
    if measure is None or record is None:
        return _unjudged(look, reading, record)
    blank = Verdict(
        rank=record.rank,
        attempt=record.attempt,
        state="Healthy",
        ratio=measure.ratio,
        streak=record.streak,
        patience=patience_with(look.window, record),
        reason=_compared(measure),
    )
    if record.straggler:
        return _of_straggler(look, reading, record, measure, blank)
    if not measure.slow:
        return blank
    return _with_cause(
        look, reading, structs.replace(blank, state="Slow", reason=_slow(look, measure, record))
    )


def _unjudged(look: Look, reading: Reading, record: RankRecord | None) -> Verdict:
    spec = look.spec
    blank = Verdict(
        rank=reading.member.rank,
        attempt=reading.member.attempt,
        state="Uncertain",
        streak=record.streak if record else 0,
        patience=look.window.patience,
        reason=reading.gap,
    )
    if not warm(spec, reading, record):
        whole = min(record.warm, spec.warm_up_windows) if record and _same(record, reading) else 0
        said = f"it warms up: {whole} of {spec.warm_up_windows} windows since it began"
        if reading.gap and reading.sample is None:
            said += f", and {reading.gap}"
        state: State = "WarmingUp"
        guard, verdict = "WarmUp", structs.replace(blank, state=state, reason=said)
    elif reading.gap:
        guard, verdict = "NoFigures", blank
    else:
        guard = "MinimumPeers"
        others = look.window.judged - 1
        peers = "1 other worker" if others == 1 else f"{others} other workers"
        said = f"{peers} can be judged, and minimumPeers asks for {spec.minimum_peers}"
        verdict = structs.replace(blank, reason=said)
    if record is not None and record.straggler:
        said = f"named a straggler before; {verdict.reason}"
        return structs.replace(verdict, guard=guard, reason=said)
    return verdict


def _of_straggler(
    look: Look, reading: Reading, record: RankRecord, measure: Measure, blank: Verdict
) -> Verdict:
    if look.all_slow and undecided(measure, record):
        said = (
            f"{blank.reason}: as fast as its peers, but everybody is slow now, and they took "
            f"{record.peers:.3g} s when it was last slow"
        )
        return structs.replace(blank, state="Straggler", reason=said)
    if record.calm:
        calm = f"{_windows(record.calm)} of {look.spec.recovery.windows}"
        said = f"{blank.reason}: as fast as its peers again, for {calm}"
        return structs.replace(blank, state="Recovering", reason=said)
    if look.named(record.rank):
        said = f"{_slow_times(measure)}, for {_windows(record.streak)} in a row"
    elif measure.slow:
        said = _slow(look, measure, record)
    else:
        said = f"{blank.reason}: no longer slow, and not yet as fast as its peers"
    return _with_cause(look, reading, structs.replace(blank, state="Straggler", reason=said))


def _with_cause(look: Look, reading: Reading, verdict: Verdict) -> Verdict:
    if reading.sample is None:
        return verdict
    healthy = {rank for rank, m in look.window.measures.items() if not m.slow}
    peers = [r.sample for r in look.readings if r.sample is not None and r.member.rank in healthy]
    cause, words = cause_of(reading.sample, peers)
    return structs.replace(
        verdict, cause=cause, reason=f"{verdict.reason}; {words}" if words else verdict.reason
    )


def _slow(look: Look, measure: Measure, record: RankRecord) -> str:
    window = look.window
    if measure.guilty:
        return (
            f"{_slow_times(measure)}, for {record.streak} of {patience_with(window, record)} windows in a row"
        )
    if measure.late is None:
        return f"{_slow_times(measure)}, but nobody knows how often it is late"
    return (
        f"{_slow_times(measure)}, but late in {measure.late:.0%} of iterations only: above "
        f"{window.late_limit:.0%} it would matter"
    )


def _slow_times(measure: Measure) -> str:
    return f"{_compared(measure)}, slow from {measure.limits.slow:.3g} s on"


def _compared(measure: Measure) -> str:
    return (
        f"busy for {measure.busy:.3g} s, {measure.ratio:.2f} times the median of its peers "
        f"({measure.limits.median:.3g} s)"
    )


def _windows(count: int) -> str:
    return f"{count} window" if count == 1 else f"{count} windows"


def _same(record: RankRecord, reading: Reading) -> bool:
    return (record.attempt, record.start) == (reading.member.attempt, reading.start)


def cause_of(sample: WorkerSample, peers: Sequence[WorkerSample]) -> tuple[Cause, str]:
    """Return the cause of a slow worker's slowness and the cause in words; both empty where it is unknown."""
    shares: tuple[tuple[Cause, float | None, list[float], str], ...] = (
        (
            "throttling",
            sample.throttled_ratio,
            _known(p.throttled_ratio for p in peers),
            "its CPU limit stops it",
        ),
        (
            "contention",
            _waited(sample),
            _known(_waited(p) for p in peers),
            "it waits for a CPU that others use",
        ),
    )
    held = [
        (share - _median(others), cause, f"{said} for {share:.0%} of its busy time")
        for cause, share, others, said in shares
        if share is not None and share - _median(others) > HELD_UP
    ]
    if held:
        _, held_by, words = max(held)
        return held_by, words
    return _part(sample, peers)


def _waited(sample: WorkerSample) -> float | None:
    """Share of busy time for which it waited for a CPU that others had.

    To the kernel a thread that a quota holds back waits for a CPU: the run-queue delay counts that, too.
    """
    waited, throttled = sample.run_queue_ratio, sample.throttled_ratio
    if waited is None or throttled is None or not math.isfinite(throttled):
        return waited
    return max(0.0, waited - throttled)


def _part(sample: WorkerSample, peers: Sequence[WorkerSample]) -> tuple[Cause, str]:
    parts: tuple[tuple[Cause, float | None, list[float]], ...] = (
        ("compute", sample.compute_p50, _known(p.compute_p50 for p in peers)),
        ("data", sample.data_p50, _known(p.data_p50 for p in peers)),
        ("push", sample.push_p50, _known(p.push_p50 for p in peers)),
    )
    excess = [
        (seconds - _median(others), cause, seconds, _median(others))
        for cause, seconds, others in parts
        if seconds is not None and others
    ]
    if not excess or max(excess)[0] <= 0:
        return "", ""
    _, cause, seconds, usual = max(excess)
    return cause, f"{_WORDS[cause]} takes it {seconds:.3g} s, its peers {usual:.3g} s"


def _known(values: Iterable[float | None]) -> list[float]:
    return [v for v in values if v is not None and math.isfinite(v)]


def _median(values: Sequence[float]) -> float:
    return statistics.median(values) if values else 0.0
