"""Derives the `status` that users see from the planner's state. Pure.

The operator stores it in the BackupSyncJob. The client derives it for a local job, and shows both alike.
"""

import math
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple, Protocol, cast

from msgspec import Struct, structs, to_builtins

from backupsync import reasons
from backupsync.analysis.waiting.parameter_server import with_nodes
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.state.descriptions import applied_rule, straggler_ranks
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus, RankHistory
from backupsync.planner.stragglers.types import WorkerHealth
from backupsync.protocol.control_api import ShardStatus
from backupsync.protocol.status_fields import (
    Aggregator,
    JobTime,
    Member,
    Progress,
    Shard,
    ShardMetrics,
    TrainingMetrics,
    WorkerMetrics,
    Workers,
    values_of,
)
from backupsync.runtime.formatting import format_short_duration, shorten
from backupsync.spec import BackupSyncJob

STALLED: Final = "Stalled"
"""This condition is True while the job needs intervention, and otherwise omitted, as kstatus requires."""
_MAX_MESSAGE_LENGTH: Final = 32768
"""The API server's limit on the length of a condition's message, in characters."""
ConditionJson = dict[str, Any]
MAX_REASON_LENGTH = 500
"""The limit for a worker's `reason` and `decision`. It is low because a job may have a thousand workers."""
_SILENCE_REASONS: Final = (
    reasons.AGGREGATOR_NOT_READY,
    reasons.AGGREGATOR_UNREACHABLE,
    reasons.AGGREGATOR_SILENT,  # the only one in a DDP job, which stays ready without its aggregator
)


class AnyCondition(Protocol):
    """A job's status condition, in either its internally stored form or the one that the client reads."""

    @property
    def type(self) -> str:
        """The condition's name, such as Ready."""

    @property
    def status(self) -> str:
        """The condition's status: True, False or Unknown."""

    @property
    def reason(self) -> str:
        """The CamelCase reason for the condition's status."""


class JobObservation(NamedTuple):
    """What the `status` that users see is derived from, besides the planner's `JobStatus`."""

    job: BackupSyncJob
    generation: int = 1
    replicas: tuple[Replica, ...] = ()
    aggregator_ready: bool = False
    verdicts: tuple[WorkerHealth, ...] = ()


def observed_status(memory: JobStatus, view: JobObservation, state_before: str, now: float) -> dict[str, Any]:
    """Return the fields of a job's `status` that describe its training and replicas; None if unset."""
    rule = applied_rule(memory, view.job.spec.stragglers.mode)
    return {
        "observedGeneration": view.generation,
        "state": state_of(memory, state_before),
        "conditions": conditions_of(memory, view.generation),
        "startTime": time_of(memory.start_time),
        "completionTime": time_of(memory.completion_time),
        "workers": _workers(memory, view),
        "aggregator": _aggregator(memory, view),
        "ranks": _ranks(memory, view),
        "shards": _shards(memory, view) or None,
        "progress": _progress(memory, view, now),
        "jobTime": to_builtins(job_time(memory, now)),
        "slow": len(straggler_ranks(memory)),
        "stragglerRule": None if rule is None else _stored(rule),
    }


def job_time(status: JobStatus, now: float | None = None) -> JobTime | None:
    """Return the job's time until `now` or the last reconcile; None before training, or in virtual time."""
    account = status.time.with_reported(status.progress)
    if now is not None:
        account = account.advanced(now)
    is_virtual = status.progress is not None and status.progress.virtual is not None
    if is_virtual or not (account.running_seconds or account.restart_seconds):
        return None
    waited_seconds = min(account.slow_worker_seconds, account.running_seconds)
    return JobTime(
        training_seconds=round(account.running_seconds - waited_seconds, 1),
        slow_worker_seconds=round(waited_seconds, 1),
        restart_seconds=round(account.restart_seconds, 1),
        hidden_seconds=round(account.hidden_seconds, 1),
        repeated_seconds=round(min(account.repeated_seconds, account.running_seconds), 1),
    )


def time_of(seconds: float | None) -> str | None:
    """Format Unix seconds as RFC 3339 with whole seconds, as the API server does. None stays None."""
    if seconds is None:
        return None
    return datetime.fromtimestamp(int(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def conditions_of(memory: JobStatus, generation: int) -> list[ConditionJson]:
    """Return a job's conditions in the form of the Kubernetes API."""
    # Without Ready, kstatus considers a suspended job rolled out, while `kubectl wait` keeps waiting.
    kept = [c for c in memory.conditions if c.type != "Ready" or _suspended_by(memory) != "Suspended"]
    return with_stalled([condition_json(condition, generation) for condition in kept])


def state_of(memory: JobStatus, before: str) -> str:
    """Return `status.state`. A suspended job keeps the state `before` until it has released its pods."""
    if memory.phase != "Suspended":
        return memory.phase
    return _suspended_by(memory) or before


def _suspended_by(memory: JobStatus) -> str:
    """Return "Queued" or "Suspended", once the job is suspended and none of its pods runs."""
    suspension_reasons = [c.reason for c in memory.conditions if c.type == "Suspended" and c.status == "True"]
    if not suspension_reasons:
        return ""
    return "Queued" if reasons.QUEUED in suspension_reasons else "Suspended"


def with_stalled(conditions: Iterable[ConditionJson]) -> list[ConditionJson]:
    """Return the conditions, with the condition Stalled added if the job has failed or was not accepted."""
    result = [c for c in conditions if c["type"] != STALLED]
    by_type_and_status = {(c["type"], c["status"]): c for c in result}
    cause = by_type_and_status.get(("Failed", "True")) or by_type_and_status.get(("Accepted", "False"))
    return result if cause is None else [*result, cause | {"type": STALLED, "status": "True"}]


def condition_json(condition: JobCondition, generation: int) -> ConditionJson:
    """Return a condition in the form of the Kubernetes API, with `generation` as observedGeneration."""
    return {
        "type": condition.type,
        "status": condition.status,
        "observedGeneration": generation,
        "lastTransitionTime": time_of(condition.last_transition_time),
        "reason": condition.reason,
        "message": condition.message[:_MAX_MESSAGE_LENGTH],
    }


def is_aggregator_silent(conditions: Sequence[AnyCondition]) -> bool:
    """Whether the aggregator does not respond, so that its last rate and live workers are out of date."""
    return any(condition.reason in _SILENCE_REASONS for condition in conditions)


def live_workers_if_known(last_reported: int, conditions: Sequence[AnyCondition]) -> int | None:
    """Return the number of live workers; None if the aggregator is silent but the job may be training."""
    if not is_aggregator_silent(conditions):
        return last_reported
    has_stopped = any((condition.type, condition.status) == ("Ready", "False") for condition in conditions)
    return 0 if has_stopped else None


def workers_column(live: int | None, desired: int) -> str:
    """Format a job's column WORKERS as `live/desired`, such as `3/4`, or `?/4` if `live` is unknown."""
    return f"{'?' if live is None else live}/{desired}"


def _is_current(memory: JobStatus) -> bool:
    """Whether the job is active, and its stored training progress comes from its current aggregator."""
    progress = memory.progress
    return memory.active and progress is not None and progress.epoch == memory.aggregator.attempt


def _workers(memory: JobStatus, view: JobObservation) -> dict[str, Any]:
    pods = [r for r in view.replicas if r.id.role == "worker"]
    succeeded = sum(r.phase == "Exited" and r.exit_code == 0 for r in pods)
    last_reported = memory.progress.live_workers if memory.progress and _is_current(memory) else 0
    live = live_workers_if_known(last_reported, memory.conditions)
    workers = Workers(
        desired=sum(not m.candidate for m in memory.members),
        live=last_reported if live is None else live,
        running=sum(r.phase == "Running" for r in pods),
        pending=sum(r.phase == "Pending" for r in pods),
        failed=sum(r.phase == "Exited" for r in pods) - succeeded,
        succeeded=succeeded,
    )
    return _stored(workers, ready=workers_column(live, workers.desired))


def _aggregator(memory: JobStatus, view: JobObservation) -> dict[str, Any]:
    _, pod, node = _pod(view, ReplicaId("aggregator", 0, memory.aggregator.attempt))
    aggregator = Aggregator(
        epoch=memory.aggregator.attempt,
        pod=pod,
        node=node,
        ready=view.aggregator_ready,
        crashes=memory.aggregator.history.crashes_total,
        losses=memory.aggregator.history.losses_total + memory.aggregator.history.evictions,
    )
    return _stored(aggregator)


def _ranks(memory: JobStatus, view: JobObservation) -> list[dict[str, Any]]:
    total = view.job.spec.aggregation.total
    verdicts = {v.rank: v for v in view.verdicts}
    members = (_rank(memory, view, history) for history in memory.ranks if history.rank < total)
    return [_with_verdict(memory, member, verdicts.get(member.rank)) for member in members]


def _lost_seconds(memory: JobStatus, verdict: WorkerHealth) -> float | None:
    if verdict.lost_seconds is not None:
        return round(verdict.lost_seconds, 1)
    breakdown = memory.progress.time_breakdown if memory.progress is not None else None
    for worker in breakdown.slow_workers if breakdown is not None else ():
        if (worker.rank, worker.attempt) == (verdict.rank, verdict.attempt):
            return worker.lost_seconds
    return None


def _with_verdict(memory: JobStatus, member: Member, verdict: WorkerHealth | None) -> dict[str, Any]:
    if verdict is None:
        return _stored(member, slow=None)
    assessed = structs.replace(
        member,
        slow=verdict.rank in straggler_ranks(memory),
        verdict=verdict.state,
        busy_ratio=None if verdict.ratio is None else round(verdict.ratio, 2),
        cause=verdict.cause,
        lost_seconds=_lost_seconds(memory, verdict),
        reason="" if verdict.state == "Healthy" else shorten(verdict.reason, MAX_REASON_LENGTH),
        decision=shorten(verdict.decision, MAX_REASON_LENGTH),
    )
    return _stored(assessed)


def _rank(memory: JobStatus, view: JobObservation, history: RankHistory) -> Member:
    rank = history.rank
    attempts = (m.attempt for m in memory.members if m.rank == rank and not m.candidate)
    attempt = next(attempts, history.attempts)
    reported = memory.progress.members if memory.progress is not None else ()
    metrics = next((m for m in reported if m.rank == rank and m.attempt == attempt), WorkerMetrics(rank=rank))
    pod = ReplicaId("worker", rank, history.pod_attempt or attempt)
    replica_fields = _replica_fields(view, pod, history)
    replica_fields["attempt"] = attempt
    return Member(
        **values_of(WorkerMetrics, metrics),
        **replica_fields,
        crashes=history.crashes,
        restarts=history.restarts_total,
    )


def _shards(memory: JobStatus, view: JobObservation) -> list[dict[str, Any]]:
    total = len({shard.index for shard in memory.shards}) or view.job.spec.aggregation.shard_replicas
    histories = (history for history in memory.shard_histories if history.rank < total)
    return [_stored(_shard(memory, view, history)) for history in histories]


def _shard(memory: JobStatus, view: JobObservation, history: RankHistory) -> Shard:
    index = history.rank
    attempt = history.attempts
    for shard in memory.shards:
        if shard.index == index and not shard.candidate:
            attempt = shard.attempt
    reported = memory.progress.shards if memory.progress is not None else ()
    metrics = next((s for s in reported if (s.index, s.attempt) == (index, attempt)), None)
    part = next((part for part in memory.parts if part.index == index), None)
    return Shard(
        **values_of(ShardMetrics, metrics or ShardMetrics(index=index)),
        **_replica_fields(view, ReplicaId("shard", index, attempt), history),
        served_by=part.primary if part else None,
        mirrored_by=part.mirror if part else None,
        state=metrics.state if metrics is not None and _is_current(memory) else "",
    )


def live_shards(memory: JobStatus) -> list[ShardStatus]:
    """Return the shards that hold a part of the model's parameters for the current aggregator."""
    reported = memory.progress.shards if memory.progress is not None and _is_current(memory) else ()
    return [shard for shard in reported if shard.state in ("Live", "Leaving")]


def _replica_fields(view: JobObservation, id_: ReplicaId, history: RankHistory) -> dict[str, Any]:
    phase, pod, node = _pod(view, id_)
    return {
        "attempt": id_.attempt,
        "pod": pod,
        "node": node,
        "phase": phase,
        "crashes_total": history.crashes_total,
        "losses": history.losses_total,
        "evictions": history.evictions,
    }


def _pod(view: JobObservation, id_: ReplicaId) -> tuple[str, str, str]:
    replica = next((r for r in view.replicas if r.id == id_), None)
    if replica is None:
        return "Absent", "", ""
    return replica.phase, names.pod_name(view.job.metadata.name, id_), replica.node


def _progress(memory: JobStatus, view: JobObservation, now: float) -> dict[str, Any] | None:
    status = memory.progress
    if status is None:
        return None
    if status.time_breakdown and not view.job.spec.program.ddp:
        # The node of a later attempt may not be the one that was slow.
        nodes = {r.id.rank: r.node for r in view.replicas if (r.id.role, r.id.attempt) == ("worker", 1)}
        status = structs.replace(status, time_breakdown=with_nodes(status.time_breakdown, nodes))
    total = status.iterations_total
    progress = Progress(
        **values_of(TrainingMetrics, status),
        iterations=total,
        percent=min(100, 100 * status.iteration // total) if total else None,
        iterations_per_second=status.rate,
        window_iterations=status.settings.window_iterations if status.settings else None,
        window_seconds=status.settings.window_seconds if status.settings else None,
        last_update_time=datetime.fromtimestamp(int(now), UTC),
    )
    if memory.active and (not _is_current(memory) or is_aggregator_silent(memory.conditions)):
        return _stored(progress, iterationsPerSecond=None, etaSeconds=None)
    seconds = remaining_seconds(memory)
    return _stored(
        progress,
        rate=f"{status.rate:.3g}/s" if math.isfinite(status.rate) else None,
        etaSeconds=seconds,
        remaining=None if seconds is None else format_short_duration(seconds),
    )


def remaining_seconds(memory: JobStatus) -> float | None:
    """Return the estimated time until training ends, or None if it is unknown or the job is not training."""
    progress = memory.progress
    if progress is None or progress.phase != "Training" or not _is_current(memory):
        return None
    if memory.halting_since is not None or is_aggregator_silent(memory.conditions):
        return None
    seconds = progress.eta_seconds
    return seconds if seconds is not None and math.isfinite(seconds) else None


def _stored(fields: Struct, **overrides: object) -> dict[str, Any]:
    """Convert a section of `status` to JSON data, without values that are unset, empty or not finite."""
    data = to_builtins(fields) | overrides
    present = {key: value for key, value in data.items() if value not in (None, "", {})}
    return cast("dict[str, Any]", finite(present))


def finite(value: Any) -> Any:
    """Remove NaN and infinity from JSON-like data. In a list they become None."""
    if isinstance(value, dict):
        return {key: finite(item) for key, item in value.items() if not _is_non_finite(item)}
    if isinstance(value, list | tuple):  # a tuple would never equal the list that the API server returns
        return [finite(item) for item in value]
    return None if _is_non_finite(value) else value


def _is_non_finite(value: Any) -> bool:
    return isinstance(value, float) and not math.isfinite(value)
