"""Applies the break-even rule to a job: updates the records, explains each worker, and picks a remediation.

The thresholds keep running beside the rule. A worker that exceeds them is due at once, so that no worker
stays longer than it would under the rule Threshold. The exception is a worker with a busy thread of its own.
"""

from typing import cast

from msgspec import structs

from backupsync.planner.stragglers.break_even_candidates import break_even_candidates
from backupsync.planner.stragglers.break_even_messages import describe_not_slow, describe_slow
from backupsync.planner.stragglers.break_even_records import BreakEvenRecords
from backupsync.planner.stragglers.detection import Reading
from backupsync.planner.stragglers.diagnosis import Context, diagnose
from backupsync.planner.stragglers.remediation import RuleResult, decide
from backupsync.planner.stragglers.remediation_history import with_suspicions
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.types import Cause, StragglerHistory, WorkerHealth


def apply_break_even_rule(
    ctx: Context,
    samples: Samples,
    stored: StragglerHistory,
    counted: StragglerHistory,
    *,
    is_new_window: bool,
    may_act: bool,
) -> RuleResult:
    """Judge each worker by its lost time, and choose a remediation if one pays.

    `counted` is the `stored` history with the latest window added. Nothing is chosen unless `may_act` is set
    and there are new measurements.
    """
    records = BreakEvenRecords(ctx, samples, counted)
    records.update_ranks()
    verdicts = {rank: _health(records, reading) for rank, reading in records.readings.items()}
    records.update_job(stored, verdicts)

    is_fresh = is_new_window or records.is_new_block
    candidates = break_even_candidates(records, verdicts)
    decision = decide(records.context, candidates, records.history, may_act=may_act and is_fresh)
    if decision.remedy is not None and not decision.remedy.dry:
        records.begin_follow_ups(decision.remedy, decision.history)
        history = with_suspicions(ctx.job, decision.history, records.history, ctx.now, verdicts)
        decision = structs.replace(decision, history=history)
    return RuleResult(verdicts=verdicts, events=records.events, decision=decision, is_fresh=is_fresh)


def _health(records: BreakEvenRecords, reading: Reading) -> WorkerHealth:
    """Return a worker's health by its lost time, or by the thresholds if only they find it slow."""
    ctx = records.context
    member = reading.member
    worker = records.slow_workers.get(member.rank)
    if worker is not None:
        return WorkerHealth(
            rank=member.rank,
            attempt=member.attempt,
            state="Straggler" if records.ranks[member.rank].straggler else "Slow",
            ratio=worker.slowdown,
            cause=cast("Cause", worker.cause),
            lost_seconds=worker.lost_seconds,
            reason=describe_slow(
                ctx.job,
                worker,
                records.price,
                shared_lost_seconds=records.shared_lost_seconds[member.rank],
                misses_saving=records.misses_saving(),
            ),
        )
    measure = ctx.measure(member.rank)
    if records.exceeds_thresholds(member.rank) or (measure is not None and measure.slow):
        return diagnose(ctx, reading)
    state, reason = describe_not_slow(
        member,
        records.follow_ups.get(member.rank),
        is_alone=len(records.readings) == 1,
        is_compared=bool(records.samples.blocks),
    )
    ratio = None if measure is None else measure.ratio
    return WorkerHealth(rank=member.rank, attempt=member.attempt, state=state, ratio=ratio, reason=reason)
