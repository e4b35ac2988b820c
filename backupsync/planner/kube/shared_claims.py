"""Keeps a job's pods from changing the permissions of volumes that the job did not create.

The kubelet applies a pod's `fsGroup` to each volume that is not attached read-only, if its driver allows it:
it gives every file that group, and makes it writable for the group. `readOnly` on a mount does not stop that.
A new volume is usually writable only in this way, so one pod cannot always have both.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple, get_args

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import checkpoint_location, writes_checkpoints
from backupsync.planner.kube.template_validation import pod_spec_of, template_of, user_of
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.reasons import Remark
from backupsync.spec import BackupSyncJob
from backupsync.spec.pods import list_at, value_at

PERMISSIONS_ANNOTATION: Final = f"{names.GROUP}/volume-permissions"
CHANGE: Final = "Change"
"""The annotation's value that lets the default `fsGroup` change the permissions of the user's volumes."""
KEEP: Final = "Keep"
"""The annotation's value that starts a pod without `fsGroup`, even if it also writes to a new volume."""
_ROLES: Final[tuple[Role, ...]] = get_args(Role)
_CLAIM: Final = "persistentVolumeClaim"
_CHANGEABLE_SOURCES: Final = (
    _CLAIM,
    "awsElasticBlockStore",
    "azureDisk",
    "cinder",
    "csi",
    "fc",
    "flexVolume",
    "gcePersistentDisk",
    "iscsi",
    "portworxVolume",
    "rbd",
    "vsphereVolume",
)
"""The sources of a pod's volume that can hold other people's files, and to which `fsGroup` may apply."""
_UNTOUCHED_SOURCES: Final = ("azureFile", "cephfs", "glusterfs", "hostPath", "nfs")
"""The sources of a PersistentVolume to which the kubelet applies no `fsGroup`."""


class UserVolume(NamedTuple):
    """A volume of a template that the job did not create, by the name of its PVC if it has one."""

    kind: Literal["claim", "volume"]
    name: str
    driver: str = ""
    fs_type: str = ""
    """With `driver`, the fields of an inline CSI volume."""

    def __str__(self) -> str:
        return f"the {self.kind} {self.name}"


class Conflict(NamedTuple):
    """A pod that needs `fsGroup` for a new volume, and must not apply it to one of the user's."""

    role: Role
    volume: UserVolume
    new_volume: str
    is_chosen: bool


def attach_read_only(pod_spec: dict[str, Any]) -> None:
    """Set `readOnly` on each volume whose mounts are all read-only, so that `fsGroup` does not apply."""
    read_only = {volume for volume, _ in _mounts(pod_spec)} - _writable_volumes(pod_spec)
    for volume in pod_spec["volumes"]:
        if _user_volume(volume) in read_only:
            source = _source_of(volume)
            volume[source] = volume[source] | {"readOnly": True}


def applies_fs_group(spec: Mapping[str, Any], policy: str | None) -> bool:
    """Whether the kubelet applies `fsGroup` to a volume. `policy` is its CSIDriver's `fsGroupPolicy`."""
    if "csi" not in spec:
        return not any(source in spec for source in _UNTOUCHED_SOURCES)
    if policy in ("File", "None"):
        return policy == "File"
    modes = spec.get("accessModes") or ["ReadWriteOnce"]
    return bool(spec["csi"].get("fsType")) and any(mode.startswith("ReadWriteOnce") for mode in modes)


def volumes_at_risk(job: BackupSyncJob) -> set[UserVolume]:
    """Return the volumes whose permissions the default `fsGroup` would change, if their drivers allow it."""
    return {volume for role in _ROLES for volume in _volumes_at_risk(job, role)}


def omits_fs_group(
    job: BackupSyncJob, role: Role, default_annotations: Mapping[str, str], untouched: Collection[UserVolume]
) -> bool:
    """Whether a role's pods get no default `fsGroup`, so that a user's volume keeps its permissions.

    `untouched` are the volumes to which the kubelet is known to apply none.
    """
    choice = _choice(job, role, default_annotations)
    at_risk = _volumes_at_risk(job, role)
    if choice == KEEP:
        return bool(at_risk)
    return choice != CHANGE and bool(at_risk.difference(untouched))


def conflicts(
    job: BackupSyncJob,
    default_annotations: Mapping[Role, Mapping[str, str]] | None = None,
    untouched: Collection[UserVolume] = (),
    *,
    has_written_claim: bool = False,
) -> Iterator[Conflict]:
    """Yield the roles whose pods get no `fsGroup`, although they write to a new volume.

    With `has_written_claim`, the job's own PVC is known to be writable. The templates must be well-formed.
    """
    for role in _ROLES:
        annotations = (default_annotations or {}).get(role, {})
        if not omits_fs_group(job, role, annotations, untouched) or user_of(job, role).get("runAsUser") == 0:
            continue
        if new_volume := _new_volume(job, role, has_written_claim=has_written_claim):
            at_risk = _volumes_at_risk(job, role)
            volume = min(at_risk.difference(untouched) or at_risk)
            yield Conflict(role, volume, new_volume, _choice(job, role, annotations) == KEEP)


def describe_conflict(job: BackupSyncJob, conflict: Conflict) -> Remark:
    """Return what a conflict means, with the user's choices."""
    role, volume, new_volume, is_chosen = conflict
    choices = [f"mount {volume.name} read-only"]
    if _mounts_own_claim(job, role):
        writer = checkpoint_location(job, "").role
        is_mounted = volume in _writable_volumes(pod_spec_of(job, writer))
        also = "" if is_mounted else f" and mount it in spec.{writer}.template too"
        choices.append(f"set spec.checkpoint.path to a directory on {volume.name}{also}")
    if is_chosen:
        fact = (
            f"the {role}'s pod gets no fsGroup, because it writes to {volume} and has the annotation "
            f"`{PERMISSIONS_ANNOTATION}: {KEEP}`, so it may be unable to write to {new_volume}"
        )
    else:
        fact = (
            f"spec.{role}.template mounts {volume} for writing, and that pod needs fsGroup to write to "
            f"{new_volume}, but fsGroup can change the group and mode of every file on {volume.name} for good"
        )
        choices += [
            f"allow that with the job's annotation `{PERMISSIONS_ANNOTATION}: {CHANGE}`",
            f"set it to `{KEEP}` if your new volumes are writable without fsGroup",
        ]
    return Remark(reasons.VOLUME_PERMISSIONS, fact, ", or ".join(choices))


def permission_warnings(job: BackupSyncJob) -> Iterator[Remark]:
    """Yield the conflicts that a new job may have, for a caller that knows neither drivers nor the chart."""
    for conflict in conflicts(job, has_written_claim=bool(job.spec.checkpoint.resume_from)):
        remark = describe_conflict(job, conflict)
        refusal = ". The operator refuses the job unless Kubernetes leaves that kind of volume alone"
        yield remark if conflict.is_chosen else Remark(remark.reason, remark.fact + refusal, remark.remedy)


def writable_claims(pod_spec: Mapping[str, Any]) -> set[str]:
    """Return the names of the PVCs that a pod mounts for writing."""
    return {volume.name for volume in _writable_volumes(pod_spec) if volume.kind == "claim"}


def _choice(job: BackupSyncJob, role: Role, default_annotations: Mapping[str, str]) -> str | None:
    of_template = value_at(template_of(job, role), "metadata", "annotations") or {}
    annotations: dict[str, str] = {**default_annotations, **job.metadata.annotations, **of_template}
    return annotations.get(PERMISSIONS_ANNOTATION)


def _new_volume(job: BackupSyncJob, role: Role, *, has_written_claim: bool) -> str:
    """Describe a volume that is created for a role's pods, if any. An upload's is already writable."""
    if _mounts_own_claim(job, role) and not has_written_claim:
        return f"the job's own claim {names.claim_name(job.metadata.name)}"
    for volume, mount in _mounted(pod_spec_of(job, role)):
        if "ephemeral" in volume and not mount.get("readOnly"):
            return f"the ephemeral volume {volume.get('name')}"
    return ""


def _volumes_at_risk(job: BackupSyncJob, role: Role) -> set[UserVolume]:
    if _sets_fs_group(job, role):
        return set()
    volumes = _writable_volumes(pod_spec_of(job, role))
    if _inherits_fs_group(job, role):  # the user has chosen it only for the volumes of the other role
        volumes -= _writable_volumes(pod_spec_of(job, checkpoint_location(job, "").role))
    if checkpoint_location(job, "").kind == "Claim":
        volumes.discard(UserVolume("claim", names.claim_name(job.metadata.name)))
    return volumes


def _sets_fs_group(job: BackupSyncJob, role: Role) -> bool:
    return "fsGroup" in (pod_spec_of(job, role).get("securityContext") or {})


def _inherits_fs_group(job: BackupSyncJob, role: Role) -> bool:
    writer = checkpoint_location(job, "").role
    has_own_context = role == "shard" and "securityContext" in pod_spec_of(job, role)
    inherits = role != writer and writes_checkpoints(job, role) and not has_own_context
    return inherits and _sets_fs_group(job, writer)


def _mounts_own_claim(job: BackupSyncJob, role: Role) -> bool:
    return checkpoint_location(job, "").kind == "Claim" and writes_checkpoints(job, role)


def _writable_volumes(pod_spec: Mapping[str, Any]) -> set[UserVolume]:
    return {volume for volume, is_read_only in _mounts(pod_spec) if not is_read_only}


def _mounts(pod_spec: Mapping[str, Any]) -> Iterator[tuple[UserVolume, bool]]:
    """Yield the volume of each mount to which `fsGroup` may apply, and whether that mount is read-only."""
    for volume, mount in _mounted(pod_spec):
        if found := _user_volume(volume):
            yield found, bool(mount.get("readOnly") or volume[_source_of(volume)].get("readOnly"))


def _mounted(pod_spec: Mapping[str, Any]) -> Iterator[tuple[Mapping[str, Any], Mapping[str, Any]]]:
    containers = (*list_at(pod_spec, "containers"), *list_at(pod_spec, "initContainers"))
    mounts = [mount for container in containers for mount in list_at(container, "volumeMounts")]
    for volume in list_at(pod_spec, "volumes"):
        yield from ((volume, mount) for mount in mounts if mount.get("name") == volume.get("name"))


def _user_volume(volume: Mapping[str, Any]) -> UserVolume | None:
    source = _source_of(volume)
    if source == _CLAIM:
        claim = volume[source].get("claimName")
        return UserVolume("claim", str(claim)) if claim else None
    driver = str(value_at(volume, "csi", "driver") or "")
    fs_type = str(value_at(volume, "csi", "fsType") or "")
    return UserVolume("volume", str(volume.get("name")), driver, fs_type) if source else None


def _source_of(volume: Mapping[str, Any]) -> str:
    return next((source for source in _CHANGEABLE_SOURCES if isinstance(volume.get(source), Mapping)), "")
