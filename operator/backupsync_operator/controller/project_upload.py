"""Holds a new job back until its project's archive is on the volume.

The upload pod exits with 0 once the archive is complete. Until then the job is neither planned nor queued, so
it takes no GPUs, and an interrupted upload starts nothing.
"""

import time
from contextlib import suppress
from typing import NamedTuple

from backupsync import reasons
from backupsync.planner.kube import names, pod_status
from backupsync.planner.lifecycle.roles.pending_pods import TRANSIENT_REASONS
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_operator import render
from backupsync_operator.controller import checkpoint_claims, claim_diagnosis
from backupsync_operator.controller.checkpoint_claims import ClaimUpdater
from backupsync_operator.controller.child_objects import ChildObjects, rejection
from backupsync_operator.controller.executor import MAX_BACKOFF_SECONDS, SHORT_BACKOFF_SECONDS
from backupsync_operator.controller.resumed_jobs import check_claim_exists
from backupsync_operator.k8s import pod_observer
from backupsync_operator.k8s.api import Api, Invalid, Object
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import CLAIMS, PODS
from backupsync_operator.render import JobContext, project
from backupsync_operator.status.writer import JobRecord


class IncompleteUpload(NamedTuple):
    """Why a new job cannot start yet: the files from `backupsync submit` have not reached its volume."""

    reason: reasons.Reason
    message: str
    requeue_after: float = MAX_BACKOFF_SECONDS


class ProjectUploads:
    """Creates, watches and deletes the pods that receive the project files from `backupsync submit`."""

    def __init__(self, api: Api, store: InformerCache, children: ChildObjects, claims: ClaimUpdater) -> None:
        self._api = api
        self._store = store
        self._children = children
        self._claims = claims

    async def reconcile(self, record: JobRecord, context: JobContext) -> IncompleteUpload | None:
        """Manage a new job's upload pod. Return why the job must wait, or None if it need not."""
        was_planned = bool(record.memory.conditions)
        if was_planned or project.archive_file(context) is None:
            return None
        name = names.upload_name(context.name)
        pod = self._store.owned(PODS, record.key, record.uid).get(name)
        if pod is None:
            return await self._start(record, context) or _state_of(name, {})
        incomplete = _state_of(name, pod.get("status") or {})
        if incomplete is None:
            await self._children.delete(PODS, pod, 0.0)
        elif incomplete.reason == reasons.UPLOAD_PENDING:
            return await self._with_claim_events(record, pod, incomplete)
        return incomplete

    async def _with_claim_events(
        self, record: JobRecord, pod: Object, pending: IncompleteUpload
    ) -> IncompleteUpload:
        """Return `pending` with the cause and an earlier requeue, if the upload pod waits for a PVC."""
        now = time.time()
        await record.pending_claims.refresh(self._api, [pod], self._store.children(CLAIMS, record.key), now)
        job = self._store.job(record.key)
        if job is None or not record.pending_claims.needs_refresh:
            return pending
        message = pending.message
        if diagnosis := claim_diagnosis.diagnose(record.pending_claims.of_pod(pod), job, now):
            message = diagnosis.message if diagnosis.is_stuck else f"waiting for {diagnosis.message}"
        return IncompleteUpload(pending.reason, message, pod_observer.EVENT_READ_SECONDS)

    async def _start(self, record: JobRecord, context: JobContext) -> IncompleteUpload | None:
        aggregator = render.pod(context, ReplicaId("aggregator", 0, 1))
        # The checkpoint claim comes first, so that the archive's claim cannot use up its quota.
        claims = filter(None, (render.claim(context), project.archive_claim(context)))
        try:
            with suppress(checkpoint_claims.WarmStartSourceRunning):
                await checkpoint_claims.check_warm_start(self._api, context)
            await check_claim_exists(self._api, context)
            await self._claims.update(record, context)
            await self._children.ensure_claim(record, context)
            for claim in claims:
                await self._children.ensure(record, claim)
                self._children.check_claim(record, context)
                existing = self._store.children(CLAIMS, record.key).get(claim["metadata"]["name"])
                ending = checkpoint_claims.deletion_message(existing, record.uid) if existing else ""
                if ending:
                    return IncompleteUpload(reasons.UPLOAD_PENDING, ending, SHORT_BACKOFF_SECONDS)
            await self._children.ensure(record, project.upload_pod(context, aggregator))
        except Invalid as error:
            rejected = rejection(error)
            if rejected.reason in TRANSIENT_REASONS:
                return IncompleteUpload(reasons.UPLOAD_PENDING, rejected.message, SHORT_BACKOFF_SECONDS)
            return _failed(rejected.message)
        return None


def _state_of(pod: str, status: Object) -> IncompleteUpload | None:
    ended = pod_status.state(pod_status.container_status(status, names.UPLOAD_CONTAINER), "terminated")
    if ended.get("exitCode") == 0:
        return None
    if ended or status.get("phase") == "Failed":
        why = status.get("message") or pod_status.termination_message(ended) or ended.get("reason")
        return _failed(f"pod {pod} has ended: {why}")
    if pod_status.runs(status, names.UPLOAD_CONTAINER):
        message = "waiting for `backupsync submit` to upload the project"
        return IncompleteUpload(reasons.UPLOAD_PENDING, message)
    unscheduled = pod_status.condition(status, "PodScheduled").get("message")
    why = unscheduled or pod_status.waiting_reason(status, names.UPLOAD_CONTAINER)
    if "unbound immediate" in str(why):
        why = (
            "its PVC is not bound yet (see `kubectl describe pvc`); without a default StorageClass, set "
            "spec.checkpoint.volumeClaimTemplate.spec.storageClassName (a template replaces "
            "checkpoint.storage), or upload less than 1 MiB (--exclude)"
        )
    message = f"waiting for pod {pod}, which receives the project"
    return IncompleteUpload(reasons.UPLOAD_PENDING, f"{message}: {why}" if why else message)


def _failed(why: str) -> IncompleteUpload:
    return IncompleteUpload(reasons.UPLOAD_FAILED, f"the project was not uploaded: {why}")
