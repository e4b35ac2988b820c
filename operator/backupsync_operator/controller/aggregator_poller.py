"""Polls the status of each job's aggregator over HTTP, and sends it the desired state.

Each aggregator has its own task outside the workqueue. Training progress alone does not trigger a reconcile.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec
from msgspec import structs

from backupsync.planner.kube.names import HTTP_PORT
from backupsync.protocol.control_api import AggregatorStatus, Desired
from backupsync_operator.controller.workqueue import cancel_all
from backupsync_operator.k8s.kinds import Key

POLL_SECONDS: Final = 1.0
REQUEST_SECONDS: Final = 3.0
MAX_FAILED_POLLS: Final = 3
"""Failed polls in a row before the latest status is discarded, so that one lost request is harmless."""
MAX_RESPONSE_BYTES: Final = 8 * 1024 * 1024
_DELIVERED: Final = (HTTPStatus.OK, HTTPStatus.CONFLICT)
"""A desired state is not sent again after these. A conflict means that a newer one applies."""

_log = logging.getLogger(__name__)
_decoder = msgspec.json.Decoder(AggregatorStatus)


class PollTarget(NamedTuple):
    """The address and identity of a job's current aggregator."""

    uid: str
    epoch: int
    host: str
    token: str
    overdue_seconds: float = math.inf
    """How long the aggregator may leave requests unanswered before the planner is told that it is overdue."""


@dataclass
class PollState:
    """What the polls of a job's aggregator have found."""

    latest: AggregatorStatus | None = None
    last_answer: AggregatorStatus | None = None
    is_new: bool = False
    """Whether the aggregator has neither responded yet nor failed `MAX_FAILED_POLLS` polls."""
    overdue: bool = False
    token_accepted: bool | None = None


class AggregatorPollers:
    """Polls each aggregator's HTTP status in its own task, and sends it the desired state."""

    def __init__(
        self, wake: Callable[[Key], None], port: int = HTTP_PORT, *, poll_seconds: float = POLL_SECONDS
    ) -> None:
        self._enqueue = wake
        self._port = port
        self._poll_seconds = poll_seconds
        self.silenced: Callable[[], None] = lambda: None
        """Called when an aggregator stops responding: the watch may have missed its pod's deletion."""
        self._pollers: dict[Key, _Poller] = {}
        self._session: aiohttp.ClientSession | None = None
        self._closed = False

    def watch(self, key: Key, target: PollTarget) -> None:
        """Poll the status of the aggregator `target` from now on, instead of any earlier one of this job."""
        poller = self._pollers.get(key)
        if self._closed or (poller is not None and poller.target == target):
            return
        self.drop(key)
        if self._session is None:
            timeout = aiohttp.ClientTimeout(total=REQUEST_SECONDS)
            self._session = aiohttp.ClientSession(timeout=timeout, trust_env=False)
        self._pollers[key] = _Poller(
            self._session, target, self._port, lambda: self._enqueue(key), self._poll_seconds, self.silenced
        )

    def drop(self, key: Key) -> None:
        """Stop polling for this job and discard its latest status."""
        poller = self._pollers.pop(key, None)
        if poller is not None:
            poller.task.cancel()

    def state(self, key: Key) -> PollState:
        """Return what is known of a job's aggregator, which is nothing unless it is watched."""
        return self._pollers[key].state if key in self._pollers else PollState()

    def send(self, key: Key, desired: Desired) -> None:
        """Send the desired state in the background, until the aggregator has it."""
        poller = self._pollers.get(key)
        if poller is not None:
            poller.send(desired)

    async def close(self) -> None:
        """Stop all polling permanently."""
        self._closed = True
        tasks = [poller.task for poller in self._pollers.values()]
        self._pollers.clear()
        await cancel_all(tasks)
        if self._session is not None:
            await self._session.close()


class _Poller:
    def __init__(
        self,
        session: aiohttp.ClientSession,
        target: PollTarget,
        port: int,
        wake: Callable[[], None],
        poll_seconds: float,
        silenced: Callable[[], None],
    ) -> None:
        self.target = target
        self.state = PollState(is_new=True)
        self._session = session
        self._enqueue = wake
        self._poll_seconds = poll_seconds
        self._silenced = silenced
        host = f"[{target.host}]" if ":" in target.host else target.host
        self._base_url = f"http://{host}:{port}"
        self._authorization = {"Authorization": f"Bearer {target.token}"}
        self._desired: Desired | None = None
        self._sent: Desired | None = None
        self._failed_polls = 0
        self._timer: asyncio.TimerHandle | None = None
        """Runs from the first request after the latest response, and sets `overdue`."""
        self._wakeup = asyncio.Event()
        self.task = asyncio.create_task(self._run(), name=f"poll {target.uid} epoch {target.epoch}")
        self.task.add_done_callback(lambda _: self._cancel_timer())

    def send(self, desired: Desired) -> None:
        if desired != self._desired:
            self._desired = desired
            self._wakeup.set()

    async def _run(self) -> None:
        while True:
            self._wakeup.clear()
            if self._timer is None:
                loop = asyncio.get_running_loop()
                self._timer = loop.call_later(self.target.overdue_seconds, self._set_overdue, True)
            try:
                self._update(await self._exchange())
            except Exception:  # no response may end the polling task
                _log.exception("could not process the status that aggregator %s returned", self._base_url)
                self._update(None)
            # Add jitter, so that a thousand aggregators are not polled at the same moment.
            pause_seconds = self._poll_seconds * (0.9 + 0.2 * random.random())
            # Not wait_for: before Python 3.12 it may swallow the cancellation of this task.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause_seconds):
                    await self._wakeup.wait()

    async def _exchange(self) -> AggregatorStatus | None:
        """Send the desired state if it is new, and fetch the status; None without a valid response."""
        code = None
        try:
            desired = self._desired
            if desired is not None and desired != self._sent:
                code = await self._control(desired)
                if code in _DELIVERED:
                    self._sent = desired
            async with self._session.get(
                f"{self._base_url}/status", headers=self._authorization, allow_redirects=False
            ) as response:
                if response.status != HTTPStatus.OK:
                    return None
                status = _decoder.decode(await _read(response))
        except (aiohttp.ClientError, TimeoutError, OSError, msgspec.MsgspecError) as error:
            _log.debug("aggregator %s: the request failed: %s", self._base_url, error or type(error).__name__)
            return None
        # The IP address of a deleted pod may have been reused.
        if (status.uid, status.epoch) != (self.target.uid, self.target.epoch):
            return None
        if desired is not None and status.applied < desired.order:
            self._sent = None
        # Only now is it known who has responded.
        accepted = code in _DELIVERED
        if (accepted or code == HTTPStatus.UNAUTHORIZED) and accepted != self.state.token_accepted:
            self.state.token_accepted = accepted
            self._enqueue()
        return status

    async def _control(self, desired: Desired) -> int:
        headers = {**self._authorization, "Content-Type": "application/json"}
        body = msgspec.json.encode(desired)
        async with self._session.post(
            f"{self._base_url}/control", data=body, headers=headers, allow_redirects=False
        ) as response:
            if response.status not in (*_DELIVERED, HTTPStatus.UNAUTHORIZED):  # the planner reports a 401
                text = (await _read(response))[:200].decode(errors="replace")
                _log.warning(
                    "aggregator %s: could not send it the worker list and settings (POST /control): %s: %s",
                    self._base_url,
                    response.status,
                    text,
                )
            return response.status

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def _set_overdue(self, overdue: bool) -> None:
        if overdue != self.state.overdue:
            self.state.overdue = overdue
            self._enqueue()

    def _update(self, status: AggregatorStatus | None) -> None:
        if status is None:
            self._failed_polls += 1
            if self._failed_polls < MAX_FAILED_POLLS:
                return
            if self._failed_polls == MAX_FAILED_POLLS:
                self._silenced()
        else:
            self.state.last_answer = status
            self._failed_polls = 0
            self._cancel_timer()
            self._set_overdue(False)
        self.state.is_new = False
        before = self.state.latest
        self.state.latest = status
        if relevant_fields(before) != relevant_fields(status):
            self._enqueue()


async def _read(response: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_chunked(65536):
        body += chunk
        if len(body) > MAX_RESPONSE_BYTES:
            raise aiohttp.ClientPayloadError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes")
    return bytes(body)


def relevant_fields(status: AggregatorStatus | None) -> tuple[Any, ...] | None:
    """Return the fields whose change triggers a reconcile: the planner's inputs, without the progress."""
    if status is None:
        return None
    members = tuple(
        (member.rank, member.attempt, member.start, member.state, member.commits > 0, member.is_catching_up)
        for member in status.members
    )
    return (
        status.epoch,
        status.phase,
        status.reason,
        status.applied,
        (status.required, status.backups, status.fewest_workers, status.cannot_redistribute),
        members,
        status.supervisors,
        tuple((shard.index, shard.attempt, shard.state, shard.slow) for shard in status.shards),
        status.timing is None,
        status.timing if status.timing and status.timing.cause else None,  # a slowdown's cost decides a move
        status.parts,
        status.shard_silence and structs.replace(status.shard_silence, seconds=0.0),
        tuple((refusal.peer, refusal.code) for refusal in status.refusals),
        status.version_conflict,
        status.evaluation_problem,
        tuple(remark.reason for remark in status.remarks),
        status.memory_needs,
        status.after_loop,
        status.choice,
        tuple((member.rank, member.finished, bool(member.silent_seconds)) for member in status.members),
        tuple(hang and (hang.cause, hang.ranks) for hang in (status.hang, status.standstill)),
        bool(status.standstill_note),
        status.iteration > 0,
        status.checkpoint_iteration is not None,
    )
