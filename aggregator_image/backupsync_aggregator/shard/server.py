"""A shard's event loop, which lasts as long as its connection to one aggregator."""

import math
import threading
import time
from collections.abc import Callable
from typing import Final

from msgspec import structs

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import Leave, Refused
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.runtime.malloc_tuning import trim_memory
from backupsync_aggregator.shard import workers
from backupsync_aggregator.shard.part import PartServer, ShardContext

_WRITE_POLL_SECONDS: Final = 0.01
"""How often an idle shard checks its background write. It is short, as training may be waiting."""


class ShardServer:
    """A shard's event loop, which runs one aggregator's commands and serves the workers in between."""

    def __init__(self, context: ShardContext) -> None:
        self.parts: dict[int, PartServer] = {}
        self._context = context
        self._aggregator = context.aggregator
        self._listener = context.listener
        self._wire = context.wire
        self._progress = 0
        self._leaving = False
        self._is_paused = False
        """Whether reports have stopped for a silent aggregator. They would fill the queue, and block."""
        self._reported_at = 0.0
        self._reported_bytes = (0, 0)

    @property
    def _served(self) -> list[PartServer]:
        return [part for part in self.parts.values() if part.workers is not None]

    def run(
        self,
        terminated: Callable[[], bool],
        check_silence: Callable[[float], None],
        pause_after_seconds: float,
    ) -> Leave | None:
        """Run until dismissed, or until `terminated` without a part (None). Raises ConnectionLost.

        `check_silence` gets the seconds since the aggregator's last message, and may raise that too.
        """
        heard_at = time.monotonic()
        ended = threading.Event()
        heartbeats = threading.Thread(
            target=self._run_heartbeats, args=(ended,), name="heartbeat", daemon=True
        )
        heartbeats.start()
        try:
            while self.parts or not terminated():
                self._wait()
                while (received := self._aggregator.receive()) is not None:
                    if isinstance(received[0], Leave):
                        return received[0]
                    self._is_paused = False
                    self._take(*received)
                    self._advance()
                    heard_at = time.monotonic()
                silent_seconds = time.monotonic() - heard_at
                check_silence(silent_seconds)
                self._is_paused = silent_seconds > pause_after_seconds
                self._advance()
                servers = [part.workers for part in self.parts.values() if part.workers is not None]
                workers.receive(self._listener, self._wire, servers)
                if not self._is_paused:
                    self._report(leaving=terminated())
        finally:
            ended.set()
            heartbeats.join()
            for part in self.parts.values():
                part.release_copy()
                if part.primary is not None:
                    part.close()
        return None

    def _wait(self) -> None:
        links = [part.primary.link for part in self.parts.values() if part.primary is not None]
        sockets = [socket for link in links for socket in link.sockets]
        self._aggregator.also_wait_for([self._listener.socket, *sockets])
        seconds = min((part.seconds_until_report() for part in self._served), default=math.inf)
        is_writing = any(part.copy is not None and part.copy.is_writing for part in self._served)
        self._aggregator.wait(min(seconds, _WRITE_POLL_SECONDS) if is_writing else seconds)

    def _advance(self) -> None:
        """Run each part's queued commands. Mirrored parts come last, because no worker waits for them."""
        for part in sorted(self.parts.values(), key=lambda part: part.workers is None):
            part.advance()
        self._progress += 1

    def _run_heartbeats(self, ended: threading.Event) -> None:
        """Send the aggregator heartbeats from a second thread until `ended`, even during a long step."""
        while not ended.wait(self._wire.heartbeat_seconds):
            if not self._is_paused:
                self._aggregator.try_send(shard.Report(self._progress))

    def _report(self, *, leaving: bool) -> None:
        now = time.monotonic()
        listener = self._listener
        due = now - self._reported_at >= self._wire.heartbeat_seconds or leaving != self._leaving
        self._leaving = leaving
        reports = [
            part.take_report(self._progress)
            for part in self._served
            if due or not part.seconds_until_report()
        ]
        if due and not reports:
            reports = [shard.Report(self._progress)]
        for report in reports:
            received_before, sent_before = self._reported_bytes
            self._reported_bytes = (listener.received_bytes, listener.sent_bytes)
            received = listener.received_bytes - received_before
            sent = listener.sent_bytes - sent_before
            self._aggregator.send(
                structs.replace(report, received_bytes=received, sent_bytes=sent, leaving=leaving)
            )
        if due:
            self._reported_at = now
            listener.limiter.enforce_limit()

    def _take(self, message: shard.AggregatorToShard, payload: Buffer | None) -> None:
        match message:
            case shard.Commands():
                for part in self.parts.values():
                    part.backlog.extend((command, None) for command in message.commands)
            case shard.ForPart(message=shard.Drop()):
                self.parts.pop(message.part).close()
                self._reported_at = -math.inf  # a report ends the aggregator's suspicion
                trim_memory()
            case shard.ForPart():
                if message.part not in self.parts:
                    self.parts[message.part] = PartServer(message.part, self._context)
                self.parts[message.part].backlog.append((message.message, payload))
            case Refused():
                raise ConnectionLost(
                    f"the aggregator no longer lists this shard as connected: {message.detail}"
                )
