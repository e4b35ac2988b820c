"""Protects the running workers of a DDP job from Karpenter once their script turns out not to save."""

import logging

from backupsync.planner.kube import names
from backupsync_operator.k8s.api import Api, Invalid, NotFound
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.render import JobContext
from backupsync_operator.status.writer import JobRecord

_log = logging.getLogger(__name__)


async def protect_workers(api: Api, store: InformerCache, record: JobRecord, context: JobContext) -> None:
    """Add the do-not-disrupt annotation to the workers that were created without it."""
    defaults = context.kind.worker_annotations(context.status)
    if not (defaults and context.job.spec.program.saves_on_sigterm and context.status.active):
        return
    for name, pod in store.owned(PODS, record.key, record.uid).items():
        replica = names.replica_named(name)
        present = pod["metadata"].get("annotations") or {}
        missing = {key: value for key, value in defaults.items() if key not in present}
        if not missing or replica is None or replica.role != "worker":
            continue
        try:
            patch = {"metadata": {"annotations": missing}}
            store.put_patched(PODS, await api.patch(PODS, record.key.namespace, name, patch))
        except NotFound:
            continue
        except Invalid as error:  # a Role that the user maintains may not allow it
            _log.info("job %s: cannot annotate %s: %s", record.key, name, error)
            return
