"""Applies the break-even rule to a job: updates the records, explains each worker, and picks a remediation.

The thresholds keep running beside the rule. A worker that exceeds them is due at once, so that no worker
stays longer than it would under the rule Threshold. The exception is a worker with a busy thread of its own.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import cast

from msgspec import structs

from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.planner.stragglers import break_even, break_even_messages
from backupsync.planner.stragglers.break_even_records import BreakEvenRecords
from backupsync.planner.stragglers.detection import Reading
from backupsync.planner.stragglers.diagnosis import Context, diagnose
from backupsync.planner.stragglers.remediation import (
    Candidate,
    GuardRefusal,
    RuleResult,
    decide,
    rank_guard,
    threshold_candidates,
)
from backupsync.planner.stragglers.remediation_history import with_suspicions
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.types import Cause, JobView, StragglerHistory, WorkerHealth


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
    candidates = _break_even_candidates(records, verdicts)
    decision = decide(records.context, candidates, records.history, may_act=may_act and is_fresh)
    if decision.remedy is not None and not decision.remedy.dry:
        records.begin_follow_ups(decision.remedy, decision.history)
        history = with_suspicions(ctx.job, decision.history, records.history, ctx.now, verdicts)
        decision = structs.replace(decision, history=history)
    return RuleResult(verdicts=verdicts, events=records.events, decision=decision, is_fresh=is_fresh)


def _health(records: BreakEvenRecords, reading: Reading) -> WorkerHealth:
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
            reason=break_even_messages.describe_slow(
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
    state, reason = break_even_messages.describe_not_slow(
        member,
        records.follow_ups.get(member.rank),
        is_alone=len(records.readings) == 1,
        is_compared=bool(records.samples.blocks),
    )
    ratio = None if measure is None else measure.ratio
    return WorkerHealth(rank=member.rank, attempt=member.attempt, state=state, ratio=ratio, reason=reason)


def _break_even_candidates(
    records: BreakEvenRecords, verdicts: Mapping[int, WorkerHealth]
) -> list[Candidate]:
    """Return the workers that are due, first those that exceed the thresholds. Guards may still keep them."""
    ctx = records.context
    candidates: dict[int, Candidate] = {}
    for candidate in threshold_candidates(ctx, verdicts):
        restart_first = _restarts_first(records, verdicts[candidate.rank])
        candidates[candidate.rank] = structs.replace(candidate, restart_first=restart_first)
    if not records.slow_workers:
        return list(candidates.values())

    replaceable, blocked = _confirmed_workers(records)
    # Blocked workers are priced apart, because their lost time must not make the others due.
    for workers in (replaceable, blocked):
        for candidate in _due(records, workers, verdicts):
            by_thresholds = candidates.get(candidate.rank)
            if by_thresholds is not None and by_thresholds.guard is None:  # it is enough that one rule acts
                candidates[candidate.rank] = structs.replace(candidate, guard=None)
            else:
                candidates[candidate.rank] = candidate
    companions = _companions(ctx.job, replaceable, candidates.keys())
    return [structs.replace(candidate, others=companions[rank]) for rank, candidate in candidates.items()]


def _companions(
    job: JobView, replaceable: Sequence[SlowWorker], due_ranks: Collection[int]
) -> dict[int, tuple[int, ...]]:
    """Map each due rank to the slow ranks that are replaced with it. A queued job replaces one at a time."""
    if job.is_queued:
        return dict.fromkeys(due_ranks, ())
    domains = job.fault_domains()
    if job.restarts_all:
        domains = dict.fromkeys(domains, "the whole job")
    slow_ranks = defaultdict[str, list[int]](list)
    for worker in replaceable:
        slow_ranks[domains[worker.rank]].append(worker.rank)
    return {rank: tuple(other for other in slow_ranks[domains[rank]] if other != rank) for rank in due_ranks}


def _confirmed_workers(records: BreakEvenRecords) -> tuple[list[SlowWorker], list[SlowWorker]]:
    """Split the confirmed slow workers into replaceable and blocked ones, the costliest first.

    One whose remediation has yet to show its effect is in neither list.
    """
    ctx = records.context
    history = records.history
    replaceable = []
    blocked = []
    workers = sorted(records.slow_workers.values(), key=lambda slow: (-slow.lost_seconds, slow.rank))
    if history.break_even.room_wait.waits_for:  # under a full quota, backups cover only for the slowest
        workers.sort(key=lambda slow: -slow.slowdown)
    for worker in workers:
        if not worker.is_confirmed or records.is_being_measured(worker.rank):
            continue
        if rank_guard(ctx, history, worker.rank) is None and not records.is_one_of_many(worker.rank):
            replaceable.append(worker)
        else:
            blocked.append(worker)
    return replaceable, blocked


def _due(
    records: BreakEvenRecords, workers: Sequence[SlowWorker], verdicts: Mapping[int, WorkerHealth]
) -> Iterator[Candidate]:
    for group in break_even.due_groups(records.context.job, workers, records.price):
        loss_rate = break_even.loss_rate(group)
        together = ""
        if len(group) > 1:
            lost_seconds = sum(worker.lost_seconds for worker in group)
            together = f"; {len(group)} slow workers have together cost {lost_seconds:,.0f} s"
        for worker in group:
            reading = records.readings[worker.rank]
            cost = break_even_messages.describe_cost(worker, records.price) + together
            yield Candidate(
                reading=reading,
                because=f"it {cost}",
                facts=f"{break_even_messages.name_worker(reading.member)} {cost}",
                loss_rate=loss_rate,
                restart_first=_restarts_first(records, verdicts[worker.rank]),
                guard=_guard(records, worker.rank, loss_rate),
            )


def _guard(records: BreakEvenRecords, rank: int, loss_rate: float) -> GuardRefusal | None:
    if records.is_one_of_many(rank):
        return GuardRefusal("CircuitBreaker", "no action is taken because too many workers are slow")
    job = records.context.job
    seconds_left = None
    if job.iterations_left is not None and records.samples.iteration_mean > 0:
        seconds_left = job.iterations_left * records.samples.iteration_mean - job.overlap_seconds
    if not break_even.repays_at_rate(loss_rate, records.price, seconds_left):
        return GuardRefusal("EndsSoon", "no action is taken because training ends before that would pay")
    return None


def _restarts_first(records: BreakEvenRecords, verdict: WorkerHealth) -> bool:
    """Whether to try a restart first: the cause seems to lie in the process, and backups cover meanwhile."""
    record = records.ranks[verdict.rank]
    slow_count = max(1, len(records.slow_workers))  # only the thresholds may have found this one
    is_covered = not record.urgent and slow_count <= records.context.job.backups
    # All workers have the same CPU limit, so one that alone reaches it runs something else in its container.
    return is_covered and verdict.cause == "throttling" and record.was_fast
