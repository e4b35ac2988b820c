"""Builds the `status` of a BackupSyncJob with its conditions, and the merge patch between two statuses.

For Helm, Flux and kpt, Stalled=True means failed, Ready=False in progress, and anything else rolled out.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

from backupsync import reasons
from backupsync.planner.kube import job_status, names
from backupsync.planner.kube.template_validation import TEMPLATE_REASONS, template_warnings
from backupsync.planner.lifecycle.state.descriptions import straggler_ranks, truncate_middle
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus
from backupsync.planner.stragglers.types import WorkerHealth
from backupsync.reasons import Remark
from backupsync.runtime.formatting import join_clauses, name_workers
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Defaults
from backupsync_operator.render import Images
from backupsync_operator.status.planner_state import dump_state, load_state

MAX_DECISIONS = 20
MAX_REMARKS = 16
MAX_TEXT_LENGTH = 1024


def rejected_conditions(
    old: Sequence[job_status.ConditionJson], reason: reasons.Reason, message: str, generation: int, now: float
) -> list[job_status.ConditionJson]:
    """Return the conditions `old` with Accepted=False and Stalled=True."""
    result = {c["type"]: c for c in old}
    before = result.get("Accepted")
    condition = JobCondition(type="Accepted", status="False", reason=reason, message=message)
    result["Accepted"] = job_status.condition_json(condition, generation) | {
        "lastTransitionTime": job_status.time_of(now)
    }
    if before is not None and before["status"] == "False":
        result["Accepted"]["lastTransitionTime"] = before["lastTransitionTime"]
    return job_status.with_stalled(result.values())


class StartRecord(NamedTuple):
    """What was fixed when a job started or resumed: `status.images` and `status.defaults`."""

    images: Images
    defaults: Defaults | None
    """None if the job was started without this record."""

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> Self:
        """Read the record from a job's status."""
        stored = status.get("images") or {}
        images = Images(**{role.name: stored.get(role.name, "") for role in dataclasses.fields(Images)})
        return cls(images, status.get("defaults"))


class StatusInputs(NamedTuple):
    """What a job's `status` is built from, apart from the operator's own state in `status.memory`."""

    job: BackupSyncJob
    generation: int
    replicas: tuple[Replica, ...]
    images: Images
    operator_version: str
    explanation: Sequence[str] = ()
    aggregator_ready: bool = False
    verdicts: tuple[WorkerHealth, ...] = ()
    remarks: tuple[Remark, ...] | None = None
    """The aggregator's warnings; None if it does not respond."""
    defaults: Defaults | None = None


def memory_of(status: Mapping[str, Any] | None) -> JobStatus:
    """Return the planner's state in a job's status. Raises msgspec.ValidationError if it is malformed."""
    return load_state((status or {}).get("memory"))


def status_of(
    memory: JobStatus, inputs: StatusInputs, old: Mapping[str, Any] | None, now: float
) -> dict[str, Any]:
    """Build a job's complete new `status`, without unset fields; `old` is its current one."""
    observation = job_status.JobObservation(
        inputs.job, inputs.generation, inputs.replicas, inputs.aggregator_ready, inputs.verdicts
    )
    fields = job_status.observed_status(memory, observation, (old or {}).get("state") or "Running", now) | {
        "replicas": _effective_workers(memory, inputs.job),
        "selector": names.role_selector(inputs.job.metadata.name, "worker"),
        "remarks": _remarks(memory, inputs, old) or None,
        "images": {role: image for role, image in vars(inputs.images).items() if image},
        "defaults": None if inputs.defaults is None else dict(inputs.defaults),
        "operatorVersion": inputs.operator_version,
        "decisions": decisions_of(old, inputs.explanation, now),
        "message": _message(memory),
        "memory": dump_state(memory),
    }
    return {key: value for key, value in fields.items() if value is not None}


def merge_patch(old: Mapping[str, Any] | None, new: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the JSON merge patch (RFC 7396) from `old` to `new`, or None if they are equal."""
    old = old or {}
    patch: dict[str, Any] = {key: None for key in old if key not in new}
    for key, value in new.items():
        before = old.get(key)
        if key in old and before == value and type(before) is type(value):
            continue
        if isinstance(value, Mapping) and isinstance(before, Mapping):
            inner = merge_patch(before, value)
            if inner is not None:
                patch[key] = inner
        else:
            patch[key] = value
    return patch or None


def decisions_of(
    old: Mapping[str, Any] | None, explanation: Sequence[str], now: float
) -> list[dict[str, Any]]:
    """Return the latest `status.decisions`, oldest first: those of `old`, then the new `explanation`."""
    kept = [dict(d) for d in (old or {}).get("decisions") or ()]
    old_texts = {d.get("text") for d in kept}
    timestamp = job_status.time_of(now)
    fresh = [truncate_middle(text, MAX_TEXT_LENGTH) for text in explanation]
    kept += [{"time": timestamp, "text": text} for text in dict.fromkeys(fresh) if text not in old_texts]
    return kept[-MAX_DECISIONS:]


def one_line(text: str) -> str:
    """Return `text` as one line that is short enough for a job's `status.message`."""
    return truncate_middle(" ".join(text.split()), MAX_TEXT_LENGTH)


def _message(memory: JobStatus) -> str:
    by_type: dict[str, JobCondition] = {condition.type: condition for condition in memory.conditions}
    kinds: list[str] = []  # the conditions that may give the message, in order of preference
    if memory.phase in ("Succeeded", "Failed"):
        kinds.append(memory.phase)
    if memory.phase == "Suspended" or memory.suspend_refused:
        kinds.append("Suspended")
    if "Accepted" in by_type and by_type["Accepted"].status == "False":
        kinds.append("Accepted")
    kinds.append("Ready")
    for kind in kinds:
        if kind in by_type and by_type[kind].message:
            return one_line(join_clauses(by_type[kind].message, _describe_slow_workers(memory)))
    return ""


def _describe_slow_workers(memory: JobStatus) -> str:
    ranks = straggler_ranks(memory)
    if not ranks or not memory.active:
        return ""
    return f"{name_workers(ranks)} {'is' if len(ranks) == 1 else 'are'} slow"


def _remarks(memory: JobStatus, inputs: StatusInputs, old: Mapping[str, Any] | None) -> list[dict[str, Any]]:
    """Return the warnings of the planner, the templates and the aggregator, from `old` if that is silent."""
    own = [
        {"reason": r.reason, "message": truncate_middle(r.message, MAX_TEXT_LENGTH)} for r in memory.remarks
    ]
    remarks = (*template_warnings(inputs.job), *(inputs.remarks or ()))
    others = [{"reason": r.reason, "message": r.message[:MAX_TEXT_LENGTH]} for r in remarks]
    if inputs.remarks is None:
        others += [r for r in (old or {}).get("remarks") or () if r.get("reason") not in TEMPLATE_REASONS]
    return [*own, *(entry for entry in others[:MAX_REMARKS] if entry not in own)][:MAX_REMARKS]


def _effective_workers(memory: JobStatus, job: BackupSyncJob) -> int:
    """Return the number of workers, without backups, that the scale subresource reports as current."""
    status = memory.progress
    if status is not None and status.required and memory.phase == "Running":
        return job.spec.aggregation.in_force(status.required, status.backups)[0]
    return memory.desired.workers if memory.active and memory.desired is not None else 0
