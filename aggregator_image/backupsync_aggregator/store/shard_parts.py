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

from backupsync.runtime.logs import printable
from backupsync.spec import JobSpec
from backupsync.wire import shard_messages as shard
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import Leave
from backupsync_aggregator.network.shard_links import PendingReply, ShardLink, ShardLinks, ShardLost
from backupsync_aggregator.telemetry.shard_timing import ShardTimings

_BACKLOG_BYTES: Final = 256 * 1024 * 1024
_MIN_BACKLOG_MEANS: Final = 4
_MAX_BACKLOG_MEANS: Final = 1000
"""Limits of the means that may queue for a mirror that is being filled. Beyond them, training waits."""

_log = logging.getLogger(__name__)


class PartMoved(Exception):  # noqa: N818 -- what happened
    """A part's primary has changed, and its unfinished work is lost."""


@dataclass(eq=False, slots=True)
class Mirror:
    """A copy of a part that follows the primary."""

    link: ShardLink
    mean: int
    """The number of the newest mean that it has, or that the state which it is receiving includes."""
    filled: bool
    connection: int | None = None
    failure: tuple[str, PendingReply] | None = None
    """Its error, and a ping to the primary. If that has died, this copy is the last one."""


@dataclass(eq=False, slots=True)
class Part:
    """The copies of one part."""

    index: int
    primary: ShardLink
    nonce: bytes = b""
    mirrors: list[Mirror] = field(default_factory=list)
    starting: PendingReply | None = None
    """A ping to a new primary, to which nobody can attach until it has answered."""

    @property
    def holders(self) -> list[ShardLink]:
        """The shards that have or are receiving a copy."""
        return [self.primary, *(mirror.link for mirror in self.mirrors)]

    @property
    def address(self) -> tuple[str, bytes]:
        """The primary's endpoint and nonce."""
        return self.primary.hello.endpoint, self.nonce


class PendingAnswer(NamedTuple):
    """A question about a part, and the replies of the shards that were asked."""

    part: Part
    question: shard.Question
    replies: dict[ShardLink, PendingReply]


class ShardParts:
    """The parts of a job's model. Every method that waits raises ShardLost if a last copy is gone."""

    def __init__(self, links: ShardLinks, spec: JobSpec) -> None:
        self.links = links
        self.count = links.count
        self.timings = ShardTimings()
        self.all: list[Part] = []
        """Empty until `assign`."""
        self.connection_numbers = count()
        self.on_report: Callable[[int, shard.Report], None] = lambda *_: None
        self.on_moved: Callable[[Part], None] = lambda _: None
        self.refill: Callable[[int], None] | None = None
        """With a chief, sends a part's parameters to its new primary."""
        self._spec = spec
        self._pinned: list[bytes] | None = None
        self._means = count(1)
        self._mean = 0
        """The number of the last mean that the shards may step with. Only a mirror with it can take over."""
        links.on_report = self._on_report
        links.awaited = self._silent_last_copies

    def assign(self) -> None:
        """Give each shard its own, empty part."""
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
        """Return the mirrors that could take over now."""
        return [
            mirror.link
            for mirror in part.mirrors
            if mirror.filled and mirror.mean >= self._mean and not mirror.link.lost
        ]

    def _silent_last_copies(self) -> list[ShardLink]:
        """Return the suspected primaries that no mirror can replace now. A chief has a copy of all parts."""
        if self._spec.has_chief:
            return []
        suspected = (part for part in self.all if self.links.is_suspected(part.primary))
        unserved = (
            part for part in suspected if not any(map(self.links.is_responsive, self.up_to_date(part)))
        )
        return [part.primary for part in unserved]

    def served_by(self, link: ShardLink) -> list[Part]:
        """Return the parts whose primary a shard is."""
        return [part for part in self.all if part.primary is link]

    def least_loaded(self) -> ShardLink | None:
        """Return the responsive shard that can best serve one more part."""
        usable = filter(self.links.is_responsive, self.links.available().values())
        return min(usable, key=lambda link: (link.slow, len(self.served_by(link))), default=None)

    # ---- messages

    def send(self, index: int, message: shard.PartMessage, payload: Buffer | None = None) -> None:
        """Send a message to every copy of a part."""
        for link in self.all[index].holders:
            self.links.send(link, shard.ForPart(index, message), payload)

    def ask(self, index: int, question: shard.Question) -> PendingAnswer:
        """Ask a part's primary, and also its mirrors if the question changes the state."""
        part = self.all[index]
        asked = part.holders if isinstance(question, shard.ChangeRoles) else [part.primary]
        return PendingAnswer(part, question, {link: self.links.ask(link, index, question) for link in asked})

    def wait(self, pending: PendingAnswer) -> tuple[shard.Reply, Buffer]:
        """Return a reply and its payload. After a failover, the new primary is asked."""
        part, question, replies = pending
        while True:
            if part.primary not in replies:
                replies[part.primary] = self.links.ask(part.primary, part.index, question)
            if (result := replies[part.primary].result) is not None:
                return result
            self._poll()

    @contextmanager
    def without_failover(self) -> Iterator[None]:
        """Make waits raise PartMoved after a failover, for work that a new primary cannot continue."""
        self._pinned = [part.nonce for part in self.all]
        try:
            yield
        finally:
            self._pinned = None

    def ask_all(self, questions: Iterable[shard.Question]) -> list[shard.Reply]:
        """Ask each part its question at the same time, and wait for the replies."""
        pending = list(map(self.ask, range(self.count), questions))
        return [self.wait(answer)[0] for answer in pending]

    def average(self, terms: tuple[shard.MeanTerm, ...], mean_bytes: int) -> None:
        """Set each part's mean, and wait until every copy that could take over has it. Raises PartMoved."""
        if not self._spec.has_mirrors:
            self.links.command(shard.Average(terms))
            return
        number = next(self._means)
        self.links.command(shard.Average(terms, number))
        self.links.flush()
        backlog = min(max(_BACKLOG_BYTES // max(mean_bytes, 1), _MIN_BACKLOG_MEANS), _MAX_BACKLOG_MEANS)

        def is_awaited(mirror: Mirror) -> bool:
            is_too_far_behind = mirror.mean < number - backlog
            could_take_over = mirror.filled and mirror.mean >= self._mean
            return is_too_far_behind or (could_take_over and mirror.mean < number)

        while any(is_awaited(mirror) for part in self.all for mirror in part.mirrors):
            with self.without_failover():
                self._poll()
        self._mean = number

    # ---- copies

    def add_mirror(self, part: Part, link: ShardLink, *, keeps_training: bool) -> None:
        """Begin to fill a new copy. Unless the job `keeps_training`, call `wait_for_fills`."""
        mirror = Mirror(link, self._mean, filled=False)
        part.mirrors.append(mirror)
        self._connect(part, mirror, keeps_training=keeps_training)

    def wait_for_fills(self) -> None:
        """Wait until every new copy is filled or has failed."""
        while not all(mirror.filled for part in self.all for mirror in part.mirrors):
            self._poll()

    def drop(self, part: Part, mirror: Mirror) -> None:
        """Give up a mirror. A shard that was only suspected frees the copy when it continues."""
        part.mirrors.remove(mirror)
        self.links.send(mirror.link, shard.ForPart(part.index, shard.Drop()))
        if mirror.connection is not None:
            self.links.command(shard.Disconnect(mirror.connection), urgent=False)

    def hand_over(self, part: Part, link: ShardLink, *, keeps_copy: bool) -> None:
        """Make `link` the primary: an up-to-date mirror, or with a chief any shard. Call `check` next."""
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
        if self.refill is not None:
            self.refill(part.index)

    def check(self) -> None:
        """Replace the shards that have failed, and wait until every part is served."""
        while True:
            self.links.check()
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
        """Fail over on suspicion, but only to a shard that answers: a last copy is kept until it is lost."""
        old = part.primary
        links = self.links
        if not links.is_suspected(old):
            return
        candidates = self.up_to_date(part) if self.refill is None else [self.least_loaded(), *links.connected]
        usable = (link for link in candidates if link is not None and (old.lost or links.is_responsive(link)))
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
