"""Lets the thread that writes a checkpoint read the copies that the shards have made of their state."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from backupsync.checkpoints.background_write import WriteCancelled
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync_aggregator.network.shard_links import PendingReply, ShardLink, ShardLinks


@dataclass(eq=False, slots=True)
class CopyRequest:
    """A request from the thread that writes a checkpoint to a shard, about the shard's copied state."""

    part: int
    question: shard.CopyQuestion
    settled: threading.Event
    """Set once the shard has replied, or it is clear that it never will."""
    sent: PendingReply | None = None


class CopiedParts:
    """Gives the thread that writes a checkpoint access to the copies that the shards make of their state.

    The writing thread calls `ask`, `wait` and `ask_all`, which never touch a socket. The event loop creates
    this object between two updates, and calls `exchange` and `release`. After `release`, the shards free
    their copies, and the writing thread gets WriteCancelled for every reply that is still missing, so it
    never mixes the state of two iterations.
    """

    def __init__(self, links: ShardLinks, primaries: Sequence[ShardLink], wake: Callable[[], None]) -> None:
        """Make the `primaries` copy their state. `wake` makes the event loop call `exchange` soon."""
        self.primaries = primaries
        self._links = links
        self._wake = wake
        self._unsent: deque[CopyRequest] = deque()
        self._unanswered: list[CopyRequest] = []
        self._is_released = False
        self._send_to_all(shard.CopyState())

    def ask(self, index: int, question: shard.CopyQuestion) -> CopyRequest:
        """Queue a request about the copy of part `index`. Pass the result to `wait` for the reply."""
        request = CopyRequest(index, question, threading.Event())
        self._unsent.append(request)
        self._wake()
        return request

    def wait(self, pending: CopyRequest) -> tuple[shard.Reply, Buffer]:
        """Block until the reply and its payload arrive. Raises WriteCancelled after `release`."""
        if not self._is_released:  # otherwise `release` has yet to see this request, and will settle it
            pending.settled.wait()
        if pending.sent is None or pending.sent.result is None:
            raise WriteCancelled
        return pending.sent.result

    def ask_all(self, questions: Iterable[shard.CopyQuestion]) -> list[shard.Reply]:
        """Ask each part one question at once, and return the replies in order. Raises like `wait`."""
        pending = list(map(self.ask, range(len(self.primaries)), questions))
        return [self.wait(request)[0] for request in pending]

    def exchange(self) -> None:
        """Send the checkpoint thread's queued requests to the shards, and hand it the replies so far."""
        while self._unsent:
            request = self._unsent.popleft()
            primary = self.primaries[request.part]
            request.sent = self._links.ask(primary, request.part, shard.AskCopy(request.question))
            self._unanswered.append(request)
        for request in self._unanswered:
            if request.sent is not None and request.sent.result is not None:
                request.settled.set()
        self._unanswered = [request for request in self._unanswered if not request.settled.is_set()]

    def release(self) -> None:
        """Free the copies and cancel the open requests. Call this once, before any part moves."""
        self._is_released = True
        while self._unsent:
            self._unsent.popleft().settled.set()
        while self._unanswered:
            self._unanswered.pop().settled.set()
        self._send_to_all(shard.ReleaseCopy())

    def _send_to_all(self, message: shard.PartMessage) -> None:
        for index, primary in enumerate(self.primaries):
            self._links.send(primary, shard.ForPart(index, message))
