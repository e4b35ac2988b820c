"""Finds what a job with a chief has left behind, and refuses to continue such a job.

The chief was an extra copy of the script that ran its optimizer. Like worker 0 of a DDP job, it wrote the
script's files to its working directory.
"""

from collections.abc import Mapping
from typing import Any, Final, cast

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.spec import BackupSyncJob
from backupsync.spec.pods import value_at
from backupsync.spec.retired import UPGRADE_STEP

RETIRED_ROLE: Final = cast("Role", "chief")
"""The role in the names of the chief's log files, its pods and their main container."""
PROGRESS_FILE: Final = "backupsync-progress.json"
"""The file that the aggregator of such a job kept in its checkpoint directory."""


def refusal(name: str, remedy: str) -> str:
    """Return the error message for an attempt to resume or change the job `name`."""
    return f"job {name}: has a chief, so it cannot be resumed or changed; {remedy}\n{UPGRADE_STEP}"


def retired_replica(labels: Mapping[str, str]) -> ReplicaId | None:
    """Return the chief that a pod's labels identify, or None for any other pod."""
    attempt = labels.get(names.ATTEMPT_LABEL, "")
    if labels.get(names.ROLE_LABEL) != RETIRED_ROLE or not attempt.isdecimal():
        return None
    return ReplicaId(RETIRED_ROLE, 0, int(attempt))


def as_ddp_job(job: BackupSyncJob, document: Mapping[str, Any]) -> BackupSyncJob:
    """Return a DDP job whose worker 0 has the volumes, user and nodes of the chief in `document`."""
    inherited = value_at(document, "spec", "worker", "template", "spec") or {}
    own = value_at(document, "spec", RETIRED_ROLE, "template", "spec") or {}
    inherited_container = _container(inherited, "worker")
    own_container = _container(own, RETIRED_ROLE)
    mounts = _merged(inherited_container, own_container, "volumeMounts", "mountPath")
    container = inherited_container | own_container | {"name": "worker", "volumeMounts": mounts}
    pod = inherited | own | {"containers": [container], "volumes": _merged(inherited, own, "volumes", "name")}
    sections = {
        "program": job.spec.program.model_copy(update={"ddp": True}),
        "worker": job.spec.worker.model_copy(update={"template": {"spec": pod}}),
    }
    return job.model_copy(update={"spec": job.spec.model_copy(update=sections)})


def _container(pod: Mapping[str, Any], name: str) -> dict[str, Any]:
    return next((container for container in pod.get("containers") or () if container.get("name") == name), {})


def _merged(inherited: Mapping[str, Any], own: Mapping[str, Any], field: str, key: str) -> list[Any]:
    items = (*(inherited.get(field) or ()), *(own.get(field) or ()))
    return list({item.get(key): item for item in items}.values())
