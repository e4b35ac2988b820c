"""Checks and updates a job's checkpoint claim, and checks the source claim of its warm start.

A claim outlives its job, so the next job of the same name finds it with the old size, class and access modes.
The operator expands a claim if it can, and never deletes one; it reports any other mismatch and its remedy.
"""

import logging
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import aggregator_storage, requested_size, size_of
from backupsync.spec import BackupSyncJob
from backupsync.spec.job import KIND
from backupsync.spec.pods import value_at
from backupsync.spec.quantities import parse_quantity
from backupsync.spec.storage import WarmStartSpec
from backupsync_operator import render
from backupsync_operator.clock import loop_time
from backupsync_operator.k8s.api import Api, ApiError, Invalid
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import CLAIMS, JOBS
from backupsync_operator.render import JobContext
from backupsync_operator.status.writer import JobRecord

RETRY_SECONDS: Final = 60.0
"""The pause after a failed update. An administrator may allow expansion or raise a quota at any time."""

_log = logging.getLogger(__name__)


def required_claim(context: JobContext) -> Object | None:
    """Return what an existing checkpoint PVC must provide; None if the job has no PVC."""
    wanted = render.claim(context)
    if wanted is None or not context.job.is_default("checkpoint.storage"):
        return wanted
    # A job with the default volume takes an earlier job's PVC as it is, unless its workers must share it.
    modes = [mode for mode in wanted["spec"]["accessModes"] if mode != "ReadWriteOnce"]
    return wanted | {"spec": {"accessModes": modes}}


def explain_refusal(error: Invalid, context: JobContext) -> Invalid:
    """Return the API server's refusal of the checkpoint PVC, with a remedy if it is the default volume."""
    if error.code != HTTPStatus.FORBIDDEN or not context.job.is_default("checkpoint.storage"):
        return error
    elsewhere = "a volume of the workers" if context.job.spec.is_ddp else "an object store or a volume"
    # The API server's words come last, because the amounts of a quota are parsed from them.
    return Invalid(
        error.code,
        error.reason,
        f"the job's default volume of {context.job.spec.checkpoint.storage} cannot be created; have it "
        "allowed, or create the job with a smaller spec.checkpoint.storage, or with spec.checkpoint.path on "
        f"{elsewhere}. The API server says: {error}",
    )


def deletion_message(existing: Object, uid: str) -> str:
    """Return a message if a PVC is being deleted, or will be with an earlier job than `uid`; else empty."""
    meta = existing["metadata"]
    name = meta["name"]
    namespace_option = f"-n {meta['namespace']}"
    if "deletionTimestamp" in meta:
        return (
            f"PVC {name} is being deleted with all checkpoints on it, and disappears as soon as no pod uses "
            f"it (`kubectl describe pvc {name} {namespace_option}` lists the pods)"
        )
    owners = meta.get("ownerReferences") or ()
    if owners and all(owner.get("kind") == KIND and owner.get("uid") != uid for owner in owners):
        return (
            f"PVC {name} belongs to an earlier job of this name and will be deleted with it; if it remains, "
            f"delete it with `kubectl delete pvc {name} {namespace_option}`"
        )
    return ""


def claim_problem(existing: Object, wanted: Object, uid: str, *, resumes: bool = False) -> Invalid | None:
    """Return why the job `uid` cannot start on `existing`, or None. If it `resumes`, the PVC must stay."""
    if text := deletion_message(existing, uid):
        return Invalid(409, reasons.CLAIM_ENDING, f"{text}; the job starts when the PVC is gone")
    differences = dict(_differences(existing, wanted))
    if not differences or _was_created_for(existing, uid):  # the cluster has then made any difference
        return None
    return Invalid(409, reasons.CLAIM_DIFFERS, _mismatch_message(existing, differences, resumes))


def _was_created_for(claim: Object, uid: str) -> bool:
    return bool(value_at(claim, "metadata", "labels", names.UID_LABEL) == uid)


def _differences(existing: Object, wanted: Object) -> Iterator[tuple[str, str]]:
    actual = existing["spec"]
    requested = wanted["spec"]
    for field in ("storageClassName", "volumeName", "volumeMode"):
        if requested.get(field) is not None and requested[field] != actual.get(field):
            yield field, f"its {field} is {actual.get(field) or 'empty'}, not {requested[field] or 'empty'}"
    # In the spec, the API server has filled in the default class.
    requested_class = value_at(existing, "metadata", "annotations", names.CLASS_ANNOTATION)
    if _is_unbound(existing) and requested.get("storageClassName") is None and requested_class:
        yield "storageClassName", f"its storageClassName is {requested_class}, not the cluster's default"
    modes = actual.get("accessModes") or []
    if missing := [mode for mode in requested.get("accessModes") or () if mode not in modes]:
        yield "accessModes", f"its access modes are {' and '.join(modes)}, not {' and '.join(missing)}"
    if parse_quantity(requested_size(wanted)) > parse_quantity(size_of(existing)):
        yield "storage", f"its size is {size_of(existing)}, not {requested_size(wanted)}"


def _mismatch_message(existing: Object, differences: Mapping[str, str], resumes: bool) -> str:
    name = existing["metadata"]["name"]
    namespace_option = f"-n {existing['metadata']['namespace']}"
    delete = f"`kubectl delete pvc {name} {namespace_option}`"
    text = "; ".join(differences.values())
    if _is_unbound(existing):
        return (
            f"PVC {name} of an earlier job is not bound to a volume, and {text}. It holds no data; delete "
            f"it with {delete}"
        )
    expand_advice = ""
    if differences.keys() == {"storage"}:  # the operator keeps trying to expand it
        expand_advice = ", or let its StorageClass expand volumes (allowVolumeExpansion)"
    message = (
        f"PVC {name} of an earlier job already exists, and {text}. Change the manifest to match the "
        f"PVC{expand_advice}"
    )
    if resumes:
        return f"{message}. Do not delete the PVC: it holds the checkpoint that this job resumes from"
    return (
        f"{message}, or have it recreated: {delete} deletes it together with the checkpoints of earlier jobs"
    )


def _is_unbound(existing: Object) -> bool:
    return (existing.get("status") or {}).get("phase") == "Pending" and not existing["spec"].get("volumeName")


async def has_shared_storage(api: Api, record: JobRecord, job: BackupSyncJob) -> bool:
    """Whether the running aggregator's files are known to be reachable from other nodes."""
    progress = record.memory.progress
    if progress is None or not record.memory.active:
        return False
    storage = aggregator_storage(job)
    if storage.claim is None:
        return storage.known
    # A mounted claim cannot change, so it is read once per aggregator pod.
    if record.shared_claim is None or record.shared_claim[0] != progress.epoch:
        try:
            claim = await api.find(CLAIMS, record.key.namespace, storage.claim)
        except Invalid:
            claim = {}
        except ApiError:  # a failed read must not delay the job's other decisions
            return False
        modes = (claim.get("spec") or {}).get("accessModes") or ()
        record.shared_claim = (progress.epoch, "ReadWriteMany" in modes)
    return record.shared_claim[1]


class WarmStartSourceRunning(Invalid):
    """The job whose checkpoint gives this job's starting weights (`checkpoint.from`) is still running."""


async def check_warm_start(api: Api, context: JobContext) -> None:
    """Raise Invalid if the source PVC is missing, or its job must be awaited."""
    warm_start = context.warm_start
    source = context.job.spec.checkpoint.from_
    if source is None or warm_start is None or warm_start.claim is None or warm_start.mounted:
        return
    claim = await api.find(CLAIMS, context.namespace, warm_start.claim)
    if not claim:
        raise Invalid(409, reasons.NOTHING_TO_BEGIN_WITH, _missing_claim_message(source, warm_start.claim))
    if "deletionTimestamp" in claim["metadata"]:
        message = f"spec.checkpoint.from: the PVC {warm_start.claim} is being deleted; choose another source"
        raise Invalid(409, reasons.NOTHING_TO_BEGIN_WITH, message)
    is_shared = "ReadWriteMany" in ((claim.get("spec") or {}).get("accessModes") or ())
    if source.job in (None, context.name) or (source.iteration is not None and is_shared):
        return
    job = await api.find(JOBS, context.namespace, str(source.job))
    if job and job.get("status", {}).get("state") not in ("Succeeded", "Failed", "Suspended"):
        raise WarmStartSourceRunning(
            409, reasons.EARLIER_JOB_TRAINS, _waiting_message(source, warm_start.claim)
        )


def _waiting_message(source: WarmStartSpec, claim: str) -> str:
    fact = f"spec.checkpoint.from.job = {source.job}: that job is still running"
    if source.iteration is None:
        return (
            f"{fact}, so this job waits for its final checkpoint; to start from its latest checkpoint now, "
            f"set `claim: {claim}` instead"
        )
    return (
        f"{fact}, and its PVC {claim} is not ReadWriteMany, so this job waits; suspend that job before it "
        f"deletes its checkpoint of iteration {source.iteration}"
    )


def _missing_claim_message(source: WarmStartSpec, claim: str) -> str:
    if source.job is None:
        return f"spec.checkpoint.from.claim = {claim}: this PVC does not exist in the job's namespace"
    return (
        f"spec.checkpoint.from.job = {source.job}: the PVC {claim} does not exist in the job's namespace; "
        "specify the PVC that holds its checkpoints, or their path on a volume of the aggregator's template"
    )


class ClaimUpdater:
    """Expands checkpoint PVCs, and annotates how to resume from them. A failure never holds up a pod."""

    def __init__(self, api: Api, cache: InformerCache, events: EventRecorder) -> None:
        self._api = api
        self._cache = cache
        self._events = events

    async def update(self, record: JobRecord, context: JobContext) -> float | None:
        """Annotate the PVC, and expand it if needed. After a failure, return the seconds until a retry."""
        wanted = required_claim(context)
        existing = self._cache.children(CLAIMS, record.key).get(names.claim_name(context.name))
        if wanted is None or existing is None or "deletionTimestamp" in existing["metadata"]:
            return None
        if (seconds_left := record.claim_retry_at - loop_time()) > 0:
            return seconds_left
        try:
            await self._annotate(record, existing, context)
            await self._expand(record, existing, wanted, context)
        except ApiError as error:
            _log.warning("job %s: cannot update its checkpoint PVC: %s", record.key, error)
            record.claim_retry_at = loop_time() + RETRY_SECONDS
            return RETRY_SECONDS
        return None

    async def _annotate(self, record: JobRecord, existing: Object, context: JobContext) -> None:
        wanted = {
            names.RESUME_ANNOTATION: context.resume_uid,
            names.RUN_DIRECTORY_ANNOTATION: context.job.spec.checkpoint.run_directory,
        }
        annotations = existing["metadata"].get("annotations") or {}
        # A job that never begins to train leaves an earlier job's annotations in place.
        if not context.status.begun or all(annotations.get(key) == value for key, value in wanted.items()):
            return
        await self._patch(existing, {"metadata": {"annotations": wanted}})
        earlier_uid = annotations.get(names.RESUME_ANNOTATION)
        if earlier_uid not in (None, context.resume_uid) and context.job.spec.checkpoint.resume_from is None:
            message = (
                f"this job does not continue the earlier job on PVC {existing['metadata']['name']}; to "
                f"continue that one, create the job again with spec.checkpoint.resumeFrom: {earlier_uid}"
            )
            self._events.emit(record.key, record.uid, "Normal", reasons.NOT_RESUMED, message)

    async def _expand(self, record: JobRecord, existing: Object, wanted: Object, context: JobContext) -> None:
        size = requested_size(wanted)
        has_ended = context.status.phase in ("Succeeded", "Failed")
        is_bound = existing["status"].get("phase") == "Bound"
        differences = dict(_differences(existing, wanted))
        is_usable = _was_created_for(existing, record.uid) or context.status.begun or len(differences) == 1
        if has_ended or not is_bound or "storage" not in differences or not is_usable:
            return
        name = existing["metadata"]["name"]
        change = f"PVC {name} from {size_of(existing)} to {size}"
        try:
            await self._patch(existing, {"spec": {"resources": {"requests": {"storage": size}}}})
        except Invalid as error:
            message = (
                f"cannot expand {change}: {error}. Its StorageClass needs allowVolumeExpansion: true, and "
                "the namespace needs enough storage quota; the operator tries again every minute"
            )
            if message != record.claim_refusal:
                record.claim_refusal = message
                self._events.emit(record.key, record.uid, "Warning", reasons.VOLUME_NOT_EXPANDED, message)
            raise
        message = f"requested the expansion of {change}; `kubectl describe pvc {name}` shows its progress"
        self._events.emit(record.key, record.uid, "Normal", reasons.VOLUME_EXPANDING, message)

    async def _patch(self, existing: Object, patch: Object) -> None:
        meta = existing["metadata"]
        patched = await self._api.patch(CLAIMS, meta["namespace"], meta["name"], patch)
        self._cache.put_patched(CLAIMS, patched)
