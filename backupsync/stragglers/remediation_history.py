"""Past remediations: the outcome of the current one, budgets, cooldowns and suspected nodes.

One remediation runs at a time, and each counts against the budgets whether or not it helped.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from backupsync.spec.stragglers import StragglerSpec
from backupsync.stragglers.surges import (
    Outcome,
    check_surge,
    follow_ups_in_progress,
    replaced_event,
    with_room_wait,
)
from backupsync.stragglers.types import (
    JobView,
    MemberView,
    NodeSuspicion,
    RankRecord,
    RemediationRecord,
    RoomWait,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.waiting.causes import CAUSES

HALF_LIFE_SECONDS: Final = 3600.0
"""Half-life of a node's suspicion: noisy neighbours leave, so a node is not avoided forever."""
AVOIDED_ABOVE: Final = 0.25
"""Nodes above this suspicion are avoided: for two hours after one straggler, three hours after two."""
MAX_NODES: Final = 16
"""At most this many nodes are remembered and avoided, so that pods can still be scheduled."""
_USEFUL_SHARE: Final = 0.5
"""A worker moves to a node that is known to be slow only if at most this share of its delay would remain."""


def check_outcome(spec: StragglerSpec, job: JobView, history: StragglerHistory, now: float) -> Outcome:
    """Check whether the remediation in progress has finished, continues, or must be cancelled."""
    under_way = history.under_way
    if under_way is None:
        return Outcome(history=history)
    if under_way.kind == "Surge" and not job.restarts_all:
        nodes = {member.rank: member.node for member in job.members if not member.candidate}
        slow_nodes = useless_nodes(history, nodes, now)
        return check_surge(spec, job, history, under_way, now, slow_nodes=slow_nodes)
    member = next((m for m in job.members if m.rank == under_way.rank and not m.candidate), None)
    finished = structs.replace(history, under_way=None)
    if member is None and under_way.rank >= job.workers + job.backups:
        return Outcome(history=finished)
    if job.restarts_all:  # the planner ends it if it is cancelled
        if member is None or not member.ready or member.attempt == under_way.attempt:
            return Outcome(history=history)
        notice = replaced_event(history, under_way, member)
        return Outcome(history=with_room_wait(finished, RoomWait()), notices=(notice,))
    if member is not None and member.attempt != under_way.attempt:
        return Outcome(history=finished)
    has_restarted = member is not None and member.start > under_way.start and member.ready
    is_overdue = now - under_way.at >= spec.surge.pending_seconds
    return Outcome(history=finished if has_restarted or is_overdue else history)


def useless_nodes(history: StragglerHistory, nodes: Mapping[int, str], now: float) -> set[str]:
    """Return the nodes on which the break-even rule's replacement in progress would gain nothing.

    These are the nodes that its ranks have tried in vain, and those that the job has recently found about
    as slow, unless a worker is fast there. `nodes` has each rank's current node.
    """
    follow_ups = {follow_up.rank: follow_up for follow_up in follow_ups_in_progress(history)}
    if not follow_ups:
        return set()
    excess = max(follow_up.slowdown for follow_up in follow_ups.values()) - 1
    recent = (suspicion for suspicion in history.nodes if weight_of(suspicion, now) > AVOIDED_ABOVE)
    useless = {suspicion.node for suspicion in recent if suspicion.slowdown - 1 > _USEFUL_SHARE * excess}
    useless -= {nodes.get(record.rank) for record in history.ranks if not record.straggler}
    for record in history.ranks:
        if record.rank in follow_ups and len(record.places) > 1:
            useless.update(record.places)
    return useless - {follow_up.node for follow_up in follow_ups.values()}  # the only node, if it gets there


def with_record(history: StragglerHistory, remediation: RemediationRecord) -> StragglerHistory:
    """Return the history with a new remediation in progress."""
    ranks = history.ranks
    if remediation.kind == "Restart":
        ranks = tuple(
            structs.replace(record, restarted=True) if record.rank == remediation.rank else record
            for record in ranks
        )
    return structs.replace(history, ranks=ranks, steps=(*history.steps, remediation), under_way=remediation)


def without_expired(spec: StragglerSpec, history: StragglerHistory, now: float) -> StragglerHistory:
    """Return the history without the remediations that are older than the budget period."""
    kept = tuple(recent_remediations(spec, history, now))
    return history if kept == history.steps else structs.replace(history, steps=kept)


def recent_remediations(
    spec: StragglerSpec, history: StragglerHistory, now: float
) -> list[RemediationRecord]:
    """Return the remediations that count against the budgets at `now`."""
    return [past for past in history.steps if now - past.at < spec.budget.period_seconds]


def remaining_budget(spec: StragglerSpec, history: StragglerHistory, now: float) -> int:
    """Return the number of remediations left in the job's budget."""
    return max(0, spec.budget.per_job - budget_used(recent_remediations(spec, history, now)))


def budget_used(remediations: Sequence[RemediationRecord]) -> int:
    """Count remediations. Workers that leave one node count as one, even if they have to take turns."""
    return sum(
        not follows_others(remediations[:index], past.fault_domain, past.attempts.keys())
        for index, past in enumerate(remediations)
    )


def follows_others(earlier: Sequence[RemediationRecord], fault_domain: str, ranks: Iterable[int]) -> bool:
    """Whether other workers have already left this node, and none of these ranks was among them."""
    left = {rank for past in earlier if past.fault_domain == fault_domain for rank in past.attempts}
    return bool(fault_domain and left) and left.isdisjoint(ranks)


def surge_replica(job: JobView) -> MemberView | None:
    """Return the job's surge replica, if it has one for any reason."""
    return next((member for member in job.members if member.candidate), None)


def weight_of(suspicion: NodeSuspicion, now: float) -> float:
    """Return a node's decayed suspicion at `now`, where one straggler weighs 1."""
    return float(suspicion.weight * 0.5 ** (max(0.0, now - suspicion.at) / HALF_LIFE_SECONDS))


def with_suspicion(
    history: StragglerHistory,
    node: str,
    now: float,
    weight: float = 1.0,
    evidence: str = "",
    *,
    slowdown: float = 1.0,
) -> StragglerHistory:
    """Return the history with `weight`, which may be negative, added to a node's suspicion.

    The operator remembers suspicions for longer than their weight lasts. It takes a later `at` for new
    evidence and a missing node for a withdrawal, so the entries of other nodes stay as they are.
    """
    if not node:
        return history
    by_node = {suspicion.node: suspicion for suspicion in history.nodes}
    earlier = by_node.pop(node, None)
    before = 0.0 if earlier is None else weight_of(earlier, now)
    after = before + weight
    if weight > 0:
        by_node[node] = NodeSuspicion(node=node, weight=after, at=now, evidence=evidence, slowdown=slowdown)
    elif earlier is not None and after > AVOIDED_ABOVE:
        by_node[node] = structs.replace(earlier, weight=earlier.weight * after / before)
    ranked = _worst_first(by_node.values(), now)
    return structs.replace(history, nodes=tuple(ranked[:MAX_NODES]))


def avoided_nodes(job: JobView, history: StragglerHistory, node: str, now: float) -> tuple[str, ...]:
    """Return the nodes that a replacement should avoid: `node` first, then the most suspected."""
    if job.single_node or not job.nodes_known:
        return ()
    return suspect_nodes(history, job.suspect_nodes, now, first=node)


def suspect_nodes(
    history: StragglerHistory, from_other_jobs: Sequence[str], now: float, *, first: str = ""
) -> tuple[str, ...]:
    """Return the nodes suspected by this job, worst first, followed by those suspected by other jobs."""
    ranked = _worst_first(history.nodes, now)
    from_this_job = [suspicion.node for suspicion in ranked if weight_of(suspicion, now) > AVOIDED_ABOVE]
    nodes = dict.fromkeys(name for name in (first, *from_this_job, *from_other_jobs) if name)
    return tuple(nodes)[:MAX_NODES]


def _worst_first(suspicions: Iterable[NodeSuspicion], now: float) -> list[NodeSuspicion]:
    return sorted(suspicions, key=lambda suspicion: (-weight_of(suspicion, now), suspicion.node))


def with_suspicions(
    job: JobView,
    before: StragglerHistory,
    after: StragglerHistory,
    now: float,
    verdicts: Mapping[int, WorkerHealth],
) -> StragglerHistory:
    """Raise the suspicion of nodes with a new straggler, and lower it for those that were not the cause."""
    earlier_records = {record.rank: record for record in before.ranks}
    history = after
    if not job.nodes_known:
        return history
    nodes = {member.rank: member.node for member in job.members if not member.candidate}
    for record in after.ranks:
        earlier = earlier_records.get(record.rank, RankRecord(rank=record.rank, attempt=0))
        new_places = [place for place in record.places if place not in earlier.places]
        if new_places and len(record.places) > 1:  # the rank is slow wherever it runs
            for place in earlier.places:
                history = with_suspicion(history, place, now, weight=-1.0)
        elif new_places:
            verdict = verdicts[record.rank]
            history = with_suspicion(
                history, new_places[0], now, evidence=_evidence(verdict), slowdown=verdict.ratio or 1.0
            )
        elif earlier.places == (nodes.get(record.rank),) and not record.places:
            # It has recovered on the same node.
            history = with_suspicion(history, earlier.places[0], now, weight=-1.0)
    return history


def _evidence(verdict: WorkerHealth) -> str:
    slowness = "slow" if verdict.ratio is None else f"{verdict.ratio:.3g} times slower"
    cause = f"; cause: {CAUSES[verdict.cause].title}" if verdict.cause else ""
    return f"worker {verdict.rank} was {slowness}{cause}"
