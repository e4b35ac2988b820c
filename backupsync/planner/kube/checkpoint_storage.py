"""Where a job's checkpoints are stored on a cluster: a PVC, a user's volume, a bucket or an emptyDir.

In a DDP job, that place is the workers' working directory.
"""

import posixpath
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import container_of, pod_spec_of
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync.spec import BackupSyncJob
from backupsync.spec.pods import value_at
from backupsync.spec.quantities import parse_quantity
from backupsync.spec.store_urls import is_store_url, store_url_problem

_EPHEMERAL = ("emptyDir", "ephemeral")
_NETWORK_FILE_SYSTEMS = ("azureFile", "cephfs", "glusterfs", "nfs")


class CheckpointLocation(NamedTuple):
    """Where a job's checkpoints are written, as seen from the container of `role`."""

    kind: Literal["Claim", "Template", "Store", "Scratch"]
    directory: str
    durable: bool
    message: str
    """A sentence that tells the user where checkpoints are stored, for the job's condition Accepted."""
    role: Role = "aggregator"

    @property
    def traces(self) -> str:
        """The directory for the traces: that of the checkpoints on a durable volume, or else an emptyDir."""
        return self.directory if self.durable and self.kind != "Store" else names.SCRATCH_DIRECTORY


class SharedStorage(NamedTuple):
    """Whether a manifest shows that storage is reachable from more than one node."""

    known: bool
    claim: str | None = None
    """The user's own PVC, if the storage is one. Its access modes then decide instead of `known`."""


def checkpoint_location(job: BackupSyncJob, uid: str) -> CheckpointLocation:
    """Return where the job's checkpoints are stored.

    A PVC has a directory per UID, so a new job of the same name neither overwrites nor resumes the old one,
    unless it names that one in `checkpoint.resumeFrom`.
    """
    path = job.spec.checkpoint.path
    claim = job.spec.claim_template
    role = _writer(job)
    if is_store_url(path):
        return CheckpointLocation("Store", path, True, f"checkpoints are stored in {path}")
    stored = "the script's files are stored in" if role != "aggregator" else "checkpoints are stored in"
    absolute_path = path if path is not None and path.startswith("/") else ""
    relative_path = path if path is not None and not absolute_path else ""
    mount = _mount_of(job, absolute_path or names.CHECKPOINT_DIRECTORY, role)
    if mount is not None:
        directory = absolute_path or _join(names.CHECKPOINT_DIRECTORY, relative_path)
        durable = mount not in _ephemeral_volumes(job, role)
        text = f"{stored} {directory} on the template's volume {mount}"
        if not durable:
            text = f"{text}, which {_NOT_DURABLE[role]}"
        return CheckpointLocation("Template", directory, durable, text, role)
    if claim is not None:
        directory = _join(names.CHECKPOINT_DIRECTORY, relative_path, run_directory(job, uid))
        text = f"{stored} {directory} on the job's PersistentVolumeClaim"
        return CheckpointLocation("Claim", directory, True, text, role)
    text = f"{stored} an emptyDir, which {_NOT_DURABLE[role]}; set spec.checkpoint.storage to keep them"
    return CheckpointLocation("Scratch", _join(names.CHECKPOINT_DIRECTORY, relative_path), False, text, role)


def run_directory(job: BackupSyncJob, uid: str) -> str:
    """Return the name of the job's directory on its checkpoint PVC."""
    if job.spec.is_ddp and job.spec.checkpoint.run_directory:
        return job.spec.checkpoint.run_directory
    return job.spec.checkpoint.resume_from or uid


def training_uid(job: BackupSyncJob, uid: str) -> str:
    """Return the UID under which the job's pods write their files."""
    # Checkpoints are marked with it. A DDP job uses its own, to keep its trace and logs apart.
    return uid if job.spec.is_ddp else job.spec.checkpoint.resume_from or uid


def aggregator_location(job: BackupSyncJob, uid: str) -> CheckpointLocation:
    """Return where the aggregator writes its files, such as the trace and any checkpoints."""
    place = checkpoint_location(job, uid)
    if place.role == "aggregator":
        return place
    # A DDP job's volume is shared only if any node can mount it, so that either pod can be replaced alone.
    if can_share(job, place, "aggregator"):
        has_earlier_trace = job.spec.checkpoint.run_directory or uid != run_directory(job, uid)
        below = uid if has_earlier_trace else ""
        return place._replace(directory=_join(place.directory, OWN_DIRECTORY, below), role="aggregator")
    return CheckpointLocation("Scratch", names.SCRATCH_DIRECTORY, False, "")


def can_share(job: BackupSyncJob, place: CheckpointLocation, role: Role) -> bool:
    """Whether the pods of `role` can write to the checkpoint location `place`, whichever node they are on."""
    if place.kind == "Claim":
        modes = value_at(job.spec.claim_template, "spec", "accessModes")
        return isinstance(modes, list) and "ReadWriteMany" in modes
    if place.kind == "Template" and place.durable:
        return _mount_of(job, place.directory, role) not in (None, *_ephemeral_volumes(job, role))
    return place.kind == "Store"


def gathers_files(job: BackupSyncJob) -> bool:
    """Whether only worker 0 of a DDP job mounts its volume, so that the others' files are copied there."""
    place = checkpoint_location(job, "")
    has_several_workers = job.spec.is_ddp and job.spec.aggregation.total > 1
    return has_several_workers and place.durable and not can_share(job, place, "worker")


def aggregator_storage(job: BackupSyncJob) -> SharedStorage:
    """Return what the manifest says about whether other nodes can reach the aggregator's files."""
    place = aggregator_location(job, "")
    if place.kind != "Template":
        return SharedStorage(can_share(job, place, "aggregator"))
    name = _mount_of(job, place.directory)
    volumes = pod_spec_of(job, "aggregator").get("volumes") or ()
    volume: Mapping[str, Any] = next((volume for volume in volumes if volume.get("name") == name), {})
    claim = (volume.get("persistentVolumeClaim") or {}).get("claimName")
    return SharedStorage(any(kind in volume for kind in _NETWORK_FILE_SYSTEMS), claim)


def writes_checkpoints(job: BackupSyncJob, role: Role) -> bool:
    """Whether the pods of `role` write to the job's checkpoint storage, if only their own files."""
    place = checkpoint_location(job, "")
    if role == "shard":  # each writes its own file of a checkpoint
        return not job.spec.is_ddp and can_share(job, place, "shard")
    return role == place.role or (role == "aggregator" and aggregator_location(job, "").durable)


def _writer(job: BackupSyncJob) -> Role:
    return "worker" if job.spec.is_ddp else "aggregator"


def requested_size(claim: Mapping[str, Any]) -> str:
    """Return the storage that a PVC or a PVC template requests, as a quantity such as `10Gi`."""
    return str(value_at(claim, "spec", "resources", "requests", "storage") or "0")


def size_of(claim: Mapping[str, Any]) -> str:
    """Return the size that a PVC has, or will have once it is bound or expanded."""
    capacity = ((claim.get("status") or {}).get("capacity") or {}).get("storage", "0")
    return max(requested_size(claim), str(capacity), key=parse_quantity)


def run_uid(resource: Mapping[str, Any]) -> str:
    """Return the UID under which a job's checkpoints are stored. A restored job keeps its original one."""
    origin = value_at(resource, "status", "memory", "origin")
    return str(origin or resource["metadata"].get("uid", ""))


def resume_uid(resource: Mapping[str, Any]) -> str:
    """Return the UID that a new job must give in `checkpoint.resumeFrom` to continue the job `resource`."""
    return str(value_at(resource, "spec", "checkpoint", "resumeFrom") or run_uid(resource))


def resume_problem(job: BackupSyncJob) -> str | None:
    """Return an error message if a job with `checkpoint.resumeFrom` could not find or load checkpoints."""
    earlier_uid = job.spec.checkpoint.resume_from
    if earlier_uid is None:
        return None
    text = f"spec.checkpoint.resumeFrom = {earlier_uid}:"
    if not checkpoint_location(job, "").durable:
        return (
            f"{text} this job has no volume or object store for checkpoints; give it the earlier job's "
            "spec.checkpoint.storage, volumeClaimTemplate or path"
        )
    if job.spec.is_ddp and not job.spec.program.resumes:
        return (
            f"{text} a DDP job continues only if its script loads its own checkpoints; if it does, set "
            "spec.program.resumes (--script-resumes)"
        )
    return None


class WarmStart(NamedTuple):
    """The location of `checkpoint.from`, as seen from the aggregator's container."""

    directory: str
    claim: str | None
    """The PVC that holds the checkpoints to start from; None if they are on a volume of the pod template."""
    mounted: bool = False
    """Whether `claim` is the job's own checkpoint PVC, and so needs no further mount."""


def warm_start_of(job: BackupSyncJob) -> WarmStart | None:
    """Return where the checkpoints are that the job starts from (`checkpoint.from`), or None."""
    source = job.spec.checkpoint.from_
    if source is None or job.spec.checkpoint.resume_from:  # the earlier job has made the warm start
        return None
    claim = source.claim if source.job is None else names.claim_name(source.job)
    if claim is None:
        return WarmStart(str(source.path), None)
    is_own_claim = (
        claim == names.claim_name(job.metadata.name) and checkpoint_location(job, "").kind == "Claim"
    )
    mount = names.CHECKPOINT_DIRECTORY if is_own_claim else names.WARM_START_DIRECTORY
    return WarmStart(_join(mount, (source.path or "").lstrip("/")), claim, is_own_claim)


def warm_start_problem(job: BackupSyncJob) -> str | None:
    """Return an error message if `checkpoint.from` or `training.initFrom` is unusable on a cluster."""
    source = job.spec.checkpoint.from_
    weights = job.spec.training.init_from
    if weights is not None and not is_store_url(weights) and _mount_of(job, weights) is None:
        return (
            f"spec.training.initFrom = {weights!r}: is not under any volumeMount of the container "
            "`aggregator` in spec.aggregator.template; mount a volume there, or upload the file to an "
            "object store and use its URL"
        )
    if source is None or source.path is None or (is_store_url(source.path) and source.claim is None):
        return None
    text = f"spec.checkpoint.from.path = {source.path!r}:"
    if ".." in source.path.split("/") or source.path.startswith("~"):
        return f"{text} must not contain `..` or start with `~` on a cluster"
    if source.claim is None and (not source.path.startswith("/") or _mount_of(job, source.path) is None):
        return (
            f"{text} is not under any volumeMount of the container `aggregator` in "
            "spec.aggregator.template; mount a volume there, or name the job or the PersistentVolumeClaim "
            "that holds the checkpoints"
        )
    return None


def path_problem(job: BackupSyncJob) -> str | None:
    """Return an error message if `spec.checkpoint.path` is unusable on a cluster, or else None."""
    for field, address in job.spec.store_urls.items():
        if problem := store_url_problem(address):
            return f"spec.{field} {problem}"
    path = job.spec.checkpoint.path
    if path is None:
        return None
    text = f"spec.checkpoint.path = {path!r}:"
    role = _writer(job)
    if is_store_url(path) and role != "aggregator":
        return (
            f"{text} on a cluster this is the {role}'s working directory, which must be on a volume; set "
            "spec.checkpoint.storage instead, or let the script upload its own files"
        )
    if is_store_url(path) and job.spec.checkpoint.retention == "Delete":
        return (
            f"{text} the operator cannot delete checkpoints from an object store; set retention to Retain, "
            "and use a lifecycle rule on the bucket to expire them"
        )
    if ".." in path.split("/") or path.startswith("~"):
        return (
            f"{text} must not contain `..` or start with `~` on a cluster; use an absolute path, or one "
            "relative to the checkpoint volume"
        )
    if path.startswith("/") and _mount_of(job, path, role) is None:
        return (
            f"{text} is not under any volumeMount of the container `{role}` in "
            f"spec.{role}.template; mount a volume there, or use a relative path and set "
            "spec.checkpoint.storage"
        )
    if path.startswith("/") and _is_read_only(job, path, role):
        return (
            f"{text} is on a read-only mount of the container `{role}` in spec.{role}.template; remove "
            "readOnly there, or use a relative path and set spec.checkpoint.storage"
        )
    return None


def _is_read_only(job: BackupSyncJob, path: str, role: Role) -> bool:
    name = _mount_of(job, path, role)
    mounts = container_of(job, role).get("volumeMounts") or ()
    return all(mount.get("readOnly") for mount in mounts if mount.get("name") == name)


def sharing_problem(job: BackupSyncJob) -> str | None:
    """Return an error message if a DDP job's restarted workers could not all read its checkpoints."""
    if not job.spec.program.resumes or can_share(job, checkpoint_location(job, ""), "worker"):
        return None
    return (
        "spec.program.resumes = true: every worker must be able to read the script's checkpoints; set "
        "spec.checkpoint.storage or a volumeClaimTemplate with the access mode ReadWriteMany, or set "
        "spec.checkpoint.path to a directory on a shared volume of spec.worker.template"
    )


_NOT_DURABLE = {
    "worker": "cannot be read once the workers have exited, so the script's results are lost",
    "aggregator": "is deleted with the aggregator's pod, so training cannot resume if that pod is lost",
}


def _join(*parts: str) -> str:
    return posixpath.normpath(posixpath.join(*(part for part in parts if part)))


def _mount_of(job: BackupSyncJob, path: str, role: Role = "aggregator") -> str | None:
    """Return the name of the volume that holds `path` in a role's main container; None if there is none."""
    path = posixpath.normpath(path)
    containing = []
    for mount in container_of(job, role).get("volumeMounts") or ():
        mount_path = posixpath.normpath(str(mount.get("mountPath")))
        if path == mount_path or path.startswith(mount_path.rstrip("/") + "/"):
            containing.append((len(mount_path), str(mount.get("name"))))
    _, deepest = max(containing, default=(0, None))
    return deepest


def _ephemeral_volumes(job: BackupSyncJob, role: Role = "aggregator") -> set[str]:
    volumes = pod_spec_of(job, role).get("volumes") or ()
    return {str(v.get("name")) for v in volumes if any(kind in v for kind in _EPHEMERAL)}
