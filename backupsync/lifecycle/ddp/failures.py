"""The exits of a DDP job's workers: success, or the failure that came first and caused the others."""

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.control_api import JobOutcome
from backupsync.lifecycle import failures
from backupsync.lifecycle.backoff import FailureKind
from backupsync.lifecycle.ddp.workers import (
    describe_restart_limit,
    restart_workers,
    update_group,
    why_no_restart,
)
from backupsync.lifecycle.descriptions import SMALLER_SCRIPT_BATCH, describe_exit, name_of
from backupsync.lifecycle.gpus import has_unusable_gpu, record_unusable_gpu
from backupsync.lifecycle.membership import id_of
from backupsync.lifecycle.plan_builder import PlanBuilder
from backupsync.lifecycle.types import Replica, ReplicaId
from backupsync.runtime.exit_codes import Exit, ExitKind
from backupsync.runtime.termination_message import parse_rank_failure

SETTLE_SECONDS: Final = 10.0
"""How long to wait for the other workers after a rank fails. The first to fail may not exit first."""
CAUSE_SECONDS: Final = 45.0
"""The same while every failure so far is a lost connection. torch gives a worker's other ranks 30 s."""


class _Failure(NamedTuple):
    worker: ReplicaId
    message: str
    kind: FailureKind = "loss"
    reason: reasons.Reason = reasons.DDP_WORKER_LOST
    lost_a_peer: bool = False
    time: float = 0.0
    """When a rank failed; 0 for a failure of the worker itself, which no other worker can have caused."""


def check_success(draft: PlanBuilder) -> JobOutcome | None:
    """Record which workers have exited with 0, and return the outcome once all of them have."""
    members = draft.status.members
    replicas = filter(None, (draft.replicas.get(id_of(member)) for member in members))
    succeeded = {*draft.status.group.succeeded, *(r.id.rank for r in replicas if r.exit_code == Exit.SUCCESS)}
    update_group(draft, succeeded=tuple(sorted(succeeded)))
    if members and len(succeeded) == len(members):
        return JobOutcome("Succeeded", reasons.COMPLETED, "the script finished on all workers")
    return None


def check_failures(draft: PlanBuilder) -> JobOutcome | None:
    """After a failure, restart all workers, or else return the outcome with which the job fails."""
    first = min(_failures(draft), key=lambda failure: (failure.lost_a_peer, failure.time), default=None)
    if first is None or (first.time and _awaits_other_workers(draft, first)):
        return None
    failures.count(draft, first.worker, first.kind)
    draft.update_history(first.worker.rank, crashes=0, losses=0)  # only the totals
    replica = draft.replicas.get(first.worker)
    if replica is not None and has_unusable_gpu(replica):
        record_unusable_gpu(draft, replica)
    outcome = _outcome(draft, first, replica)
    if outcome is None:
        restart_workers(draft, first.message)
    return outcome


def _awaits_other_workers(draft: PlanBuilder, first: _Failure) -> bool:
    since = draft.status.group.exited_at or draft.now
    update_group(draft, exited_at=since)
    until = since + (CAUSE_SECONDS if first.lost_a_peer else SETTLE_SECONDS)
    running = draft.running_replicas("worker")
    # A node that is not ready either recovers, or is soon declared lost and is then the cause.
    waits = any(not r.node_ready or draft.waits_until(until) for r in running)
    if waits:
        draft.note("a rank has failed; waiting for the other workers, to find out which failed first")
    return waits


def _outcome(draft: PlanBuilder, failure: _Failure, replica: Replica | None) -> JobOutcome | None:
    """Return how the job fails, or None if the workers can be restarted."""
    resumes, begun = draft.spec.program.resumes, draft.status.begun
    permanent = replica is not None and replica.exit is ExitKind.PERMANENT
    if permanent or (failure.reason == reasons.SCRIPT_FAILED and not (resumes and begun)):
        return JobOutcome("Failed", failure.reason, failure.message)
    limit = describe_restart_limit(draft)
    why = limit if not begun and replica is not None and _never_ran(replica) else why_no_restart(draft)
    if not why:
        return None
    reason = reasons.BACKOFF_LIMIT_EXCEEDED if why == limit else failure.reason
    first, newline, rest = failure.message.partition("\n")
    return JobOutcome(
        "Failed", reason, f"{first}; the workers are not restarted, because {why}{newline}{rest}"
    )


def _never_ran(replica: Replica) -> bool:
    """Whether the worker failed before its script started, so that a restart loses nothing."""
    return has_unusable_gpu(replica) or (replica.phase != "Running" and replica.exit_code is None)


def _failures(draft: PlanBuilder) -> Iterator[_Failure]:
    for member in draft.status.members:
        if not member.seen or member.rank in draft.status.group.succeeded:
            continue
        worker = id_of(member)
        who, replica = name_of(worker), draft.replicas.get(worker)
        if replica is None:
            yield _Failure(worker, f"{who} disappeared: it was deleted, or its node was lost")
        elif replica.phase != "Exited" and replica.node_lost:
            yield _Failure(worker, f"{who} is on node {replica.node}, which is unreachable")
        elif replica.stopping or replica.exit is ExitKind.DISRUPTED:
            cause, kind = failures.describe_disruption(replica)
            yield _Failure(worker, f"{who} was terminated externally ({cause})", kind)
        elif replica.phase == "Exited":
            yield _exit_failure(replica)


def _exit_failure(replica: Replica) -> _Failure:
    worker, who, code = replica.id, name_of(replica.id), replica.exit_code
    if (rank := parse_rank_failure(replica.message)) is not None:
        memory = ", which ran out of memory" if replica.reason == "OOMKilled" else ""
        message = f"the first failure was on {who}{memory}: {rank.describe()}"
        return _Failure(worker, message, "crash", reasons.SCRIPT_FAILED, *rank.order())
    if code == Exit.UNAVAILABLE:
        return _Failure(worker, f"{who} failed: {describe_exit(replica)}", lost_a_peer=True, time=math.inf)
    if code == Exit.RESTART:
        return _Failure(worker, f"{who} was terminated externally (SIGTERM)")
    reason = (
        failures.permanent_reason(replica) if replica.exit is ExitKind.PERMANENT else reasons.DDP_WORKER_LOST
    )
    return _Failure(worker, f"{who} failed: {describe_exit(replica, SMALLER_SCRIPT_BATCH)}", "crash", reason)
