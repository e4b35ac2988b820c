"""The nodes on which a job's workers have crashed: which ones new pods avoid, and which become suspected.

A preference for other nodes costs little, so one crash is enough for it. A suspicion affects all jobs, so the
program must be ruled out first: the crashes repeat on one node only, and the same rank then trains elsewhere
for much longer than it did there.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.planner.lifecycle.types.status import CrashNode, JobStatus, MemberIntent
from backupsync.planner.stragglers.remediation_history import MAX_NODES, with_suspicion
from backupsync.runtime.exit_codes import Exit, ExitKind

_REPEATED_CRASHES: Final = 2
"""The crashes that make a node suspect. A single one may be a transient error."""
_RECENT_SECONDS: Final = 7200.0
"""How long new pods avoid a crash's node, as long as a slow worker's. Meanwhile no other node becomes
suspected, since crashes on several nodes point to the program.
"""
_STEPS_FACTOR: Final = 10
"""A rank has recovered once it has completed this many times the steps before its crash. A program that
crashes at random steps gets that far only once in 11 tries.
"""
_RECOVERY_SECONDS: Final = 60.0
"""The least time for a recovery, because the steps between the last poll and a crash are not counted."""


def record_crash(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    """Remember the node of a worker that has crashed or hung. Call this before it is replaced."""
    if not replica.node or draft.observed.single_node:
        return
    _withdraw_suspicions(draft, member.rank, replica.node)
    earlier = next((record for record in draft.status.crash_nodes if record.node == replica.node), None)
    if earlier is None or not earlier.crashes:
        earlier = CrashNode(node=replica.node, rank=member.rank, at=draft.now, previous_at=draft.now)
    # A later worker may run an edited program, which those on other nodes have never loaded.
    may_be_edit = replica.exit_code == Exit.BROKEN and member.attempt > 1 and not earlier.unexplained
    if may_be_edit or not _may_be_node_fault(draft, replica):
        unexplained = 0
    elif earlier.rank == member.rank or _has_workers_elsewhere(draft, replica.node):
        unexplained = earlier.unexplained + 1
    else:  # one error may have hit all of the job's workers
        unexplained = 1
    latest = CrashNode(
        node=replica.node,
        rank=member.rank,
        attempt=member.attempt,
        steps=_steps_of(draft, member),
        at=draft.now,
        previous_at=earlier.at,
        crashes=earlier.crashes + 1,
        unexplained=unexplained,
    )
    others = (record for record in draft.status.crash_nodes if record.node != replica.node)
    draft.update(crash_nodes=(latest, *others)[:MAX_NODES])


def _may_be_node_fault(draft: PlanBuilder, replica: Replica) -> bool:
    """Whether neither the program, a lack of memory nor a skipped mini-batch explains a crash or hang."""
    if replica.phase == "Exited" and replica.exit is not ExitKind.RETRYABLE:
        return False
    if replica.reason == "OOMKilled" or Fact.ALLOCATION_FAILED in replica.facts:
        return False
    return not draft.history(replica.id.rank).pardoned


def _has_workers_elsewhere(draft: PlanBuilder, node: str) -> bool:
    return any(worker.node not in ("", node) for worker in draft.running_replicas("worker"))


def _steps_of(draft: PlanBuilder, member: MemberIntent) -> int:
    group = draft.status.group
    if member.candidate or group.awaits_start:
        return 0
    if draft.spec.is_ddp:
        return max(0, draft.iteration - group.iteration)
    return draft.history(member.rank).commits_seen


def _withdraw_suspicions(draft: PlanBuilder, rank: int, node: str) -> None:
    """Stop blaming other nodes for the crashes of worker `rank`, which has now crashed on `node` too."""
    for record in draft.status.crash_nodes:
        if record.suspected and record.rank == rank and record.node != node:
            draft.update(stragglers=with_suspicion(draft.status.stragglers, record.node, draft.now, -1.0))
            _store(draft, structs.replace(record, suspected=False))


def discard_evidence(draft: PlanBuilder, node: str | None = None) -> None:
    """Stop counting the crashes so far against `node`, or against any node, as they had another cause."""
    for record in draft.status.crash_nodes:
        if node in (None, record.node):
            _store(draft, structs.replace(record, unexplained=0))


def with_crash_nodes(avoid: tuple[str, ...], status: JobStatus, *, first: str = "") -> tuple[str, ...]:
    """Return the nodes that a new worker avoids: `first`, those of recent crashes, and those in `avoid`."""
    now = status.observed_at or 0.0
    recent = [r for r in status.crash_nodes if r.crashes and now - r.at < _RECENT_SECONDS]
    # A pod avoids all listed nodes equally, so those with one crash would rate as badly as a faulty one.
    if repeated := [record for record in recent if record.crashes >= _REPEATED_CRASHES]:
        recent = [recent[0], *repeated]
    nodes = (first, *(record.node for record in recent), *avoid)
    return tuple(dict.fromkeys(filter(None, nodes)))[:MAX_NODES]


def judge_crash_nodes(draft: PlanBuilder) -> None:
    """Forget a node's crashes if the rank recovers there, and suspect it if the rank recovers elsewhere."""
    members = {member.rank: member for member in draft.status.members if not member.candidate}
    for record in draft.status.crash_nodes:
        member = members.get(record.rank)
        if member is None:
            _store(draft, structs.replace(record, trained_since=None))
            continue
        if not record.crashes or not _track_recovery(draft, record, member):
            continue
        node = draft.replicas[member.id].node
        if node == record.node:
            _store(draft, structs.replace(record, crashes=0, unexplained=0))
        elif record.unexplained >= _REPEATED_CRASHES and not _has_crashes_elsewhere(draft, record):
            _suspect(draft, record, node)


def _track_recovery(draft: PlanBuilder, record: CrashNode, member: MemberIntent) -> bool:
    """Return whether the crashed rank has trained enough to count as recovered, and keep its timer."""
    steps = _steps_of(draft, member)
    # A worker that is older than its crashed replacement may run an earlier version of the program.
    if not (steps and member.attempt > record.attempt and draft.is_running(member.id)):
        _store(draft, structs.replace(record, trained_since=None))
        return False
    if record.trained_since is None:
        _store(draft, structs.replace(record, trained_since=draft.now))
        return False
    crashing_step = record.steps + 1
    return steps >= _STEPS_FACTOR * crashing_step and draft.now >= record.trained_since + _RECOVERY_SECONDS


def _has_crashes_elsewhere(draft: PlanBuilder, record: CrashNode) -> bool:
    others = (r for r in draft.status.crash_nodes if r.node != record.node and not r.suspected)
    return any(other.at > record.previous_at - _RECENT_SECONDS for other in others)


def _suspect(draft: PlanBuilder, record: CrashNode, healthy_node: str) -> None:
    # The error stays out of the evidence, which users of other namespaces may read.
    evidence = f"{record.unexplained} crashes; worker {record.rank} then trained on node {healthy_node}"
    history = with_suspicion(draft.status.stragglers, record.node, draft.now, evidence=evidence)
    draft.update(stragglers=history)
    # From now on the node is avoided only through its suspicion, which the user can clear.
    _store(draft, structs.replace(record, crashes=0, unexplained=0, suspected=True))
    draft.emit_event("Normal", reasons.NODE_SUSPECTED, f"node {record.node} is suspected after {evidence}")


def _store(draft: PlanBuilder, changed: CrashNode) -> None:
    records = (changed if record.node == changed.node else record for record in draft.status.crash_nodes)
    draft.update(crash_nodes=tuple(records))
