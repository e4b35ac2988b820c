"""Writes the status of jobs from the operator's in-memory records, and rate-limits progress updates.

Each write is a merge patch conditional on the resourceVersion, so it never overwrites another operator's
status or that of a new job of the same name.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.planner.kube.shared_claims import UserVolume
from backupsync.planner.lifecycle import must_persist
from backupsync.planner.lifecycle.types.observed import Placeholder, Rejection
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Defaults
from backupsync_operator.clock import loop_time
from backupsync_operator.k8s.api import Api, ApiError, Conflict, NotFound
from backupsync_operator.k8s.claim_observer import PendingClaims
from backupsync_operator.k8s.event_recorder import LastRefusalEvent
from backupsync_operator.k8s.informer_cache import Object
from backupsync_operator.k8s.kinds import JOBS, Key
from backupsync_operator.k8s.pod_observer import PodEvents
from backupsync_operator.status.builder import (
    StartRecord,
    StatusInputs,
    memory_of,
    merge_patch,
    one_line,
    rejected_conditions,
    status_of,
)

_POD_FIELDS: Final = ("workers", "aggregator", "ranks", "shards", "slow", "stragglerRule")
"""A change in these fields is stored only with the next progress update, or when the job ends."""
TICK_SECONDS: Final = 0.5

_log = logging.getLogger(__name__)


class StatusConflict(Exception):  # noqa: N818 -- a state
    """The job changed on the server since the last write, so it must be read and reconciled again."""


@dataclass
class CreationBackoff:
    """How long to wait before creating a job's objects again, after the API server has rejected some."""

    rejections: tuple[Rejection, ...] = ()
    rejected_tries: int = 0
    until: float = 0.0
    """The event loop's time before which the rejected objects are not created again."""


class JobRecord:
    """The state that the operator keeps between reconciles of one job."""

    def __init__(self, key: Key, resource: Object) -> None:
        """Raises msgspec.ValidationError if `status.memory` is malformed."""
        self.key = key
        self.uid: str = resource["metadata"]["uid"]
        self.version: str = resource["metadata"]["resourceVersion"]
        self.status: Object = resource.get("status") or {}
        """The whole `status` as last written, against which the next merge patch is computed."""
        self.start = StartRecord.of(self.status)
        """The images and defaults from which the current reconcile renders pods."""
        self.written: JobStatus = memory_of(self.status)
        """The `memory` in `status`."""
        self.memory: JobStatus = self.written
        """It may be ahead of `written`, but only in details that a restarted operator could observe again."""
        self.status_inputs: StatusInputs | None = None
        """The last reconcile's other inputs to the status, which progress updates use again."""
        self.last_answer: AggregatorStatus | None = None
        """The latest status of any of the job's aggregators, which is kept after its poller has ended."""
        self.lock = asyncio.Lock()
        self.secret_at: float | None = None
        """The loop's time of the last try to create the job's Secret."""
        self.policy: Object = {}
        """The NetworkPolicy that the operator last tried to give a DDP job; empty for none."""
        self.policy_check_at = 0.0
        """The event loop's time from which that policy is compared with the API server's again."""
        self.policy_obstacle = ""
        """Why the job runs without a NetworkPolicy, so that the event is not repeated."""
        self.generation = 0
        """The metadata.generation that was last reconciled."""
        self.backoff = CreationBackoff()
        self.surge_backoff = CreationBackoff()
        """The backoff of surge pods is separate, so that it delays no other pod."""
        self.awaits_first_try = self.status.get("observedGeneration") == generation_of(resource)
        """Whether this process took over a reconciled job and has tried to create nothing yet, so that it
        cannot know whether the API server still rejects its objects.
        """
        self.validated: frozenset[str] = frozenset()
        """The roles, and `claim`, whose templates have passed a dry run since the last edit."""
        self.refusals: dict[str, LastRefusalEvent] = {}
        """The last PeerRefused event of each code."""
        self.pod_events = PodEvents()
        self.pending_claims = PendingClaims()
        self.rejected_placeholders: dict[int, Placeholder] = {}
        self.withdrawn_placeholders: set[int] = set()
        """The numbers of the placeholders that are deleted for now, in favour of another move."""
        self.shared_claim: tuple[int, bool] | None = None
        """An aggregator's epoch, and whether the user's PVC to which it writes is ReadWriteMany."""
        self.is_untouched: dict[UserVolume, bool] = {}
        """For each of the user's volumes that was looked up, whether `fsGroup` leaves it alone."""
        self.claim_retry_at = 0.0
        """The loop's time before which a failed update of the checkpoint PVC is not retried."""
        self.claim_refusal = ""
        """The last event about a PVC that could not be expanded, so that it is not repeated."""
        self._written_job: tuple[object, BackupSyncJob] | None = None
        self._job: tuple[object, BackupSyncJob] | None = None

    @property
    def untouched(self) -> frozenset[UserVolume]:
        """The user's volumes to which the kubelet is known to apply no `fsGroup`."""
        return frozenset(volume for volume, is_untouched in self.is_untouched.items() if is_untouched)

    def adopt_version(self, resource: Object) -> bool:
        """Take the resourceVersion of `resource`, or return False if it has another uid or `memory`."""
        meta = resource["metadata"]
        if meta["uid"] != self.uid:
            return False
        if int(meta["resourceVersion"]) > int(self.version):
            if memory_of(resource.get("status")) != memory_of(self.status):
                return False
            self.version = meta["resourceVersion"]
        return True

    def set_generation(self, generation: int) -> None:
        """Record a new generation and end the backoffs, since the edit may have fixed what was rejected."""
        self.awaits_first_try = self.awaits_first_try and self.generation == 0
        self.generation = generation
        self.validated = frozenset()
        self.claim_retry_at = 0.0
        for backoff in (self.backoff, self.surge_backoff):
            backoff.rejections = ()
            backoff.until = 0.0

    def written_job(self, resource: Object, parse: Callable[[Object], BackupSyncJob]) -> BackupSyncJob:
        """Return the job as its user wrote it, cached until its generation or annotations change."""
        cache_key = _edit_of(resource)
        if self._written_job is None or self._written_job[0] != cache_key:
            self._written_job = (cache_key, parse(resource))
        return self._written_job[1]

    def job(self, resource: Object, parse: Callable[[Object, Defaults], BackupSyncJob]) -> BackupSyncJob:
        """Return the job with the defaults of `start`, cached like `written_job` and until those change."""
        cache_key = _edit_of(resource), self.start.defaults
        if self._job is None or self._job[0] != cache_key:
            self._job = (cache_key, parse(resource, self.start.defaults or {}))
        return self._job[1]

    def needs_write(self, memory: JobStatus, generation: int) -> bool:
        """Whether the status must be written before the plan with this `memory` is executed."""
        if self.status.get("observedGeneration") != generation or StartRecord.of(self.status) != self.start:
            return True
        return must_persist(_essential(self.written), _essential(memory))


class StatusWriter:
    """Patches the status of jobs."""

    def __init__(self, api: Api, clock: Callable[[], float]) -> None:
        self._api = api
        self._clock = clock

    async def write(self, record: JobRecord, memory: JobStatus, inputs: StatusInputs) -> bool:
        """Write a job's whole status and return whether it changed. Raises StatusConflict or ApiError."""
        async with record.lock:
            return await self._write(record, memory, inputs)

    async def write_progress(self, record: JobRecord, reported: AggregatorStatus | None = None) -> bool:
        """Write the `reported` progress and any deferred changes, and return whether the status changed."""
        async with record.lock:  # read under the lock, because a plan may be being written
            inputs = record.status_inputs
            memory = record.memory
            if inputs is None:
                return False
            if reported is not None:
                memory = structs.replace(memory, progress=reported)
            written = record.written
            unchanged = memory.progress == written.progress and not must_persist(written, memory)
            if unchanged and memory.time.activity != "Restarting":  # otherwise `jobTime` grows
                status = status_of(memory, inputs, record.status, self._clock())
                if all(status.get(field) == record.status.get(field) for field in _POD_FIELDS):
                    return False
            return await self._write(record, memory, inputs)

    async def refuse(self, record: JobRecord, generation: int, reason: reasons.Reason, message: str) -> bool:
        """Write only the condition Accepted=False, and return whether the status changed."""
        async with record.lock:
            old = record.status.get("conditions") or []
            refusal = {
                "observedGeneration": generation,
                "conditions": rejected_conditions(old, reason, message, generation, self._clock()),
                "message": one_line(message),
            }
            return await self._patch(record, {"state": "Pending", **record.status, **refusal})

    async def _write(self, record: JobRecord, memory: JobStatus, inputs: StatusInputs) -> bool:
        status = status_of(memory, inputs, record.status, self._clock())
        if memory.progress == record.written.progress and "progress" in record.status:
            status["progress"]["lastUpdateTime"] = record.status["progress"].get("lastUpdateTime")
        changed = await self._patch(record, status)
        record.written = memory
        return changed

    async def _patch(self, record: JobRecord, status: Object) -> bool:
        patch = merge_patch(record.status, status)
        if patch is None:
            return False
        body: Object = {"metadata": {"resourceVersion": record.version}, "status": patch}
        try:
            response = await self._api.patch(JOBS, record.key.namespace, record.key.name, body, "status")
        except (Conflict, NotFound) as error:
            raise StatusConflict(str(error)) from error
        record.version = response["metadata"]["resourceVersion"]
        record.status = status
        return True


def generation_of(resource: Object) -> int:
    """Return a job's metadata.generation, which rises with every change of its spec."""
    return int(resource["metadata"].get("generation", 0))


def _edit_of(resource: Object) -> object:
    return generation_of(resource), resource["metadata"].get("annotations")


def _essential(memory: JobStatus) -> JobStatus:
    """Return `memory` without what a restarted operator could observe again, which needs no write at once."""
    return structs.replace(
        memory,
        pending_since=None,
        conditions=tuple(structs.replace(c, message="") for c in memory.conditions),
        aggregator=structs.replace(memory.aggregator, seen=False),
        members=tuple(structs.replace(m, seen=False) for m in memory.members),
    )


class TokenBucket:
    """A token bucket that gains `rate` tokens per second and holds one second's worth, or at least one."""

    def __init__(self, rate: float, now: float) -> None:
        self._rate = rate
        self._capacity = max(1.0, rate)
        self._tokens = self._capacity
        self._refilled_at = now

    def take(self, now: float) -> bool:
        """Take a token if one is available at `now` (monotonic seconds)."""
        self._tokens = min(self._capacity, self._tokens + (now - self._refilled_at) * self._rate)
        self._refilled_at = now
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


class ProgressWriter:
    """Periodically writes the progress of running jobs, least recently written first."""

    def __init__(
        self,
        write: Callable[[Key], Awaitable[bool]],
        *,
        rate: float,
        interval: float,
        tick_seconds: float = TICK_SECONDS,
    ) -> None:
        self._write = write
        self._rate = rate
        self._interval = interval
        self._tick_seconds = tick_seconds
        self._due: dict[Key, float] = {}

    def follow(self, key: Key, now: float) -> None:
        """Write a job's progress periodically, first one interval after `now`, the loop's time."""
        self._due.setdefault(key, now + self._interval)

    def written(self, key: Key, now: float) -> None:
        """Postpone a job's next write by one interval, because its whole status was just written."""
        if key in self._due:
            self._due[key] = now + self._interval

    def drop(self, key: Key) -> None:
        """Stop the periodic writes of training progress into the status of the job `key`."""
        self._due.pop(key, None)

    async def run(self) -> None:
        """Write each running job's progress into its status whenever that is due, until cancelled."""
        budget = TokenBucket(self._rate, loop_time())
        while True:
            await asyncio.sleep(self._tick_seconds)
            for key in sorted(self._due, key=lambda k: self._due.get(k, 0.0)):
                now = loop_time()
                if key not in self._due or self._due[key] > now:  # it may have been dropped during a write
                    continue
                if not budget.take(now):
                    break
                await self._write_one(key, now)

    async def _write_one(self, key: Key, now: float) -> None:
        self._due[key] = now + self._interval
        try:
            await self._write(key)
        except ApiError as error:
            # No retry: the next periodic write replaces this one.
            _log.info("job %s: could not write its progress: %s", key, error)
        except Exception:  # one bad job must not stop the updates of the others
            _log.exception("job %s: internal error while writing its progress", key)
