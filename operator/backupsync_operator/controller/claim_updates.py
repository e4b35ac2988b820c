"""Keeps a job's checkpoint claim up to date: its size, and the annotation by which the job can be resumed.

Neither update is needed for training, so a failure never holds up the job's pods.
"""

import logging
from collections.abc import Mapping
from typing import Any, Final

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import requested_size, size_of
from backupsync_operator import render
from backupsync_operator.clock import loop_time
from backupsync_operator.controller.checkpoint_claims import needs_expansion, required_claim
from backupsync_operator.k8s.api import Api, ApiError, Invalid
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import CLAIMS
from backupsync_operator.status.writer import JobRecord

RETRY_SECONDS: Final = 60.0
"""The pause after a failed update. An administrator may allow expansion or raise a quota at any time."""

_log = logging.getLogger(__name__)


class ClaimUpdater:
    """Expands the checkpoint PVCs of jobs, and annotates them with how to resume from them."""

    def __init__(self, api: Api, cache: InformerCache, events: EventRecorder) -> None:
        self._api = api
        self._cache = cache
        self._events = events

    async def update(self, record: JobRecord, context: render.JobContext) -> float | None:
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

    async def _annotate(self, record: JobRecord, existing: Object, context: render.JobContext) -> None:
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

    async def _expand(
        self, record: JobRecord, existing: Object, wanted: Mapping[str, Any], context: render.JobContext
    ) -> None:
        size = requested_size(wanted)
        has_ended = context.status.phase in ("Succeeded", "Failed")
        is_bound = existing["status"].get("phase") == "Bound"
        is_too_small = needs_expansion(existing, wanted, record.uid, has_trained=context.status.begun)
        if has_ended or not is_bound or not is_too_small:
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
