"""Lists the Kubernetes Events of a job and its pods."""

from datetime import UTC, datetime, timedelta
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync.spec.job import KIND
from backupsync.spec.retired import job_of_retired_pod
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.types import event_of
from backupsync_client.job_types import Event, Job

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_TERMINATION_TIME: Final = timedelta(minutes=5)
"""How long after a job's creation the pods of a deleted job with the same name may still be terminating."""


def list_events(connection: Connection, job: Job) -> list[Event]:
    """Return the Events of the job, its pods and its checkpoint PersistentVolumeClaim, oldest first."""
    path = paths.core(job.namespace, "events")
    documents = connection.items(path, f"events of job {job.name}")
    about_job = [document for document in documents if belongs_to_job(document, job)]
    # Timestamps have whole seconds, so events of the same second keep the order in which they were written.
    about_job.sort(key=lambda document: (document.get("metadata") or {}).get("resourceVersion", "").zfill(20))
    earlier_uids = _earlier_pods(about_job, job.created) if job.created else set()
    events = [
        event_of(document)
        for document in about_job
        if document["involvedObject"].get("uid") not in earlier_uids
    ]
    since_creation = [
        event for event in events if not (event.time and job.created and event.time < job.created)
    ]
    return sorted(since_creation, key=lambda event: event.time or _UNIX_EPOCH)


def _earlier_pods(events: list[dict[str, Any]], created: datetime) -> set[str]:
    """Return the uids of an earlier job's pods, which share names with this job's and still get events.

    A pod is an earlier job's if its first event is older than this job, if that event is `Killing` and comes
    soon after this job's creation, or if a later pod has taken its name.
    """
    first_events = {}
    for event in sorted(events, key=_first_seen, reverse=True):
        involved = event["involvedObject"]
        if involved["kind"] == "Pod" and involved.get("uid"):
            first_events[involved["uid"]] = event
    in_order = sorted(first_events, key=lambda uid: _first_seen(first_events[uid]))
    newest_uids = {first_events[uid]["involvedObject"]["name"]: uid for uid in in_order}
    current_uids = set()
    for uid in newest_uids.values():
        earliest = created
        if first_events[uid].get("reason") == "Killing":
            earliest += _TERMINATION_TIME
        first_seen_at, _ = _first_seen(first_events[uid])
        if first_seen_at >= earliest:
            current_uids.add(uid)
    return first_events.keys() - current_uids


def _first_seen(event: dict[str, Any]) -> tuple[datetime, bool]:
    """Return a key that sorts events by their first occurrence, and `Killing` last within a second."""
    timestamp = (event.get("metadata") or {}).get("creationTimestamp") or event.get("firstTimestamp")
    is_end = event.get("reason") == "Killing"
    if timestamp:
        return datetime.fromisoformat(timestamp), is_end
    return event_of(event).time or _UNIX_EPOCH, is_end


def belongs_to_job(event: dict[str, object], job: Job) -> bool:
    """Whether an event is about this job, or about a pod or claim of any job with its name."""
    involved = event.get("involvedObject")
    if not isinstance(involved, dict):
        return False
    kind = involved.get("kind")
    name = str(involved.get("name", ""))
    if kind == KIND:
        return name == job.name and involved.get("uid") in (job.uid, None, "")
    if kind == "PersistentVolumeClaim":
        return name == names.claim_name(job.name)
    if kind == "Pod" and job.retired and job_of_retired_pod(name) == job.name:
        return True
    replica = names.replica_named(name)
    return kind == "Pod" and replica is not None and names.pod_name(job.name, replica) == name
