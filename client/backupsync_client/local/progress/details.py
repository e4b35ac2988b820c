"""Collects a local job in the form in which `status` and `explain` show a job on a cluster."""

import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from msgspec import structs

from backupsync import reasons
from backupsync.planner.kube.job_status import JobObservation, observed_status
from backupsync.planner.lifecycle.state.descriptions import straggler_ranks
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.types import WorkerHealth
from backupsync.runtime.file_status import exists
from backupsync.runtime.formatting import format_count
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import defaults_of
from backupsync.spec.job import KIND
from backupsync_client import job_types
from backupsync_client.job_details import JobDetails, LocalRun, Unattended
from backupsync_client.local.events import Event, Snapshot
from backupsync_client.local.state_directory import JobDirectory


def details_of(snapshot: Snapshot, verdicts: tuple[WorkerHealth, ...] = ()) -> JobDetails:
    """Convert a local job's snapshot to the details that the status views show."""
    local = LocalRun(
        phase=phase_of(snapshot), aggregator=snapshot.aggregator, waiting_for=snapshot.waiting_for
    )
    return JobDetails(
        job=_as_job(snapshot.job, snapshot.status, verdicts),
        now=datetime.now(UTC),
        notes=[*_notes(snapshot.status)],
        local=local,
    )


def stored_details(
    job: BackupSyncJob,
    status: JobStatus,
    pid: int | None,
    manifest: str,
    verdicts: tuple[WorkerHealth, ...] = (),
) -> JobDetails:
    """Build the details of a saved job. An active one without a `pid` is shown as interrupted."""
    aggregator = status.progress.for_display() if status.progress else None
    details = details_of(Snapshot(job=job, status=status, aggregator=aggregator), verdicts)
    if pid is not None or not status.active:
        return details
    stopped = aggregator and structs.replace(aggregator, phase="Suspended")
    return structs.replace(
        details,
        unattended=Unattended("`backupsync run` was killed", f"resume with `backupsync run {manifest}`"),
        local=LocalRun(phase="Interrupted", aggregator=stopped),
    )


def read_details(directory: JobDirectory, events: Iterable[Event], flags: str = "") -> JobDetails:
    """Return what `status` and `explain` show for the local job whose state is in `directory`."""
    details = stored_details(
        directory.read_job(),
        directory.read_status(),
        directory.lock.holder(),
        directory.read_settings().manifest_source if directory.exists else "MANIFEST",
        directory.read_verdicts(),
    )
    file = directory.explanation_file
    decided_at = datetime.fromtimestamp(file.stat().st_mtime if exists(file) else time.time(), UTC)
    decisions = tuple(job_types.Decision(time=decided_at, text=text) for text in directory.read_explanation())
    return structs.replace(
        details,
        job=structs.replace(details.job, decisions=decisions),
        flags=flags,
        events=[_as_job_event(directory.name, event) for event in events],
    )


def phase_of(snapshot: Snapshot) -> str:
    """Return the phase that a local job's progress display shows, such as Training, Finishing or Stopping."""
    if snapshot.stopping:
        return "Stopping"
    if snapshot.status.scripts is not None:
        return "Finishing"
    if snapshot.aggregator is not None and snapshot.status.phase == "Running":
        phase = snapshot.aggregator.phase
        states = {member.state for member in snapshot.aggregator.members}
        if snapshot.job.spec.is_ddp and phase == "Training" and states == {"Fenced"}:
            return "Finishing"
        return "Finishing" if phase == "Succeeded" else phase  # the scripts may still fail
    return snapshot.status.phase


def _as_job(manifest: BackupSyncJob, status: JobStatus, verdicts: tuple[WorkerHealth, ...]) -> job_types.Job:
    observation = JobObservation(manifest, verdicts=verdicts)
    fields = observed_status(status, observation, status.phase, status.observed_at or 0.0)
    document = manifest.model_dump(mode="json", by_alias=True, exclude_none=True)
    document["status"] = {name: value for name, value in fields.items() if value is not None}
    job = job_types.parse_job(document)
    remarks = (*(status.progress.remarks if status.progress else ()), *status.remarks)
    stragglers = straggler_ranks(status)
    return structs.replace(
        job,
        defaults=defaults_of(manifest),
        # A process has no pod. It is known to be slow before its verdict is stored.
        ranks=tuple(
            structs.replace(worker, phase="", slow=worker.rank in stragglers) for worker in job.ranks
        ),
        remarks=tuple(job_types.Remark(reason=remark.reason, message=remark.message) for remark in remarks),
    )


def _as_job_event(name: str, event: Event) -> job_types.Event:
    at = datetime.fromtimestamp(event.at, UTC)
    return job_types.Event(
        time=at, kind=event.kind, reason=event.reason, message=event.message, object=f"{KIND}/{name}"
    )


def _notes(status: JobStatus) -> Iterator[str]:
    if (progress := status.progress) is not None:
        has_own_reason = progress.reason not in (reasons.NONE, *(c.reason for c in status.conditions))
        is_quoted = any(progress.message in condition.message for condition in status.conditions)
        if status.active and has_own_reason and not is_quoted:
            yield f"the aggregator is in phase {progress.phase}: {progress.reason}: {progress.message}"
        for refusal in progress.refusals:
            yield (
                f"the aggregator refused messages from {refusal.peer} {refusal.count}× ({refusal.code}): "
                f"{refusal.detail}"
            )
    if status.group.restarts:
        yield (
            f"{format_count(status.group.restarts, 'restart')} of all workers counted toward backoffLimit; "
            "`backupsync events` gives the causes"
        )
