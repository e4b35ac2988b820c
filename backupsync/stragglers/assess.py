"""Who is persistently slow, and what to do about it: `assess`, a pure function over plain data.

The order of things: what has become of the step under way; can the metrics be used; what does the newest
window say (readings, measures, patience, circuit breaker); which worker is dealt with, or why none. Last,
what has changed is told.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from msgspec import structs

from backupsync.spec.stragglers import StragglerMode, StragglerSpec
from backupsync.stragglers.guards import breaker_judged
from backupsync.stragglers.measures import measured, readings_of
from backupsync.stragglers.patience import all_slow, arrived, counted, is_fresh, windows_ahead, windows_needed
from backupsync.stragglers.remedies import Decided, decided, refused
from backupsync.stragglers.samples import Samples
from backupsync.stragglers.steps import Settled, forgotten, settled, suspected
from backupsync.stragglers.types import (
    Assessment,
    Finding,
    Notice,
    RankRecord,
    Scene,
    StragglerHistory,
    Verdict,
)
from backupsync.stragglers.verdicts import Look, verdict_of

JUDGED_PHASES: Final = ("Training", "Evaluating")
"""Phases in which iterations are made: Evaluating where one worker does so while the others train."""


def assess(
    spec: StragglerSpec, scene: Scene, samples: Samples, history: StragglerHistory, now: float
) -> Assessment:
    """Judge every worker by the newest window, and say what to do, or why nothing.

    `now` is in Unix seconds. Equal arguments give equal results, in whatever order workers and members come.
    Never raises for what samples say. A restart or a surge is asked for at most once for each window, and its
    step stands in the returned history: write that down before the step is carried out.
    """
    step = settled(spec, scene, history, now)
    if samples.problem:
        return _blind(scene, step, "MetricsUnavailable", samples.problem, _unavailable(samples))
    if scene.progress_phase not in JUDGED_PHASES:
        said = f"the job is in phase {scene.progress_phase or 'unknown'}"
        return _blind(scene, step, "Phase", said, _available(samples))
    return _judged(spec, scene, samples, step, now)


def _judged(spec: StragglerSpec, scene: Scene, samples: Samples, step: Settled, now: float) -> Assessment:
    before = after = step.history
    fresh = is_fresh(samples, before)
    readings = readings_of(spec, scene, samples)
    if fresh:
        after = arrived(spec, scene, samples, before, readings)
    window = measured(spec, scene, readings, {r.rank: r for r in after.ranks})
    tripped = ""
    if fresh:
        after, tripped = breaker_judged(spec, scene, samples, window, after)
        after = counted(spec, scene, window, readings, after)
        after = forgotten(spec, with_suspicions(scene, before, after, now), now)
    look = Look(
        spec=spec,
        scene=scene,
        window=window,
        readings=readings,
        records={r.rank: r for r in after.ranks},
        ahead=windows_ahead(spec, scene, samples),
        all_slow=all_slow(scene, after),
        now=now,
    )
    verdicts = {r.member.rank: verdict_of(look, r) for r in readings}
    notices = [step.notice] if step.notice else []
    notices += of_ranks(before, after, verdicts)
    notices += of_breaker(before, after, tripped)
    after, told = _once(look, after)
    notices += told
    if fresh and step.remedy is None:
        choice = decided(look, verdicts, after)
    else:
        choice = Decided(history=after, refusals=refused(look, after))
    for rank, why in choice.refusals.items():
        reason = f"{verdicts[rank].reason}; {why.reason}"
        verdicts[rank] = structs.replace(verdicts[rank], guard=why.guard, reason=reason)
    return Assessment(
        verdicts=tuple(verdicts.values()),
        history=choice.history,
        remedy=step.remedy or choice.remedy,
        notices=(*notices, *choice.notices),
        conditions=(_present(choice.history, verdicts), _available(samples)),
        fresh=fresh,
    )


def _blind(scene: Scene, step: Settled, guard: str, why: str, metrics: Finding) -> Assessment:
    """Nothing can be judged: nothing is counted, nobody is acquitted, no step is begun."""
    records = {r.rank: r for r in step.history.ranks}
    members = {m.rank: m for m in sorted(scene.members, key=lambda m: m.attempt) if not m.candidate}
    verdicts = {}
    for rank, member in sorted(members.items()):
        record = records.get(rank)
        known = record is not None and record.straggler
        verdicts[rank] = Verdict(
            rank=rank,
            attempt=member.attempt,
            state="Uncertain",
            streak=record.streak if record is not None else 0,
            reason=f"named a straggler before; {why}" if known else why,
            guard=guard if known else "",
        )
    return Assessment(
        verdicts=tuple(verdicts.values()),
        history=step.history,
        remedy=step.remedy,
        notices=(step.notice,) if step.notice else (),
        conditions=(_present(step.history, verdicts), metrics),
    )


def _once(look: Look, history: StragglerHistory) -> tuple[StragglerHistory, list[Notice]]:
    found = once(look.spec, look.scene, history, look.ahead)
    new = [(word, notice) for word, notice in found if word not in history.told]
    if not new:
        return history, []
    told = (*history.told, *(word for word, _ in new))
    return structs.replace(history, told=told), [notice for _, notice in new]


def _present(history: StragglerHistory, verdicts: Mapping[int, Verdict]) -> Finding:
    """True from naming to recovery: a restart does not make a straggler a healthy worker."""
    ranks = [r.rank for r in history.ranks if r.straggler and r.rank in verdicts]
    if ranks:
        who = f"worker{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"
        message = f"persistently slow and not recovered: {who}"
        return Finding(type="StragglersPresent", status="True", reason="StragglersNamed", message=message)
    if any(v.ratio is not None for v in verdicts.values()):
        message = "no worker is persistently slow"
        return Finding(type="StragglersPresent", status="False", reason="NoStragglers", message=message)
    message = "no worker can be judged now"
    return Finding(type="StragglersPresent", status="Unknown", reason="NotJudged", message=message)


def _available(samples: Samples) -> Finding:
    if samples.window_id:
        message, reason = "the newest window is judged by", "MetricsFresh"
    else:
        message, reason = "no window has closed yet", "NoWindowYet"
    return Finding(type="MetricsAvailable", status="True", reason=reason, message=message)


def _unavailable(samples: Samples) -> Finding:
    reason = samples.reason or "MetricsMissing"
    return Finding(type="MetricsAvailable", status="Unknown", reason=reason, message=samples.problem)


def with_suspicions(
    scene: Scene, before: StragglerHistory, after: StragglerHistory, now: float
) -> StragglerHistory:
    """Return `after` with the nodes suspected on which stragglers were named, and those acquitted again."""
    old = {r.rank: r for r in before.ranks}
    history = after
    if not scene.nodes_known:
        return history
    nodes = {m.rank: m.node for m in scene.members if not m.candidate}
    for record in after.ranks:
        was = old.get(record.rank, RankRecord(rank=record.rank, attempt=0))
        new = [p for p in record.places if p not in was.places]
        if new and len(record.places) > 1:  # it is the rank that is slow, wherever it runs
            for place in was.places:
                history = suspected(history, place, now, weight=-1.0)
        elif new:
            history = suspected(history, new[0], now)
        elif was.places == (nodes.get(record.rank),) and not record.places:
            history = suspected(history, was.places[0], now, weight=-1.0)  # it recovered where it was
    return history


def of_ranks(
    before: StragglerHistory, after: StragglerHistory, verdicts: Mapping[int, Verdict]
) -> Iterator[Notice]:
    """Yield who was named, who recovered, and whose slowness follows the rank."""
    old = {r.rank: r for r in before.ranks}
    for record in after.ranks:
        was = old.get(record.rank, RankRecord(rank=record.rank, attempt=0))
        verdict = verdicts.get(record.rank)
        if verdict is None:
            continue
        who = f"worker {record.rank} (attempt {record.attempt})"
        if record.straggler and not was.straggler:
            yield Notice(kind="Warning", reason="StragglerDetected", message=f"{who}: {verdict.reason}")
        if was.straggler and not record.straggler:
            yield Notice(kind="Normal", reason="StragglerRecovered", message=f"{who}: {verdict.reason}")
        if len(record.places) > 1 and len(was.places) < 2:
            message = (
                f"worker {record.rank} was slow on {' and on '.join(record.places)}: the cause moves with "
                f"the rank (its data, its volume, its program), so no other place is tried"
            )
            yield Notice(kind="Warning", reason="StragglerFollowsRank", message=message)


def of_breaker(before: StragglerHistory, after: StragglerHistory, why: str) -> Iterator[Notice]:
    """Yield that the circuit breaker opened or closed."""
    if after.breaker_open and not before.breaker_open:
        message = f"{why}: no worker is restarted or replaced until that is over"
        yield Notice(kind="Warning", reason="StragglersJobWide", message=message)
    if before.breaker_open and not after.breaker_open:
        message = "the slowness of the whole job is over: stragglers are dealt with again"
        yield Notice(kind="Normal", reason="StragglersJobWide", message=message)


def once(
    spec: StragglerSpec, scene: Scene, history: StragglerHistory, ahead: float | None
) -> Iterator[tuple[str, Notice]]:
    """Yield what is told once in the life of a job, with the word that it is remembered by."""
    needed = windows_needed(spec, scene.backups)
    if ahead is not None and history.windows + ahead < needed:
        message = (
            f"training ends in about {ahead:.1f} windows, and naming a straggler takes {needed}: with "
            f"shorter ones (stragglers.window) it could be judged"
        )
        yield "TooShortToJudge", Notice(kind="Normal", reason="TooShortToJudge", message=message)
    if scene.starving and spec.mode is not StragglerMode.OBSERVE:
        message = (
            "the workers of this machine keep each other from running: who is slow is shown, and nothing is "
            "done about it; run fewer workers, or give them fewer threads"
        )
        yield "CPUOversubscribed", Notice(kind="Warning", reason="CPUOversubscribed", message=message)
