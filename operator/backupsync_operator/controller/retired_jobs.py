"""What the operator does with the jobs with a chief that an earlier version has left in the cluster.

It leaves such a job's objects alone, and never parses its spec or rebuilds its status, which would lose the
fields that it does not know. It only sets one condition, and helps to remove the pods of a deleted job.
"""

import logging
from typing import Any, Final

from backupsync import reasons
from backupsync.planner.kube.job_status import condition_json
from backupsync.planner.lifecycle.types.status import JobCondition
from backupsync.spec.retired import UPGRADE_STEP
from backupsync_operator.k8s.api import Api, Conflict, NotFound
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import JOBS, Key
from backupsync_operator.status.writer import StatusConflict, generation_of

_MESSAGE: Final = (
    "spec.program.chief = true: the operator no longer manages this job, so any pods that it has keep "
    "training unattended, and the rest of its status is not updated. Fetch its files with "
    f"`backupsync get-files`, and then delete it. The reason is that {UPGRADE_STEP}"
)

_log = logging.getLogger(__name__)


async def mark_unsupported(api: Api, cache: InformerCache, key: Key, resource: Object, now: float) -> None:
    """Set the condition Accepted=False, unless it is set. Raises StatusConflict or ApiError."""
    conditions = {condition["type"]: condition for condition in resource["status"].get("conditions") or ()}
    if conditions.get("Accepted", {}).get("reason") == reasons.UNSUPPORTED_JOB:
        return
    unsupported = JobCondition(
        type="Accepted",
        status="False",
        reason=reasons.UNSUPPORTED_JOB,
        message=_MESSAGE,
        last_transition_time=now,
    )
    conditions["Accepted"] = condition_json(unsupported, generation_of(resource))
    patch = {
        "metadata": {"resourceVersion": resource["metadata"]["resourceVersion"]},
        "status": {"conditions": list(conditions.values())},
    }
    try:
        cache.put_patched(JOBS, await api.patch(JOBS, key.namespace, key.name, patch, "status"))
    except (Conflict, NotFound) as error:
        raise StatusConflict(str(error)) from error
    _log.warning("job %s: %s", key, _MESSAGE)


def without_unused_fields(spec: Any) -> Any:
    """Return a stored spec without `spec.chief`, which f588b6e8 ignored in a job that has no chief."""
    if not isinstance(spec, dict):
        return spec
    return {name: value for name, value in spec.items() if name != "chief"}
