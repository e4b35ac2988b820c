"""Past remediations: the outcome of the current one, budgets, cooldowns and suspected nodes.

One remediation runs at a time, and each counts against the budgets whether or not it helped.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import structs

from backupsync.analysis.waiting.causes import CAUSES
from backupsync.planner.stragglers import surges
from backupsync.planner.stragglers.types import (
    JobView,
    NodeSuspicion,
    RankRecord,
    RemediationRecord,
    RoomWait,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.spec.stragglers import StragglerSpec

HALF_LIFE_SECONDS: Final = 3600.0
"""The half-life of a node's suspicion score. Noisy neighbours leave, so no node is avoided forever."""
AVOIDED_ABOVE: Final = 0.25
"""The score above which a node is avoided: for two hours after one straggler, and three after two."""
MAX_NODES: Final = 16
"""The most slow nodes that a job remembers and avoids, so that its pods can still be scheduled."""
_USEFUL_SHARE: Final = 0.5
"""A move to another slow node is worthwhile only if at most this fraction of the delay would remain."""


def check_outcome(spec: StragglerSpec, job: JobView, history: StragglerHistory, now: float) -> surges.Outcome:
    """Check whether a straggler's restart or replacement has finished, continues, or must be cancelled."""
    under_way = history.under_way
    if under_way is None:
        return surges.Outcome(history=history)
    if under_way.kind == "Surge" and not job.restarts_all:
        nodes = {member.rank: member.node for member in job.members if not member.candidate}
        slow_nodes = useless_nodes(history, nodes, now)
        return surges.check_surge(spec, job, history, under_way, now, slow_nodes=slow_nodes)
    member = next((m for m in job.members if m.rank == under_way.rank and not m.candidate), None)
    finished = structs.replace(history, under_way=None)
    if member is None and under_way.rank >= job.workers + job.backups:
        return surges.Outcome(history=finished)
    if job.restarts_all:  # the planner ends it if it is cancelled
        if member is None or not member.ready or member.attempt == under_way.attempt:
            return surges.Outcome(history=history)
        notice = surges.replaced_event(history, under_way, member)
        return surges.Outcome(history=surges.with_room_wait(finished, RoomWait()), notices=(notice,))
    if member is not None and member.attempt != under_way.attempt:
        return surges.Outcome(history=finished)
    has_restarted = member is not None and member.start > under_way.start and member.ready
    is_overdue = now - under_way.at >= spec.surge.pending_seconds
    return surges.Outcome(history=finished if has_restarted or is_overdue else history)


def useless_nodes(history: StragglerHistory, nodes: Mapping[int, str], now: float) -> set[str]:
    """Return the nodes on which the new pods of a break-even replacement would be no faster.

    These are the nodes on which the same ranks were slow before, and those that the job has recently found
    about as slow, unless a worker is fast there. `nodes` has each rank's current node.
    """
    follow_ups = {follow_up.rank: follow_up for follow_up in surges.follow_ups_in_progress(history)}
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
    """Return the straggler history with a new restart or replacement recorded as in progress."""
    ranks = history.ranks
    if remediation.kind == "Restart":
        ranks = tuple(
            structs.replace(record, restarted=True) if record.rank == remediation.rank else record
            for record in ranks
        )
    return structs.replace(history, ranks=ranks, steps=(*history.steps, remediation), under_way=remediation)


def recent_remediations(
    spec: StragglerSpec, history: StragglerHistory, now: float
) -> list[RemediationRecord]:
    """Return the stragglers' restarts and replacements in the `budget.periodSeconds` before `now`."""
    return [past for past in history.steps if now - past.at < spec.budget.period_seconds]


def remaining_budget(spec: StragglerSpec, history: StragglerHistory, now: float) -> int:
    """Return how many more restarts or replacements of stragglers the job's budget allows now."""
    return max(0, spec.budget.per_job - budget_used(recent_remediations(spec, history, now)))


def budget_used(remediations: Sequence[RemediationRecord]) -> int:
    """Count the remediations against `budget.perJob`. Workers that leave the same node count as one."""
    return sum(
        not follows_others(remediations[:index], past.fault_domain, past.attempts.keys())
        for index, past in enumerate(remediations)
    )


def follows_others(earlier: Sequence[RemediationRecord], fault_domain: str, ranks: Iterable[int]) -> bool:
    """Whether `earlier` replacements moved other workers, but none of `ranks`, off `fault_domain`."""
    left = {rank for past in earlier if past.fault_domain == fault_domain for rank in past.attempts}
    return bool(fault_domain and left) and left.isdisjoint(ranks)


def weight_of(suspicion: NodeSuspicion, now: float) -> float:
    """Return how strongly a node is suspected of being slow at `now`."""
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
    """Add `weight`, which may be negative, to a node's suspicion. Only the `MAX_NODES` highest are kept.

    The entries of other nodes stay as they are, because the operator reads a later timestamp as new evidence
    and a missing node as cleared.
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
    """Return the nodes for a slow worker's new pod to avoid: its old `node`, then other likely slow ones."""
    if job.single_node or not job.nodes_known:
        return ()
    return suspect_nodes(history, job.suspect_nodes, now, first=node)


def suspect_nodes(
    history: StragglerHistory, from_other_jobs: Sequence[str], now: float, *, first: str = ""
) -> tuple[str, ...]:
    """Return `first`, then the nodes that this job suspects, worst first, and then those of other jobs."""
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
    """Raise the score of each new straggler's node, and lower it if that recovers or is slow elsewhere."""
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
