"""Lists the workers that the break-even rule would restart or replace now."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec import structs

from backupsync.stragglers import break_even
from backupsync.stragglers.break_even_messages import describe_cost, name_worker
from backupsync.stragglers.break_even_records import BreakEvenRecords
from backupsync.stragglers.remediation import Candidate, GuardRefusal, rank_guard, threshold_candidates
from backupsync.stragglers.types import JobView, WorkerHealth
from backupsync.waiting.slow_workers import SlowWorker


def break_even_candidates(records: BreakEvenRecords, verdicts: Mapping[int, WorkerHealth]) -> list[Candidate]:
    """Return the slow workers that are due for a restart or replacement under the break-even rule.

    A worker is due once the time lost to it outweighs the cost of replacing it, or once its step times have
    exceeded the job's straggler thresholds. The latter come first. Limits such as the budget for replacements
    may still keep a listed worker. `records` has the job's measurements and straggler history, and `verdicts`
    each rank's health.
    """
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
    """Map each of `due_ranks` to the other ranks that should be replaced at the same time.

    These are the slow workers in `replaceable` that share its node, or all of them if a replacement restarts
    the whole job. A job that a queue has admitted replaces one worker at a time, so it has none.
    """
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
    """Split the workers that have been slow for long enough into two lists: replaceable and blocked.

    A worker is blocked by a limit on how often workers are replaced, or because too many are slow at once.
    One whose restart or replacement has yet to show its effect is in neither list. Each list begins with the
    worker that has cost the most time, or with the slowest while replacement pods find no room.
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
    """Yield a candidate for each of `workers` whose cost in lost time outweighs that of replacing it.

    Workers that would be replaced together are judged together. A candidate's `guard` says if it must stay
    after all, for example because training ends soon. `records` has the job's measurements and straggler
    history, and `verdicts` each rank's health.
    """
    for group in break_even.due_groups(records.context.job, workers, records.price):
        loss_rate = break_even.loss_rate(group)
        together = ""
        if len(group) > 1:
            lost_seconds = sum(worker.lost_seconds for worker in group)
            together = f"; {len(group)} slow workers have together cost {lost_seconds:,.0f} s"
        for worker in group:
            reading = records.readings[worker.rank]
            cost = describe_cost(worker, records.price) + together
            yield Candidate(
                reading=reading,
                because=f"it {cost}",
                facts=f"{name_worker(reading.member)} {cost}",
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
    """Whether to try restarting the slow worker of `verdict` in its pod before the pod is replaced.

    That is tried only if the cause seems to lie in its process, its replacement is not urgent, and there are
    enough backup workers to cover for all slow workers meanwhile.
    """
    record = records.ranks[verdict.rank]
    slow_count = max(1, len(records.slow_workers))  # only the thresholds may have found this one
    is_covered = not record.urgent and slow_count <= records.context.job.backups
    return is_covered and break_even.points_to_process(verdict.cause, record)
