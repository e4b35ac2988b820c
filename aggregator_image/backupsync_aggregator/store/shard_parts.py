"""Tracks which shards hold each part of the model, and lets another shard take over from one that fails.

The rest of the aggregator addresses parts, not shards, so a read or a checkpoint continues across a failover.
"""

import logging
import secrets
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from typing import Final, NamedTuple

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import Leave
from backupsync.runtime.logs import printable
from backupsync.spec import JobSpec
from backupsync_aggregator.network.shard_links import PendingReply, ShardLink, ShardLinks, ShardLost
from backupsync_aggregator.store.copied_parts import CopiedParts
from backupsync_aggregator.telemetry.shard_timing import ShardTimings

_BACKLOG_BYTES: Final = 256 * 1024 * 1024
_MIN_BACKLOG_MEANS: Final = 4
_MAX_BACKLOG_MEANS: Final = 1000
"""The most means that queue for a mirror that is being filled. Training waits if it falls further."""
_WRITER_POLL_MS: Final = 2
"""How often the loop checks for the writing thread's requests, while training waits for it."""

_log = logging.getLogger(__name__)


class PartMoved(Exception):  # noqa: N818 -- what happened
    """Raised when a shard fails over during work that the shard which takes over could not continue."""


@dataclass(eq=False, slots=True)
class Mirror:
    """A standby copy of one part of the model on another shard, which repeats the primary shard's updates."""

    link: ShardLink
    mean: int
    """The number of the newest mean that it has received, or that is in the state it is being sent."""
    filled: bool
    connection: int | None = None
    failure: tuple[str, PendingReply] | None = None
    """A reported error, and a ping to the primary. Until that answers, the mirror may be the last copy."""


@dataclass(eq=False, slots=True)
class Part:
    """One part of the model's parameters: the primary shard that serves it, and its mirrors."""

    index: int
    primary: ShardLink
    nonce: bytes = b""
    mirrors: list[Mirror] = field(default_factory=list)
    starting: PendingReply | None = None
    """The ping to a new primary. Workers and mirrors are told to connect only after it has answered."""

    @property
    def holders(self) -> list[ShardLink]:
        """The shards that have or are receiving this part of the model: its primary, then its mirrors."""
        return [self.primary, *(mirror.link for mirror in self.mirrors)]

    @property
    def address(self) -> tuple[str, bytes]:
        """The primary shard's endpoint, and the nonce with which workers and mirrors authenticate to it."""
        return self.primary.hello.endpoint, self.nonce


class PendingAnswer(NamedTuple):
    """A request about one part of the model, and the pending replies of the shards it was sent to."""

    part: Part
    question: shard.Question
    replies: dict[ShardLink, PendingReply]


class ShardParts:
    """Knows the primary and the mirrors of each part of the model, and fails over between them.

    The shard supervisor creates it, and only the event loop's thread uses it. Each part has one primary, and
    only a mirror that is up to date may take its place. The methods that wait block the event loop, and raise
    ShardLost if a part's last copy is gone.
    """

    def __init__(self, links: ShardLinks, spec: JobSpec) -> None:
        self.links = links
        self.count = links.count
        self.timings = ShardTimings()
        self.all: list[Part] = []
        """The parts by index; empty until `assign` is called."""
        self.connection_numbers = count()
        self.on_report: Callable[[int, shard.Report], None] = lambda *_: None
        self.on_moved: Callable[[Part], None] = lambda _: None
        self._spec = spec
        self._pinned: list[bytes] | None = None
        self._copied: CopiedParts | None = None
        self._means = count(1)
        self._mean = 0
        """The number of the last mean with which shards may step. Only a mirror that has it can take over."""
        links.on_report = self._on_report
        links.awaited = self._silent_last_copies

    def assign(self) -> None:
        """Make each shard the primary of its own part. Raises ShardLost if a shard is missing."""
        available = self.links.available()
        if missing := [index for index in range(self.count) if index not in available]:
            raise ShardLost(
                f"shard {missing[0]} disconnected before it received its part of the model's weights"
            )
        self.all = [Part(index, available[index]) for index in range(self.count)]
        for part in self.all:
            self._serve(part)
        self.check()

    def up_to_date(self, part: Part) -> list[ShardLink]:
        """Return the shards whose mirror of `part` has every update, and so could take over now."""
        return [
            mirror.link
            for mirror in part.mirrors
            if mirror.filled and mirror.mean >= self._mean and not mirror.link.lost
        ]

    def _silent_last_copies(self) -> list[ShardLink]:
        """Return the unresponsive shards whose parameters have no up-to-date copy on a responsive shard."""
        suspected = (part for part in self.all if self.links.is_suspected(part.primary))
        unserved = (
            part for part in suspected if not any(map(self.links.is_responsive, self.up_to_date(part)))
        )
        return [part.primary for part in unserved]

    def served_by(self, link: ShardLink) -> list[Part]:
        """Return the parts of the model for which the shard `link` is the primary."""
        return [part for part in self.all if part.primary is link]

    # ---- messages

    def send(self, index: int, message: shard.PartMessage, payload: Buffer | None = None) -> None:
        """Send a message to every shard that holds part `index` of the model: its primary and its mirrors."""
        for link in self.all[index].holders:
            self.links.send(link, shard.ForPart(index, message), payload)

    def ask(self, index: int, question: shard.Question) -> PendingAnswer:
        """Ask a part's primary without waiting. A change of roles or optimizer also goes to its mirrors."""
        part = self.all[index]
        is_change = isinstance(question, shard.ChangeRoles | shard.ChangeOptimizer)
        asked = part.holders if is_change else [part.primary]
        return PendingAnswer(part, question, {link: self.links.ask(link, index, question) for link in asked})

    def wait(self, pending: PendingAnswer) -> tuple[shard.Reply, Buffer]:
        """Block until the reply and its payload arrive. After a failover, the new primary is asked."""
        part, question, replies = pending
        while True:
            if part.primary not in replies:
                replies[part.primary] = self.links.ask(part.primary, part.index, question)
            if (result := replies[part.primary].result) is not None:
                return result
            self._poll()

    @contextmanager
    def without_failover(self) -> Iterator[None]:
        """Make waiting raise PartMoved at a failover, for work that a new primary could not continue."""
        self._pinned = [part.nonce for part in self.all]
        try:
            yield
        finally:
            self._pinned = None

    def ask_all(self, questions: Iterable[shard.Question]) -> list[shard.Reply]:
        """Ask each part one question at once, and return the replies in order."""
        pending = list(map(self.ask, range(self.count), questions))
        return [self.wait(answer)[0] for answer in pending]

    @contextmanager
    def averaging(self, terms: tuple[shard.MeanTerm, ...], mean_bytes: int) -> Iterator[None]:
        """Have the shards average `terms` during the block, and then wait until their mirrors have the mean.

        Raises PartMoved.
        """
        if not self._spec.has_mirrors:
            self.links.command(shard.Average(terms))
            yield
            return
        number = next(self._means)
        self.links.command(shard.Average(terms, number))
        self.links.flush()
        yield
        backlog = min(max(_BACKLOG_BYTES // max(mean_bytes, 1), _MIN_BACKLOG_MEANS), _MAX_BACKLOG_MEANS)

        def is_awaited(mirror: Mirror) -> bool:
            is_too_far_behind = mirror.mean < number - backlog
            could_take_over = mirror.filled and mirror.mean >= self._mean
            return is_too_far_behind or (could_take_over and mirror.mean < number)

        while any(is_awaited(mirror) for part in self.all for mirror in part.mirrors):
            with self.without_failover():
                self._poll()
        self._mean = number

    # ---- the copy for a checkpoint

    def copy_state(self, wake: Callable[[], None]) -> CopiedParts | None:
        """Make each primary copy its state for a checkpoint; None if one has no room for that.

        A shard has room for one copy, which it also needs to fill a mirror or to serve a second part. So the
        copies are released as soon as any part moves or gets a new mirror.
        """
        primaries = [part.primary for part in self.all]
        each_serves_one_part = len(set(primaries)) == len(primaries)
        is_filling = not all(mirror.filled for part in self.all for mirror in part.mirrors)
        if is_filling or not each_serves_one_part:
            return None
        self._copied = CopiedParts(self.links, primaries, wake)
        return self._copied

    def serve_copy(self) -> bool:
        """Briefly relay the writing thread's requests and replies; False if the shards hold no copy."""
        if self._copied is None:
            return False
        self.links.poll(_WRITER_POLL_MS)
        self.check()
        return True

    def release_copy(self) -> None:
        """Make the shards free any state copied for a checkpoint, cancelling a write that still needs it."""
        if self._copied is not None:
            self._copied.release()
            self._copied = None

    # ---- mirrors

    def add_mirror(self, part: Part, link: ShardLink, *, keeps_training: bool) -> None:
        """Start to fill a new mirror. Unless it `keeps_training`, `wait_for_fills` before an update."""
        self.release_copy()
        mirror = Mirror(link, self._mean, filled=False)
        part.mirrors.append(mirror)
        self._connect(part, mirror, keeps_training=keeps_training)

    def wait_for_fills(self) -> None:
        """Wait until every new mirror has received its primary's state, or has been dropped."""
        while not all(mirror.filled for part in self.all for mirror in part.mirrors):
            self._poll()

    def drop(self, part: Part, mirror: Mirror) -> None:
        """Remove a mirror, and tell its shard to free the copy, at the latest when it recovers."""
        part.mirrors.remove(mirror)
        self.links.send(mirror.link, shard.ForPart(part.index, shard.Drop()))
        if mirror.connection is not None:
            self.links.command(shard.Disconnect(mirror.connection), urgent=False)

    def hand_over(self, part: Part, link: ShardLink, *, keeps_copy: bool) -> None:
        """Make the up-to-date mirror `link` the primary. Call `check` next, which waits until it serves."""
        self.release_copy()
        old = part.primary
        current = self.up_to_date(part)
        for served in (*self.served_by(old), *self.served_by(link)):
            self.timings.forget(served.index)
        for mirror in [mirror for mirror in part.mirrors if mirror.link not in current]:
            self.drop(part, mirror)
        kept = [holder for holder in current if holder is not link]
        if keeps_copy:
            kept.append(old)
        part.primary = link
        part.mirrors = [Mirror(holder, self._mean, filled=True) for holder in kept]
        if not keeps_copy:
            self.links.send(old, shard.ForPart(part.index, shard.Drop()))
        self._serve(part)

    def check(self) -> None:
        """Fail over from failed shards, and wait until each new primary has answered."""
        while True:
            self.links.check()
            if self._copied is not None:
                self._copied.exchange()
            for part in self.all:
                self._check_primary(part)
                self._check_mirrors(part)
                if part.starting is not None and part.starting.result is not None:
                    part.starting = None
                    self.on_moved(part)
                    for mirror in part.mirrors:
                        self._connect(part, mirror)
            if not any(part.starting for part in self.all):
                return
            self.links.poll()

    def _poll(self) -> None:
        self.links.poll()
        self.check()
        if self._pinned is not None and self._pinned != [part.nonce for part in self.all]:
            raise PartMoved

    def _serve(self, part: Part) -> None:
        part.nonce = secrets.token_bytes(32)
        part.primary.used = True
        self.links.send(part.primary, shard.ForPart(part.index, shard.Serve(part.nonce)))
        part.starting = self.links.ask(part.primary, part.index, shard.Ping())

    def _connect(self, part: Part, mirror: Mirror, *, keeps_training: bool = False) -> None:
        number = next(self.connection_numbers)
        mirror.connection = number
        replicate = shard.Replicate(number, not mirror.filled, keeps_training)
        self.links.send(part.primary, shard.ForPart(part.index, replicate))
        self.links.send(
            mirror.link, shard.ForPart(part.index, shard.Follow(number, *part.address, self._mean))
        )

    def _check_primary(self, part: Part) -> None:
        """Replace a lost primary. A silent one may be the last copy, so it needs a mirror that answers."""
        old = part.primary
        links = self.links
        if not links.is_suspected(old):
            return
        usable = (link for link in self.up_to_date(part) if old.lost or links.is_responsive(link))
        if (new := next(usable, None)) is not None:
            why = old.lost or f"it sent no message for {old.silent_seconds:.1f} s"
            _log.warning("%s takes over part %d from %s, because %s", new.name, part.index, old.name, why)
            self.hand_over(part, new, keeps_copy=False)
        elif old.lost:
            raise ShardLost(f"{old.name} is lost because {old.lost}")

    def _check_mirrors(self, part: Part) -> None:
        for mirror in list(part.mirrors):
            link = mirror.link
            if mirror.failure is not None and mirror.failure[1].result is not None:
                why = mirror.failure[0]
                link.retry_at = time.monotonic() + self._spec.aggregation.wire.timeout_seconds
                if not self._spec.has_mirrors:  # training would wait for every further try
                    self.links.dismiss(link, Leave("fenced", why))
            elif link.lost or (self.links.is_suspected(link) and self.links.is_responsive(part.primary)):
                why = link.lost or "it does not answer"
            else:
                continue
            _log.warning("the copy of part %d on %s is dropped: %s", part.index, link.name, printable(why))
            self.drop(part, mirror)

    def _on_report(self, link: ShardLink, report: shard.Report | shard.MirrorReport) -> None:
        if isinstance(report, shard.Report) and link.used:
            self.timings.traffic(link.hello.index, report.received_bytes, report.sent_bytes)
        if not isinstance(report.part, int) or report.part >= len(self.all):
            return
        part = self.all[report.part]
        if isinstance(report, shard.Report):
            if link is part.primary and part.starting is None:
                self.on_report(part.index, report)
        elif mirror := next((copy for copy in part.mirrors if copy.connection == report.connection), None):
            if report.error:
                mirror.failure = report.error, self.links.ask(part.primary, part.index, shard.Ping())
            else:
                mirror.mean = report.mean
                mirror.filled = True
                link.used = True
