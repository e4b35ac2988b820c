"""The straggler rule: it takes a job's metrics and its history, and decides which slow worker to replace.

A replacement costs time too, and many slowdowns end by themselves. By default, a worker is therefore replaced
once it has cost the job twice as much as a new pod costs (`break_even`). The aggregator measures that loss
(`backupsync.analysis.waiting`). Some jobs use the threshold rule instead, which replaces a worker that is
much slower than its peers for several metrics windows in a row (`detection`).

`assess` is pure, and the planner calls it for local runs and for clusters. Each call takes these steps:

1. Check whether the remediation in progress has ended, or must be cancelled. Stop here without metrics.
2. Count the latest metrics window, if it is new. Both rules need that, because a worker that exceeds the
   thresholds is also due under the break-even rule.
3. Apply the job's rule. It gives each worker a verdict, and picks the first straggler that no guard protects
   (`remediation`). That worker is restarted in place, or replaced by a surge replica. Under the break-even
   rule, the other slow workers on its node are replaced with it.
4. Report what has changed, as events and conditions, and return the history for the next call.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.planner.stragglers import detection, remediation, remediation_history
from backupsync.planner.stragglers.break_even import retry_threshold
from backupsync.planner.stragglers.break_even_assessment import apply_break_even_rule
from backupsync.planner.stragglers.diagnosis import Context, diagnose
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.surges import Outcome
from backupsync.planner.stragglers.types import (
    DECISION,
    Assessment,
    BreakEvenHistory,
    Condition,
    Event,
    JobView,
    RankRecord,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.runtime.formatting import name_workers
from backupsync.spec.stragglers import StragglerMode, StragglerRule, StragglerSpec

ASSESSED_PHASES: Final = ("Training", "Evaluating")
"""The phases in which iterations run. In Evaluating, one worker evaluates while the others train."""


def assess(
    spec: StragglerSpec, job: JobView, samples: Samples, history: StragglerHistory, now: float
) -> Assessment:
    """Assess every worker by the job's rule, and choose at most one remediation.

    The result does not depend on the order of the workers, and bad samples never raise. Persist its history
    before applying its remediation, which is recorded in it.
    """
    if job.rule is StragglerRule.THRESHOLD and history.break_even != BreakEvenHistory():
        history = _without_break_even(history)

    # 1. Check the remediation in progress.
    outcome = remediation_history.check_outcome(spec, job, history, now)
    if samples.problem:
        return _unassessed(job, outcome, "MetricsUnavailable", samples.problem, samples)
    if job.progress_phase not in ASSESSED_PHASES:
        phase = job.progress_phase or "unknown"
        why = f"workers are not checked for slowness while the job is in phase {phase}"
        return _unassessed(job, outcome, "Phase", why, samples)

    # 2. Count the latest window.
    stored = outcome.history
    is_new_window = detection.is_fresh(samples, stored)
    ctx, counted, why_breaker_opens = _take_window(spec, job, samples, stored, now)

    # 3. Apply the job's rule.
    may_act = outcome.remedy is None  # a cancellation is already this call's one remediation
    if job.rule is StragglerRule.BREAK_EVEN:
        result = apply_break_even_rule(
            ctx, samples, stored, counted, is_new_window=is_new_window, may_act=may_act
        )
    else:
        result = _apply_threshold_rule(ctx, stored, counted, is_new_window=is_new_window, may_act=may_act)

    # 4. Report.
    return _report(ctx, samples, outcome, result, why_breaker_opens)


def _take_window(
    spec: StragglerSpec, job: JobView, samples: Samples, history: StragglerHistory, now: float
) -> tuple[Context, StragglerHistory, str]:
    """Count the latest window once. Returns the context, the history, and why the breaker opens, if so."""
    is_new_window = detection.is_fresh(samples, history)
    readings = detection.readings_of(spec, job, samples)
    if is_new_window:
        history = detection.advance_window(spec, job, samples, history, readings)
    window = detection.measure_window(spec, job, readings, _records_by_rank(history))
    why_breaker_opens = ""
    if is_new_window:
        history, why_breaker_opens = remediation.update_breaker(spec, job, samples, window, history)
        history = detection.count_window(spec, job, window, readings, history)
        history = structs.replace(
            history, steps=tuple(remediation_history.recent_remediations(spec, history, now))
        )
    ctx = Context(
        spec=spec,
        job=job,
        window=window,
        readings=readings,
        records=_records_by_rank(history),
        windows_left=detection.windows_ahead(spec, job, samples),
        all_slow=detection.all_slow(job, history),
        now=now,
        fault_domains=job.fault_domains(),
    )
    return ctx, history, why_breaker_opens


def _apply_threshold_rule(
    ctx: Context, stored: StragglerHistory, counted: StragglerHistory, *, is_new_window: bool, may_act: bool
) -> remediation.RuleResult:
    verdicts = {reading.member.rank: diagnose(ctx, reading) for reading in ctx.readings}
    history = remediation_history.with_suspicions(ctx.job, stored, counted, ctx.now, verdicts)
    candidates = remediation.threshold_candidates(ctx, verdicts)
    return remediation.RuleResult(
        verdicts=verdicts,
        events=list(_rank_events(stored, history, verdicts)),
        decision=remediation.decide(ctx, candidates, history, may_act=may_act and is_new_window),
        is_fresh=is_new_window,
    )


def _report(
    ctx: Context, samples: Samples, outcome: Outcome, result: remediation.RuleResult, why_breaker_opens: str
) -> Assessment:
    decision = result.decision
    history, one_time_events = _one_time_events(ctx, decision.history)
    events = list(outcome.notices)
    events += result.events
    events += _follows_rank_events(ctx, outcome.history, history)
    events += _breaker_events(outcome.history, history, why_breaker_opens)
    events += one_time_events
    events += decision.notices
    verdicts = dict(result.verdicts)
    for rank, refusal in decision.refusals.items():
        reason = f"{verdicts[rank].reason}{DECISION}{refusal.reason}"
        verdicts[rank] = structs.replace(
            verdicts[rank], guard=refusal.guard, reason=reason, decision=refusal.reason
        )
    return Assessment(
        verdicts=tuple(verdicts.values()),
        history=history,
        remedy=outcome.remedy or decision.remedy,
        notices=tuple(events),
        conditions=(_present_condition(history, verdicts), _metrics_condition(samples, ctx.job.rule)),
        fresh=result.is_fresh,
    )


def _unassessed(job: JobView, outcome: Outcome, guard: str, why: str, samples: Samples) -> Assessment:
    records = _records_by_rank(outcome.history)
    verdicts = {}
    for rank, member in sorted(detection.assessed_members(job).items()):
        record = records.get(rank)
        is_straggler = record is not None and record.straggler
        verdicts[rank] = WorkerHealth(
            rank=rank,
            attempt=member.attempt,
            state="Uncertain",
            streak=record.streak if record is not None else 0,
            reason=f"previously identified as a straggler; {why}" if is_straggler else why,
            guard=guard if is_straggler else "",
        )
    return Assessment(
        verdicts=tuple(verdicts.values()),
        history=outcome.history,
        remedy=outcome.remedy,
        notices=outcome.notices,
        conditions=(_present_condition(outcome.history, verdicts), _metrics_condition(samples, job.rule)),
    )


def _without_break_even(history: StragglerHistory) -> StragglerHistory:
    """Remove the state of the rule BreakEven, and its stragglers, which Threshold might never clear."""
    ranks = tuple(record for record in history.ranks if record.streak or not record.straggler)
    return structs.replace(history, ranks=ranks, break_even=BreakEvenHistory())


def _records_by_rank(history: StragglerHistory) -> dict[int, RankRecord]:
    return {record.rank: record for record in history.ranks}


def _one_time_events(ctx: Context, history: StragglerHistory) -> tuple[StragglerHistory, list[Event]]:
    events = []
    for event in _job_events(ctx.spec, ctx.job, history, ctx.windows_left):
        if event.reason not in history.told:
            events.append(event)
            history = structs.replace(history, told=(*history.told, event.reason))
    return history, events


def _present_condition(history: StragglerHistory, verdicts: Mapping[int, WorkerHealth]) -> Condition:
    """Return StragglersPresent, which is true from detection until recovery, even across restarts."""
    condition = partial(Condition, type="StragglersPresent")
    if ranks := [record.rank for record in history.ranks if record.straggler and record.rank in verdicts]:
        message = f"stragglers that have not recovered: {name_workers(ranks)}"
        if waits_for := history.break_even.room_wait.waits_for:
            message += f"; a replacement waits for {waits_for}"
        return condition(status="True", reason=reasons.STRAGGLERS_NAMED, message=message)
    if any(verdict.ratio is not None or verdict.state == "Healthy" for verdict in verdicts.values()):
        message = "no worker is persistently slow"
        return condition(status="False", reason=reasons.NO_STRAGGLERS, message=message)
    message = "no worker can be checked for slowness at the moment"
    return condition(status="Unknown", reason=reasons.NOT_JUDGED, message=message)


def _metrics_condition(samples: Samples, rule: StragglerRule) -> Condition:
    if samples.problem:
        reason = samples.reason or reasons.METRICS_MISSING
        return Condition(type="MetricsAvailable", status="Unknown", reason=reason, message=samples.problem)
    if samples.window_id:
        reason = reasons.METRICS_FRESH
        message = "the workers' metrics for the latest metrics window are available"
    elif samples.blocks and rule is StragglerRule.BREAK_EVEN:
        reason = reasons.METRICS_FRESH
        message = "the metrics for the break-even rule are available; the first metrics window has not ended"
    else:
        reason = reasons.NO_WINDOW_YET
        message = "no worker metrics exist yet, because the first metrics window has not ended"
    return Condition(type="MetricsAvailable", status="True", reason=reason, message=message)


def _rank_events(
    before: StragglerHistory, after: StragglerHistory, verdicts: Mapping[int, WorkerHealth]
) -> Iterator[Event]:
    earlier_records = _records_by_rank(before)
    for record in after.ranks:
        earlier = earlier_records.get(record.rank, RankRecord(rank=record.rank, attempt=0))
        verdict = verdicts.get(record.rank)
        if verdict is None:
            continue
        who = f"worker {record.rank} (attempt {record.attempt})"
        if record.straggler and not earlier.straggler:
            yield Event(kind="Warning", reason=reasons.STRAGGLER_DETECTED, message=f"{who}: {verdict.reason}")
        if earlier.straggler and not record.straggler:
            yield Event(kind="Normal", reason=reasons.STRAGGLER_RECOVERED, message=f"{who}: {verdict.reason}")


def _follows_rank_events(ctx: Context, before: StragglerHistory, after: StragglerHistory) -> Iterator[Event]:
    reported_ranks = {record.rank for record in before.ranks if len(record.places) > 1}
    for record in after.ranks:
        if len(record.places) > 1 and record.rank not in reported_ranks:
            conclusion = (
                "is specific to this worker (its data, volume or code); it will not be replaced again"
            )
            if ctx.job.rule is StragglerRule.BREAK_EVEN:
                conclusion = (
                    "may be specific to this worker (its data, volume or code); it gets another replacement "
                    f"only once it has cost {retry_threshold(ctx.spec, ctx.job, record):,.0f} s"
                )
            places = " and on ".join(record.places)
            message = f"worker {record.rank} was slow on {places}, so the cause {conclusion}"
            yield Event(kind="Warning", reason=reasons.STRAGGLER_FOLLOWS_RANK, message=message)


def _breaker_events(before: StragglerHistory, after: StragglerHistory, why: str) -> Iterator[Event]:
    if after.breaker_open and not before.breaker_open:
        message = f"{why}, so no straggler is restarted or replaced until the job-wide slowdown ends"
        yield Event(kind="Warning", reason=reasons.STRAGGLERS_JOB_WIDE, message=message)
    if before.breaker_open and not after.breaker_open:
        message = "the job-wide slowdown has ended; stragglers can be restarted or replaced again"
        yield Event(kind="Normal", reason=reasons.STRAGGLERS_JOB_WIDE, message=message)


def _job_events(
    spec: StragglerSpec, job: JobView, history: StragglerHistory, windows_left: float | None
) -> Iterator[Event]:
    needed = detection.windows_needed(spec, job.backups)
    is_short = windows_left is not None and history.windows + windows_left < needed
    if is_short and job.rule is StragglerRule.THRESHOLD:
        message = (
            f"the job is too short for straggler detection: training ends in about {windows_left:.1f} "
            f"metrics windows, but detecting a straggler takes {needed}; shorten stragglers.window (the "
            "period over which workers are compared)"
        )
        yield Event(kind="Normal", reason=reasons.TOO_SHORT_TO_JUDGE, message=message)
    if job.oversubscribed and spec.mode is not StragglerMode.OBSERVE:
        message = (
            "the workers on this machine compete for CPU, so slow workers are reported but not restarted "
            "or replaced; run fewer workers, or give them fewer threads"
        )
        yield Event(kind="Warning", reason=reasons.CPU_OVERSUBSCRIBED, message=message)
