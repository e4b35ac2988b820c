"""Keeps a job's pods from changing the permissions of claims that the job did not create, or warns.

The kubelet applies a pod's `fsGroup` to each claim that is not attached read-only, if the driver allows it:
it gives every file that group, and makes it writable for the group. `readOnly` on a mount does not stop that.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, get_args

from backupsync import reasons
from backupsync.kube import names
from backupsync.kube.checkpoint_storage import checkpoint_location, writes_checkpoints
from backupsync.kube.security_context import USER
from backupsync.kube.template_validation import pod_spec_of, template_of
from backupsync.lifecycle.types import Role
from backupsync.reasons import Remark
from backupsync.spec import BackupSyncJob
from backupsync.spec.pods import list_at, value_at

PERMISSIONS_ANNOTATION: Final = f"{names.GROUP}/volume-permissions"
KEEP: Final = "Keep"
"""The value of the annotation `volume-permissions` that keeps the file permissions on a user's PVC. A pod
that writes to such a PVC then gets no default `fsGroup`."""
_ROLES: Final[tuple[Role, ...]] = get_args(Role)
_KEEP_SETTING: Final = f"`{PERMISSIONS_ANNOTATION}: {KEEP}`"


def attach_read_only(pod_spec: dict[str, Any]) -> None:
    """Set `readOnly` on each PVC volume of `pod_spec` whose mounts are all read-only, in place.

    The kubelet then does not apply the pod's `fsGroup` to the files.
    """
    read_only = _mounted_claims(pod_spec) - writable_claims(pod_spec)
    for volume in pod_spec["volumes"]:
        if _claim_of(volume) in read_only:
            volume["persistentVolumeClaim"] = volume["persistentVolumeClaim"] | {"readOnly": True}


def omits_fs_group(job: BackupSyncJob, role: Role, default_annotations: Mapping[str, str]) -> bool:
    """Whether a role's pods get no default `fsGroup`, so that a user's PVC keeps its file permissions.

    That needs the annotation `volume-permissions: Keep` on the template, on the job, or in
    `default_annotations`, the operator's defaults for the role. Pods that write to no PVC of the user's keep
    the `fsGroup`, because a new volume is usually writable only with it.
    """
    of_template = value_at(template_of(job, role), "metadata", "annotations") or {}
    annotations = {**default_annotations, **job.metadata.annotations, **of_template}
    return annotations.get(PERMISSIONS_ANNOTATION) == KEEP and bool(_claims_at_risk(job, role))


def claims_at_risk(job: BackupSyncJob) -> list[str]:
    """Return the names of the user's PVCs whose file permissions the pods' default `fsGroup` could change.

    A caller reads these PVCs for `permission_warnings`, which needs their access modes.
    """
    return sorted({claim for role in _ROLES for claim in _claims_at_risk(job, role)})


def permission_warnings(
    job: BackupSyncJob,
    claims: Mapping[str, Mapping[str, Any]] | None = None,
    default_annotations: Mapping[Role, Mapping[str, str]] | None = None,
) -> Iterator[Remark]:
    """Yield a warning for each shared PVC whose file permissions the default `fsGroup` would change.

    A PVC is shared if it is ReadWriteMany or ReadOnlyMany or, if that is unknown, if several workers mount
    it. Also warn if a pod gets no `fsGroup`, and may therefore be unable to write to the job's own checkpoint
    PVC.

    `claims` are the PersistentVolumeClaims that could be read, by name, and `default_annotations` are those
    that the operator gives each role's pods. The job's templates must be well-formed.
    """
    defaults = default_annotations or {}
    roles_without = [role for role in _ROLES if omits_fs_group(job, role, defaults.get(role, {}))]
    roles_with = [role for role in _ROLES if role not in roles_without]
    for claim in claims_at_risk(job):
        writers = [role for role in roles_with if claim in _claims_at_risk(job, role)]
        access_modes = list_at((claims or {}).get(claim), "spec", "accessModes")
        if writers and _is_shared(job, claim, access_modes):
            yield _shared_claim_warning(job, claim, writers)
    for role in roles_without:
        if _mounts_own_claim(job, role):
            yield _own_claim_warning(job, role)


def _shared_claim_warning(job: BackupSyncJob, claim: str, writers: Sequence[Role]) -> Remark:
    remedy = (
        f"if the job only reads it, set `readOnly: true` on its mounts (`--mount {claim}:/PATH:ro`). "
        f"Otherwise, give the job the annotation {_KEEP_SETTING}, unless the chart's "
        "jobs.podDefaults.annotations give it to all jobs, and add the files' group to the template's "
        "securityContext.supplementalGroups"
    )
    if any(_mounts_own_claim(job, role) for role in writers):
        remedy += ". Then also set spec.checkpoint.path to a directory on that claim"
    return Remark(
        reasons.VOLUME_PERMISSIONS,
        f"spec.{writers[0]}.template mounts the shared claim {claim} for writing, so the default fsGroup can "
        f"make Kubernetes give all its files the pod's group (usually {USER}) and make them writable for "
        "that group, which cannot be undone",
        remedy,
    )


def _own_claim_warning(job: BackupSyncJob, role: Role) -> Remark:
    claim = min(_claims_at_risk(job, role))
    writer = checkpoint_location(job, "").role
    is_mounted = claim in _mounted_claims(pod_spec_of(job, writer))
    where = claim if is_mounted else f"{claim} and mount it in spec.{writer}.template too"
    return Remark(
        reasons.VOLUME_PERMISSIONS,
        f"the {role}'s pod gets no fsGroup, because it writes to the claim {claim} and has the annotation "
        f"{_KEEP_SETTING}, so it may be unable to write to a new claim {names.claim_name(job.metadata.name)}",
        f"set spec.checkpoint.path to a directory on {where}, or mount {claim} read-only",
    )


def _is_shared(job: BackupSyncJob, claim: str, access_modes: Sequence[str]) -> bool:
    if access_modes:
        return "ReadWriteMany" in access_modes or "ReadOnlyMany" in access_modes
    return job.spec.aggregation.total > 1 and claim in _mounted_claims(pod_spec_of(job, "worker"))


def _claims_at_risk(job: BackupSyncJob, role: Role) -> set[str]:
    """Return the names of the user's PVCs whose file permissions a role's default `fsGroup` could change."""
    if _sets_fs_group(job, role):
        return set()
    claims = writable_claims(pod_spec_of(job, role))
    if _inherits_fs_group(job, role):  # the user has chosen it only for the claims of the other role
        claims -= writable_claims(pod_spec_of(job, checkpoint_location(job, "").role))
    if checkpoint_location(job, "").kind == "Claim":
        claims.discard(names.claim_name(job.metadata.name))
    return claims


def _sets_fs_group(job: BackupSyncJob, role: Role) -> bool:
    return "fsGroup" in (pod_spec_of(job, role).get("securityContext") or {})


def _inherits_fs_group(job: BackupSyncJob, role: Role) -> bool:
    """Whether a role's pods take their `fsGroup` from the template of the role that writes the checkpoints.

    They do if they share that role's checkpoint storage, and its template sets an `fsGroup`.
    """
    writer = checkpoint_location(job, "").role
    has_own_context = role == "shard" and "securityContext" in pod_spec_of(job, role)
    inherits = role != writer and writes_checkpoints(job, role) and not has_own_context
    return inherits and _sets_fs_group(job, writer)


def _mounts_own_claim(job: BackupSyncJob, role: Role) -> bool:
    return checkpoint_location(job, "").kind == "Claim" and writes_checkpoints(job, role)


def _mounted_claims(pod_spec: Mapping[str, Any]) -> set[str]:
    return {claim for claim, _ in _claim_mounts(pod_spec)}


def writable_claims(pod_spec: Mapping[str, Any]) -> set[str]:
    """Return the names of the PVCs that a pod mounts for writing."""
    return {claim for claim, is_read_only in _claim_mounts(pod_spec) if not is_read_only}


def _claim_mounts(pod_spec: Mapping[str, Any]) -> Iterator[tuple[str, bool]]:
    """Yield the PVC's name for each PVC mount in a pod's containers, and whether that mount is read-only."""
    containers = (*(pod_spec.get("containers") or ()), *(pod_spec.get("initContainers") or ()))
    mounts = [mount for container in containers for mount in container.get("volumeMounts") or ()]
    for volume in pod_spec.get("volumes") or ():
        claim = _claim_of(volume)
        for mount in mounts:
            if claim and mount.get("name") == volume.get("name"):
                yield claim, bool(mount.get("readOnly") or volume["persistentVolumeClaim"].get("readOnly"))


def _claim_of(volume: Mapping[str, Any]) -> str:
    """Return the name of a volume's claim; empty for another kind of volume."""
    return str(value_at(volume, "persistentVolumeClaim", "claimName") or "")
