"""The choice of a remediation (in-place restart or surge replica), and the guards that can block it."""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.planner.moves import budget_refusal
from backupsync.planner.stragglers.break_even import retry_threshold
from backupsync.planner.stragglers.detection import Reading, WindowView, assessed_members
from backupsync.planner.stragglers.diagnosis import Context
from backupsync.planner.stragglers.remediation_history import (
    MAX_NODES,
    avoided_nodes,
    budget_used,
    follows_others,
    recent_remediations,
    with_record,
)
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.surges import Outcome, describe_retry
from backupsync.planner.stragglers.types import (
    Event,
    JobView,
    RankRecord,
    Remediation,
    RemediationRecord,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.runtime.formatting import name_workers
from backupsync.spec.stragglers import StragglerMode, StragglerRule, StragglerSpec

MIN_BASELINE_WINDOWS: Final = 3
"""The windows that the usual iteration time needs before it is used, so that no single one sets it."""
BASELINE_WINDOWS: Final = 8
"""The length of that moving average. It follows a drift, but not one odd window."""
SLOW_WINDOW_WEIGHT: Final = 0.02
"""The weight of a window with a job-wide slowdown, which thus becomes normal after about 50 windows."""
NODES_LISTED: Final = 3
"""The most nodes that a message names when it says which nodes a straggler's replacement pod avoids."""
_UNLUCKY_WORKERS: Final = 2
"""Under the rule BreakEven, this many slow workers or nodes are no job-wide slowdown unless they are the
majority. Two bad machines among four may be bad luck.
"""
_BUDGET: Final = reasons.STRAGGLER_BUDGET_EXHAUSTED
_DRY: Final = reasons.STRAGGLER_DRY_RUN
_OBSERVED: Final = reasons.STRAGGLER_NOT_REPLACED


class GuardRefusal(Struct, frozen=True):
    """Why a straggler stays: the guard's name, such as `Cooldown`, and a sentence."""

    guard: str
    reason: str


class Candidate(Struct, frozen=True, kw_only=True):
    """A straggler that is due to be restarted or replaced, unless a check such as a budget blocks it."""

    reading: Reading
    because: str
    restart_first: bool
    """Whether to try a restart in place first, if the job's settings allow that."""
    facts: str = ""
    """Under the rule BreakEven, a sentence on the worker's lost time and the price."""
    others: tuple[int, ...] = ()
    """The other slow ranks that would be replaced together with this straggler, such as those on its node."""
    loss_rate: float = 0.0
    """The fraction of the job's time that restarting or replacing the straggler would save; 0 if unknown."""
    guard: GuardRefusal | None = None
    """Why the rule itself keeps the straggler after all. The guards that all rules share come later."""

    @property
    def rank(self) -> int:
        """The straggler's rank."""
        return self.reading.member.rank


def rank_guard(ctx: Context, history: StragglerHistory, rank: int) -> GuardRefusal | None:
    """Return the used-up budget, cooldown or useless replacement that keeps this rank, if any."""
    return next(_rank_guards(ctx, history, rank), None)


def _job_guards(ctx: Context, history: StragglerHistory) -> Iterator[GuardRefusal]:
    job = ctx.job
    if ctx.spec.mode is StragglerMode.OBSERVE:
        yield _no_action("Observe", "because stragglers.mode is Observe rather than Enforce")
    if job.why_no_action:
        extent = "all workers would have to restart, and " if job.restarts_all else ""
        yield _no_action("NoRestart", f"because {extent}{job.why_no_action}")
    if job.paused:
        yield _no_action("Paused", "because an annotation on the job pauses restarts and replacements")
    if job.progress_phase != "Training":
        yield _no_action("Phase", f"while the job is in phase {job.progress_phase or 'unknown'}")
    if job.oversubscribed:
        why = "because the workers on this machine compete for CPU, which distorts their timings"
        yield _no_action("CPUOversubscribed", why)
    if history.breaker_open:
        yield _no_action("CircuitBreaker", "because the whole job is slow")


def _no_action(guard: str, why: str) -> GuardRefusal:
    return GuardRefusal(guard, f"no action is taken {why}")


def _room_guards(history: StragglerHistory, now: float) -> Iterator[GuardRefusal]:
    wait = history.break_even.room_wait
    if history.under_way is None and wait.seconds_left(now):
        yield GuardRefusal("NoRoom", describe_retry(wait, now))
    elif history.under_way is not None and wait.waits_for:
        yield GuardRefusal("NoRoom", f"a replacement waits for {wait.waits_for}")


def _concurrency_guards(job: JobView, history: StragglerHistory, rank: int) -> Iterator[GuardRefusal]:
    replica = next((member for member in job.members if member.candidate), None)  # of any kind of move
    under_way = history.under_way
    if under_way is not None:
        whose = "its" if rank in under_way.attempts else f"worker {under_way.rank}'s"
        what = "restart" if under_way.kind == "Restart" else "replacement"
        yield _no_action("OneAtATime", f"while {whose} {what} is in progress")
    elif replica is not None:
        whose = "its" if replica.rank == rank else f"worker {replica.rank}'s"
        yield _no_action("OneAtATime", f"until {whose} replacement has taken over")


def _useless_move_guards(ctx: Context, record: RankRecord) -> Iterator[GuardRefusal]:
    follows_rank = len(record.places) > 1
    is_free = ctx.job.single_node and not ctx.job.restarts_all  # the old pod trains until the new one does
    if not follows_rank and (is_free or not record.useless_moves):
        return
    was_slow = f"it was slow on {' and on '.join(record.places)}"
    if ctx.job.rule is StragglerRule.THRESHOLD:
        if follows_rank:
            reason = f"no further action is taken: {was_slow}, so the cause is specific to this worker"
            yield GuardRefusal("FollowsRank", reason)
        return
    threshold = retry_threshold(ctx.spec, ctx.job, record)
    if ctx.lost_seconds.get(record.rank, 0.0) >= threshold:
        return
    until = f"no action is taken until it has cost {threshold:,.0f} s"
    if follows_rank:
        yield GuardRefusal("FollowsRank", f"{until}: {was_slow}, so the cause may be specific to this worker")
    else:
        yield GuardRefusal("NoRoom", f"{until}, because its last replacement came back to the same node")


def _rank_guards(ctx: Context, history: StragglerHistory, rank: int) -> Iterator[GuardRefusal]:
    spec = ctx.spec
    now = ctx.now
    yield from _useless_move_guards(ctx, ctx.records[rank])
    recent = recent_remediations(spec, history, now)
    own_moves = [past.at for past in recent if rank in past.attempts]
    job_moves = 0 if follows_others(recent, ctx.fault_domains[rank], {rank}) else budget_used(recent)
    if (refusal := budget_refusal(spec, own_moves, job_moves, now)) is None:
        return
    hours = f"{spec.budget.period_seconds / 3600:.3g} h"
    used_up = f"has used up its budget of restarts and replacements ({refusal.used} within {hours})"
    if refusal.field == "perRank":
        yield GuardRefusal("RankBudget", f"this worker {used_up}")
    elif refusal.field == "perJob":
        yield GuardRefusal("JobBudget", f"the job {used_up}")
    else:
        wait = refusal.until - now
        yield GuardRefusal("Cooldown", f"this worker can be restarted or replaced again in {wait:.0f} s")


def update_breaker(
    spec: StragglerSpec, job: JobView, samples: Samples, window: WindowView, history: StragglerHistory
) -> tuple[StragglerHistory, str]:
    """Update the breaker and the usual iteration time, and describe the job-wide slowdown, if any.

    The breaker opens when too many workers are slow, or when iterations are slow and no worker stands out. It
    closes after `recovery.windows` normal windows.
    """
    if job.rule is StragglerRule.BREAK_EVEN and job.workers + job.backups <= spec.minimum_peers:
        # The thresholds measure nothing in such a job, so they could never close the breaker.
        return structs.replace(history, breaker_open=False, breaker_calm=0), ""
    why = _too_many_slow(spec, job, window, history)
    has_slow_worker = job.rule is StragglerRule.BREAK_EVEN and bool(samples.slow_workers)
    if not why and not has_slow_worker:
        why = _job_wide_slowdown(spec, samples, window, history)
    history = _update_baseline(samples, window, history, slowed=bool(why))
    if why:
        return structs.replace(history, breaker_open=True, breaker_calm=0), why
    if not history.breaker_open or not window.measures:
        return history, ""
    calm_windows = history.breaker_calm + 1
    if calm_windows >= spec.recovery.windows:
        return structs.replace(history, breaker_open=False, breaker_calm=0), ""
    return structs.replace(history, breaker_calm=calm_windows), ""


def most_slow_workers(spec: StragglerSpec, job: JobView) -> float:
    """Return how many workers can be slow at once before that counts as a job-wide slowdown."""
    total = job.workers + job.backups
    most = max(job.backups + 1, spec.breaker.share * total)
    if job.rule is StragglerRule.BREAK_EVEN:
        return max(most, min(_UNLUCKY_WORKERS, total / 2))
    return most


def has_many_slow_nodes(spec: StragglerSpec, job: JobView, slow_ranks: Collection[int]) -> bool:
    """Whether these slow workers are on so many of the job's nodes that the slowdown is job-wide."""
    domains = job.fault_domains()
    total = len(set(domains.values()))
    slow = len({domains[rank] for rank in slow_ranks if rank in domains})
    return slow > max(1, spec.breaker.share * total, min(_UNLUCKY_WORKERS, total / 2))


def _too_many_slow(spec: StragglerSpec, job: JobView, window: WindowView, history: StragglerHistory) -> str:
    total = job.workers + job.backups
    most = most_slow_workers(spec, job)
    if window.slow_count <= most:
        return ""
    slow_ranks = {record.rank for record in history.ranks if record.streak} - window.measures.keys()
    slow_ranks |= {rank for rank, measure in window.measures.items() if measure.slow}
    if job.rule is StragglerRule.BREAK_EVEN and not has_many_slow_nodes(spec, job, slow_ranks):
        return ""
    return (
        f"{window.slow_count} of {total} workers are slow at the same time (more than {most:g} counts as a "
        "job-wide slowdown)"
    )


def _job_wide_slowdown(
    spec: StragglerSpec, samples: Samples, window: WindowView, history: StragglerHistory
) -> str:
    usual_seconds = history.baseline
    if window.slow_count or not window.measures or history.baseline_windows < MIN_BASELINE_WINDOWS:
        return ""
    if not _is_time(samples.iteration_p50) or samples.iteration_p50 <= spec.breaker.slowdown * usual_seconds:
        return ""
    slowdown = f"{samples.iteration_p50 / usual_seconds:.1f} times the usual {usual_seconds:.3g} s"
    return f"iterations take {slowdown}, and no single worker stands out"


def _update_baseline(
    samples: Samples, window: WindowView, history: StragglerHistory, *, slowed: bool
) -> StragglerHistory:
    if window.slow_count or not window.measures or not _is_time(samples.iteration_p50):
        return history
    if slowed:
        windows = history.baseline_windows
        weight = SLOW_WINDOW_WEIGHT
    else:
        windows = min(BASELINE_WINDOWS, history.baseline_windows + 1)
        weight = 1 / windows
    baseline = history.baseline + (samples.iteration_p50 - history.baseline) * weight
    return structs.replace(history, baseline=baseline, baseline_windows=windows)


def _is_time(seconds: float) -> bool:
    return math.isfinite(seconds) and seconds > 0


class Decision(Outcome, frozen=True, kw_only=True):
    """The restart or replacement that one assessment has chosen, if any, and why other stragglers stay."""

    refusals: Mapping[int, GuardRefusal]


class RuleResult(Struct, frozen=True, kw_only=True):
    """The workers' health and the chosen restart or replacement, by the job's rule for stragglers."""

    verdicts: Mapping[int, WorkerHealth]
    events: Sequence[Event]
    """The events about the workers' health. Those about a remediation are in `decision`."""
    decision: Decision
    is_fresh: bool
    """Whether the straggler rule had new measurements, which no earlier assessment had seen."""


def decide(
    ctx: Context, candidates: Sequence[Candidate], history: StragglerHistory, *, may_act: bool
) -> Decision:
    """If `may_act` is set, choose a remediation for the first straggler that nothing blocks."""
    refusals: dict[int, GuardRefusal] = {}
    notices: list[Event] = []
    remedy: Remediation | None = None
    for candidate in candidates:
        if remedy is not None and candidate.rank in remedy.others:
            continue
        refusal = _blocking_guard(ctx, history, candidate)
        if refusal is None and remedy is not None:  # DryRun has nothing in progress, but still takes turns
            reason = f"no action is taken yet, because worker {remedy.rank} is restarted or replaced first"
            refusal = GuardRefusal("OneAtATime", reason)
        if refusal is not None:
            refusals[candidate.rank] = refusal
        if not may_act:
            continue
        if refusal is not None:
            if event := _refusal_event(ctx, history, candidate, refusal):
                notices.append(event)
                history = _mark_reported(history, candidate.rank, event.reason)
            continue
        remedy = _build_remediation(ctx, history, candidate)
        history = _record(ctx, history, remedy, candidate.reading)
        if remedy.dry or not ctx.job.restarts_all:  # the planner announces such a restart
            notices.append(_event(remedy))
    return Decision(history=history, refusals=refusals, remedy=remedy, notices=tuple(notices))


def _refusal_event(
    ctx: Context, history: StragglerHistory, candidate: Candidate, refusal: GuardRefusal
) -> Event | None:
    rank = candidate.rank
    if refusal.guard.endswith("Budget") and not _was_reported(history, rank, _BUDGET):
        return Event(kind="Warning", reason=_BUDGET, message=f"worker {rank}: {refusal.reason}")
    if refusal.guard != "Observe" or not candidate.facts or _was_reported(history, rank, _OBSERVED):
        return None
    enforcing = structs.replace(ctx, spec=ctx.spec.model_copy(update={"mode": StragglerMode.ENFORCE}))
    if _blocking_guard(enforcing, history, candidate):
        return None
    saving = f"save about {candidate.loss_rate:.0%} of the job's time from here on"
    message = f"{candidate.facts}, so mode Enforce would replace it now, and {saving}"
    return Event(kind="Normal", reason=_OBSERVED, message=message)


def threshold_candidates(ctx: Context, verdicts: Mapping[int, WorkerHealth]) -> list[Candidate]:
    """Return the stragglers to restart or replace under the threshold rule, slowest first."""
    stragglers = [reading for reading in ctx.readings if ctx.is_straggler(reading.member.rank)]
    stragglers.sort(key=lambda slow: (-ctx.window.measures[slow.member.rank].ratio, slow.member.rank))
    return [
        Candidate(
            reading=reading,
            because=verdicts[reading.member.rank].reason,
            restart_first=not ctx.records[reading.member.rank].urgent,
            guard=_warm_up_guard(ctx),
        )
        for reading in stragglers
    ]


def _warm_up_guard(ctx: Context) -> GuardRefusal | None:
    windows = ctx.windows_left
    if windows is None or windows >= ctx.spec.warm_up_windows:
        return None
    return _no_action("EndsSoon", f"because training ends too soon (in about {windows:.1f} metrics windows)")


def _blocking_guard(ctx: Context, history: StragglerHistory, candidate: Candidate) -> GuardRefusal | None:
    rank = candidate.rank
    refusals = chain(
        _job_guards(ctx, history),
        _room_guards(history, ctx.now),
        _concurrency_guards(ctx.job, history, rank),
        _rank_guards(ctx, history, rank),
    )
    refusal = next(refusals, candidate.guard)
    if refusal is None and ctx.spec.mode is StragglerMode.DRY_RUN and _was_reported(history, rank, _DRY):
        return _no_action("DryRun", "because stragglers.mode is DryRun")
    return refusal


def _build_remediation(ctx: Context, history: StragglerHistory, candidate: Candidate) -> Remediation:
    member = candidate.reading.member
    record = ctx.records[member.rank]
    restart = Remediation(
        kind="Restart",
        rank=member.rank,
        attempt=member.attempt,
        reason=f"restart worker {member.rank} in place: {candidate.because}",
        dry=ctx.spec.mode is StragglerMode.DRY_RUN,
        facts=candidate.facts,
    )
    may_restart = ctx.spec.restart_first and not record.restarted and not ctx.job.restarts_all
    if candidate.restart_first and may_restart and not ctx.job.starts_fail:
        return restart
    avoid = avoided_nodes(ctx.job, history, member.node, ctx.now)
    if avoid and len(record.places) > 1:  # those are no longer suspected, but have been tried
        avoid = tuple(dict.fromkeys((member.node, *record.places, *avoid)))[:MAX_NODES]
    where = _describe_avoided(avoid)
    why = ", because restarting it did not help" if record.restarted else ""
    if record.urgent and not candidate.facts:
        backups = ctx.job.backups
        why = f", immediately, because more workers were slow than there are backup workers ({backups})"
    reason = f"replace {name_workers((member.rank, *candidate.others))}{where}{why}: {candidate.because}"
    return structs.replace(restart, kind="Surge", avoid=avoid, reason=reason, others=candidate.others)


def _record(
    ctx: Context, history: StragglerHistory, remedy: Remediation, reading: Reading
) -> StragglerHistory:
    if remedy.dry:
        for rank in (remedy.rank, *remedy.others):
            history = _mark_reported(history, rank, _DRY)
        return history
    remediation = RemediationRecord(
        kind="Restart" if remedy.kind == "Restart" else "Surge",
        rank=remedy.rank,
        attempt=remedy.attempt,
        start=reading.start,
        at=ctx.now,
    )
    if remedy.kind == "Surge" and ctx.job.rule is StragglerRule.BREAK_EVEN and not ctx.job.restarts_all:
        members = assessed_members(ctx.job)
        others = tuple((rank, members[rank].attempt) for rank in remedy.others)
        remediation = structs.replace(remediation, others=others, fault_domain=ctx.fault_domains[remedy.rank])
    return with_record(history, remediation)


def _event(remedy: Remediation) -> Event:
    if remedy.dry:
        return Event(kind="Normal", reason=_DRY, message=f"would {remedy.reason}")
    reason = reasons.STRAGGLER_RESTARTED if remedy.kind == "Restart" else reasons.STRAGGLER_SURGED
    if not remedy.facts:
        return Event(kind="Normal", reason=reason, message=remedy.reason)
    action = "it is restarted in place" if remedy.kind == "Restart" else "a replacement is requested"
    if remedy.others:
        action = f"replacements are requested for {name_workers((remedy.rank, *remedy.others))}"
    where = _describe_avoided(remedy.avoid)
    return Event(kind="Normal", reason=reason, message=f"{remedy.facts}, so {action}{where}")


def _describe_avoided(nodes: Sequence[str]) -> str:
    """Name the nodes that a new pod avoids. Only the first is ruled out."""
    if not nodes:
        return ""
    text = f", avoiding {nodes[0]}"
    if len(nodes) > 1:
        text += f" and, if possible, {', '.join(nodes[1:NODES_LISTED])}"
    if len(nodes) > NODES_LISTED:
        text += f" and {len(nodes) - NODES_LISTED} more"
    return text


def _was_reported(history: StragglerHistory, rank: int, reason: str) -> bool:
    return any(reason in record.told for record in history.ranks if record.rank == rank)


def _mark_reported(history: StragglerHistory, rank: int, reason: str) -> StragglerHistory:
    ranks = (
        structs.replace(record, told=(*record.told, reason)) if record.rank == rank else record
        for record in history.ranks
    )
    return structs.replace(history, ranks=tuple(ranks))
