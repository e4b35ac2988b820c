"""Reads the user's claims to which a job writes, in order to warn before its pods change their files."""

from contextlib import suppress

from backupsync.kube.shared_claims import claims_at_risk, permission_warnings
from backupsync.reasons import Remark
from backupsync.spec import BackupSyncJob
from backupsync_operator.k8s.api import Api, ApiError, Object
from backupsync_operator.k8s.kinds import CLAIMS
from backupsync_operator.settings import Settings


async def claim_warnings(api: Api, settings: Settings, namespace: str, job: BackupSyncJob) -> list[Remark]:
    """Return warnings about the user's PVCs whose file permissions the job's pods could change.

    The kubelet does that to apply the pods' default `fsGroup`. This reads the PVCs from the API server.
    """
    if settings.openshift:  # the pods get no default fsGroup
        return []
    claims: dict[str, Object] = {}
    for name in claims_at_risk(job):
        with suppress(ApiError):  # its access modes are then unknown
            claims[name] = await api.find(CLAIMS, namespace, name)
    annotations = {role: defaults.annotations for role, defaults in settings.pod_defaults.items()}
    return list(permission_warnings(job, claims, annotations))
