"""Lets a job continue an earlier one with `checkpoint.resumeFrom`, but never beside it.

The aggregator fences an earlier writer in any case. Waiting for that writer here keeps its last checkpoint,
and also protects the files of a script, which has no such fence.
"""

from collections.abc import Iterable

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import resume_uid
from backupsync_operator.k8s.api import Api, Invalid
from backupsync_operator.k8s.informer_cache import InformerCache, Object, owned_by
from backupsync_operator.k8s.kinds import CLAIMS, JOBS, PODS, Key
from backupsync_operator.render import JobContext


def resume_advice(context: JobContext) -> str:
    """Return a sentence on how to continue this job after a failure; empty if that is impossible."""
    spec = context.job.spec
    if not context.place.durable or (spec.is_ddp and not spec.program.resumes):
        return ""
    is_claim_owned = context.place.kind == "Claim" and spec.checkpoint.retention == "Delete"
    keeping_claim = " with --cascade=orphan, which keeps its PVC," if is_claim_owned else ""
    return (
        "To continue from the latest checkpoint, correct the cause and run "
        f"`backupsync submit FILE --resume`, or delete the job{keeping_claim} and create it again with "
        f"spec.checkpoint.resumeFrom: {context.resume_uid}"
    )


async def check_claim_exists(api: Api, context: JobContext) -> None:
    """Raise Invalid if a job is to resume from a missing PVC, in place of which it would get an empty one."""
    earlier_uid = context.job.spec.checkpoint.resume_from
    if earlier_uid is None or context.place.kind != "Claim" or context.status.begun:
        return
    name = names.claim_name(context.name)
    if not await api.find(CLAIMS, context.namespace, name):
        raise Invalid(
            409,
            reasons.NOTHING_TO_BEGIN_WITH,
            f"spec.checkpoint.resumeFrom = {earlier_uid}: the PVC {name} does not exist in the job's "
            "namespace; give this job the name of the earlier one, or remove the field to start over",
        )


def check_only_writer(cache: InformerCache, context: JobContext) -> None:
    """Raise Invalid while an earlier job could still write to this job's checkpoint directory."""
    checkpoint = context.job.spec.checkpoint
    is_on_claim = context.place.kind == "Claim"
    has_new_directory = is_on_claim and not (checkpoint.resume_from or checkpoint.run_directory)
    if has_new_directory or not context.place.durable:
        return
    key = Key(context.namespace, context.name)
    if not context.status.begun:
        pods = cache.children(PODS, key).values()
        _check_pods_have_ended(pod for pod in pods if not owned_by(pod, context.uid))
    this_job = cache.job(key)
    if checkpoint.resume_from is None or is_on_claim or this_job is None:
        return  # a claim is named after its job, so no other job has it
    for other in cache.objects(JOBS):
        if resume_uid(other) == checkpoint.resume_from and _is_earlier(other, this_job):
            _check_job_has_ended(cache, other, checkpoint.resume_from)


def _is_earlier(other: Object, job: Object) -> bool:

    # The original job comes first. The order is strict, so two jobs never wait for each other.
    def position(resource: Object) -> tuple[bool, str, str]:
        meta = resource["metadata"]
        return resume_uid(resource) != meta["uid"], meta.get("creationTimestamp", ""), meta["uid"]

    return position(other) < position(job)


def _check_job_has_ended(cache: InformerCache, other: Object, earlier_uid: str) -> None:
    meta = other["metadata"]
    key = Key(meta["namespace"], meta["name"])
    # A suspended job may be resumed at any time.
    if other["status"].get("state") not in ("Succeeded", "Failed"):
        raise Invalid(
            409,
            reasons.EARLIER_JOB_TRAINS,
            f"spec.checkpoint.resumeFrom = {earlier_uid}: job {key} uses these checkpoints, so this job "
            "waits until that one has ended; if it is suspended, delete it",
        )
    _check_pods_have_ended(cache.owned(PODS, key, meta["uid"]).values())


def _check_pods_have_ended(pods: Iterable[Object]) -> None:
    for pod in pods:
        if pod["status"].get("phase") not in ("Succeeded", "Failed"):
            raise Invalid(
                409,
                reasons.STILL_THERE,
                f"pod {pod['metadata']['name']} of an earlier job could still write to this job's checkpoint "
                "directory; this job starts when that pod has ended",
            )
