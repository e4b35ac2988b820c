"""Event recorder: writes a job's Kubernetes Events in the background, with rate limits."""

import asyncio
import hashlib
import logging
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Final, Literal, NamedTuple

from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_attempt, wait_exponential

from backupsync import reasons
from backupsync.planner.lifecycle.state.descriptions import truncate_middle
from backupsync.protocol.control_api import Refusal
from backupsync_operator.k8s.api import AlreadyExists, Api, ApiError, NotFound, Object, Transient
from backupsync_operator.k8s.kinds import EVENTS, JOBS, Key

MAX_MESSAGE_LENGTH: Final = 1024
"""The length to which an event's message is cut, which is the API server's limit."""
MAX_CACHED_COUNTS: Final = 4096
"""The most events whose counts the recorder remembers. It forgets the least recently written first."""
REPEAT_SECONDS: Final = 30.0
"""For how long after an event was written an identical one is dropped, without raising its count."""
ATTEMPTS: Final = 6
BACKOFF: Final = wait_exponential(multiplier=0.5, exp_base=4, max=60)
"""The attempts to write an event span 100 s, longer than a restart of the API server. Later events wait."""
COMPONENT: Final = "backupsync-operator"
REFUSAL_EVENT_SECONDS: Final = 600.0
"""The minimum interval between two of a job's PeerRefused events with the same code."""

_log = logging.getLogger(__name__)


class EventRecorder:
    """Writes events sequentially in the background; a failure never affects a reconcile."""

    def __init__(self, api: Api, instance: str, *, repeat_seconds: float = REPEAT_SECONDS) -> None:
        self._api = api
        self._instance = instance
        self._repeat_seconds = repeat_seconds
        self._queue: asyncio.Queue[Object] = asyncio.Queue(maxsize=1000)
        # This maps an event's name to its count and the event loop's time of its last write.
        self._counts: OrderedDict[str, tuple[int, float]] = OrderedDict()

    def emit(
        self, key: Key, uid: str, kind: Literal["Normal", "Warning"], reason: reasons.Reason, message: str
    ) -> None:
        """Queue an event about a job, or drop it if the queue is full."""
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        event = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": event_name(key, uid, kind, reason, message), "namespace": key.namespace},
            "involvedObject": {
                "apiVersion": JOBS.api_version,
                "kind": "BackupSyncJob",
                "name": key.name,
                "namespace": key.namespace,
                "uid": uid,
            },
            "type": kind,
            "reason": reason,
            "message": truncate_middle(message, MAX_MESSAGE_LENGTH),
            "source": {"component": COMPONENT},
            "reportingComponent": COMPONENT,
            "reportingInstance": self._instance,
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        try:
            self._queue.put_nowait(event)
        except asyncio.QueueFull:
            _log.warning("job %s: dropped the event %s because the event queue is full", key, reason)

    async def run(self) -> None:
        """Write queued events until cancelled."""
        while True:
            event = await self._queue.get()
            try:
                await self._write_with_retries(event)
            finally:
                self._queue.task_done()

    async def flush(self, seconds: float) -> None:
        """Wait up to `seconds` for all queued events to be written."""
        try:
            async with asyncio.timeout(seconds):
                await self._queue.join()
        except TimeoutError:
            _log.info("%s Kubernetes events were not written before the shutdown", self._queue.qsize())

    async def _write_with_retries(self, event: Object) -> None:
        """Write an event with retries: it may be the only record of why a job ended."""
        retrying = AsyncRetrying(
            retry=retry_if_exception_type(Transient),
            stop=stop_after_attempt(ATTEMPTS),
            wait=BACKOFF,
            reraise=True,
        )
        try:
            await retrying(self._write, event)
        except ApiError as error:
            _log.info("could not write the event %s: %s", event["metadata"]["name"], error)

    async def _write(self, event: Object) -> None:
        name = event["metadata"]["name"]
        now = asyncio.get_running_loop().time()
        count, written_at = self._counts.get(name, (0, 0.0))
        if count and now < written_at + self._repeat_seconds:
            return
        if count and await self._update_count(event, count + 1):
            count += 1
        else:
            count = await self._create(event)
        self._counts[name] = (count, now)
        self._counts.move_to_end(name)
        while len(self._counts) > MAX_CACHED_COUNTS:
            self._counts.popitem(last=False)

    async def _create(self, event: Object) -> int:
        """Create the event, or raise its count if it already exists, and return the resulting count."""
        namespace = event["metadata"]["namespace"]
        name = event["metadata"]["name"]
        try:
            await self._api.create(EVENTS, namespace, event)
        except AlreadyExists:  # An earlier operator wrote it, or its count was evicted from the cache.
            existing = await self._api.read(EVENTS, namespace, name)
            count = int(existing.get("count") or 1) + 1
            await self._update_count(event, count)
            return count
        return 1

    async def _update_count(self, event: Object, count: int) -> bool:
        namespace = event["metadata"]["namespace"]
        name = event["metadata"]["name"]
        change = {"count": count, "lastTimestamp": event["lastTimestamp"]}
        try:
            await self._api.patch(EVENTS, namespace, name, change)
        except NotFound:
            return False
        return True


def event_name(key: Key, uid: str, kind: str, reason: str, message: str) -> str:
    """Return a deterministic name for an event, so that a repeat updates the same object."""
    digest = hashlib.sha256("\0".join((uid, kind, reason, message)).encode()).hexdigest()
    return f"{key.name}.{digest[:16]}"


class LastRefusalEvent(NamedTuple):
    """The last PeerRefused event that was emitted for one reason why the aggregator rejects connections."""

    at: float
    peer_counts: frozenset[tuple[str, int]]
    """Each rejected peer's name, with how often the aggregator had rejected it when the event was emitted."""


def refusal_events(
    refusals: Iterable[Refusal], reported: Mapping[str, LastRefusalEvent], now: float
) -> tuple[list[str], dict[str, LastRefusalEvent]]:
    """Return the due messages about the connections that the aggregator refused, and `reported` updated.

    `refusals` is the aggregator's cumulative log, oldest first.
    """
    # There is one message per code, not per peer: an unknown peer chooses its name and could flood the
    # events.
    by_code: dict[str, list[Refusal]] = {}
    for refusal in refusals:
        by_code.setdefault(refusal.code, []).append(refusal)
    messages = []
    history = dict(reported)
    for code, of_code in by_code.items():
        peer_counts = frozenset((refusal.peer, refusal.count) for refusal in of_code)
        last_event = reported.get(code)
        if last_event is not None and (
            peer_counts <= last_event.peer_counts or now < last_event.at + REFUSAL_EVENT_SECONDS
        ):
            continue
        history[code] = LastRefusalEvent(now, peer_counts)
        messages.append(_refusal_message(code, of_code))
    return messages, history


def _refusal_message(code: str, refusals: list[Refusal]) -> str:
    newest = refusals[-1]
    others = f", and {len(refusals) - 1} more" if len(refusals) > 1 else ""
    return f"the aggregator rejected {newest.peer}{others} ({code}): {newest.detail}"
