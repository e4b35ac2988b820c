"""The parts of a worker's pod that only a DDP job has: a DNS name, and a directory of its own if needed."""

from typing import Any

from backupsync.kube import names
from backupsync.kube.checkpoint_storage import can_share
from backupsync.lifecycle.types import ReplicaId
from backupsync_operator.render.containers import CHECKPOINT_VOLUME
from backupsync_operator.render.context import JobContext


def complete_worker(context: JobContext, replica: ReplicaId, spec: dict[str, Any]) -> None:
    """Publish the pod under the workers' Service, and leave a claim that cannot be shared to worker 0."""
    spec["hostname"] = names.pod_name(context.name, replica)
    spec["subdomain"] = names.service_name(context.name, "worker")
    if replica.rank and not can_share(context.job, context.place, "worker"):
        own = {"name": CHECKPOINT_VOLUME, "emptyDir": {}}
        spec["volumes"] = [own if v.get("name") == CHECKPOINT_VOLUME else v for v in spec["volumes"]]
