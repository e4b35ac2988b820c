"""Finds out which of the user's volumes `fsGroup` would change, and which pods cannot do without it."""

from backupsync.planner.kube import names
from backupsync.planner.kube.shared_claims import (
    Conflict,
    UserVolume,
    applies_fs_group,
    conflicts,
    volumes_at_risk,
)
from backupsync.spec import BackupSyncJob
from backupsync.spec.pods import value_at
from backupsync_operator.k8s.api import Api, Invalid, Object
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import CLAIMS, CSI_DRIVERS, VOLUMES
from backupsync_operator.settings import Settings
from backupsync_operator.status.writer import JobRecord


async def permission_conflicts(
    settings: Settings, api: Api, cache: InformerCache, record: JobRecord, job: BackupSyncJob
) -> list[Conflict]:
    """Update `record.is_untouched`, and return the conflicts of a job that is about to start or resume."""
    if settings.openshift:  # the pods get no default fsGroup
        return []
    memory = record.memory
    is_new = memory.start_time is None and memory.phase not in ("Succeeded", "Failed")
    is_starting = is_new or (memory.phase == "Suspended" and not job.spec.run_policy.suspend)
    if is_starting:  # a claim may have been bound or replaced
        record.is_untouched = {}
    for volume in volumes_at_risk(job).difference(record.is_untouched):
        record.is_untouched[volume] = await _is_untouched(api, record.key.namespace, volume)
    # A running job's volumes have been prepared.
    if not is_starting:
        return []
    annotations = {role: defaults.annotations for role, defaults in settings.pod_defaults.items()}
    has_trained = memory.begun or bool(job.spec.checkpoint.resume_from)
    has_claim = names.claim_name(record.key.name) in cache.children(CLAIMS, record.key)
    return list(conflicts(job, annotations, record.untouched, has_written_claim=has_trained and has_claim))


async def _is_untouched(api: Api, namespace: str, volume: UserVolume) -> bool:
    """Whether the kubelet is known to apply no `fsGroup` to a volume. Raises ApiError."""
    try:
        spec = await _spec_of(api, namespace, volume)
        name = value_at(spec, "csi", "driver")
        driver = await api.find(CSI_DRIVERS, None, name) if name else {}
    except Invalid:  # an operator for some namespaces may read neither
        return False
    return not applies_fs_group(spec, value_at(driver, "spec", "fsGroupPolicy"))


async def _spec_of(api: Api, namespace: str, volume: UserVolume) -> Object:
    """Return the spec of a claim's PersistentVolume, or its like for a CSI volume; empty if it is unknown."""
    if volume.kind == "volume":
        return {"csi": {"driver": volume.driver, "fsType": volume.fs_type}} if volume.driver else {}
    name = value_at(await api.find(CLAIMS, namespace, volume.name), "spec", "volumeName")
    bound = await api.find(VOLUMES, None, name) if name else {}
    return bound.get("spec") or {}
