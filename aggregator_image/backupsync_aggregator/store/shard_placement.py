"""Decides which shards should hold each part, and moves the parts there while the job trains.

A part belongs on the newest replica of its own shard. It leaves a shard that is terminating, replaced or
slow, and returns once a lost shard has a successor.
"""

import logging
import time
from collections import Counter
from collections.abc import Container
from typing import Final, NamedTuple

from backupsync.analysis.mirrors import choose_mirrors
from backupsync.protocol.wire.messages import Leave
from backupsync.spec import JobSpec
from backupsync_aggregator.network.shard_links import ShardLink
from backupsync_aggregator.store.shard_parts import Mirror, Part, ShardParts

_MIN_GAIN: Final = 0.1
"""A slow shard's move is undone unless it saves this share, as another shard then serves two parts."""
_RETRY_SECONDS: Final = 600.0
_RETRY_WINDOWS: Final = 100
"""After both, a slow shard gets its part back. It may have recovered, which shows only while it serves."""

_log = logging.getLogger(__name__)


class _SlowShard(NamedTuple):
    """A shard whose part was moved away for being slow, and how long an iteration took before."""

    link: ShardLink
    since: float
    window: int
    iteration_seconds: float


class ShardPlacement:
    """Decides which shards serve and mirror each part, and moves the parts there. Raises ShardLost."""

    def __init__(self, parts: ShardParts, spec: JobSpec) -> None:
        self.parts = parts
        self._spec = spec
        self._nodes = [""] * parts.count
        """The node on which each shard was last seen, by index; "" if unknown."""
        self._slow: _SlowShard | None = None

    def is_proven_slow(self, link: ShardLink) -> bool:
        """Whether iterations have become faster since this shard's part of the model was moved off it."""
        return link.slow and self._slow is not None and self.parts.timings.windows > self._slow.window

    def most_mirrors(self) -> int:
        """Return the most mirrors that one shard is meant to keep; 0 while a shard is missing."""
        available = self.parts.links.available()
        if not self._spec.has_mirrors or len(available) < self.parts.count:
            return 0
        nodes = tuple(available[index].hello.node or "" for index in range(self.parts.count))
        return max(Counter(choose_mirrors(nodes)).values())

    def fill_mirrors(self) -> None:
        """Copy each shard's part of the model to its mirror shard before training starts, and wait."""
        if self._spec.has_mirrors:
            self._add_copies(keeps_training=False)

    def after_update(self) -> None:
        """Add missing mirrors and move parts. Call this right after an update, when no gradient is sent."""
        self.parts.timings.iteration_ended(time.monotonic())
        if self._spec.has_mirrors:
            self._check_slow()
        # Without mirrors, a shard has no memory for a snapshot of its state.
        self._add_copies(keeps_training=self._spec.has_mirrors)
        self._move(only_urgent=False)

    def during_iteration(self) -> None:
        """Add missing mirrors, and move parts off terminating shards, even within an iteration."""
        if self._spec.has_mirrors:
            self._add_copies(keeps_training=True)
            self._move(only_urgent=True)

    def _wanted(self) -> list[list[ShardLink]]:
        """Return for each part the available shards that should hold it, its primary first."""
        available = self.parts.links.available()
        for index, link in available.items():
            self._nodes[index] = link.hello.node or ""
        wanted = []
        for index, mirror in enumerate(choose_mirrors(tuple(self._nodes))):
            indexes = (index, mirror) if self._spec.has_mirrors else (index,)
            links = [available[at] for at in indexes if at in available]
            wanted.append(sorted(links, key=lambda link: link.slow))
        return wanted

    def _add_copies(self, *, keeps_training: bool) -> None:
        for part, wanted in zip(self.parts.all, self._wanted(), strict=True):
            for link in wanted:
                due = link not in part.holders and link.retry_at <= time.monotonic()
                if due and not (keeps_training and self._is_filling_mirror(part.primary)):
                    self.parts.add_mirror(part, link, keeps_training=keeps_training)
        if not keeps_training:
            self.parts.wait_for_fills()

    def _is_filling_mirror(self, link: ShardLink) -> bool:
        """Whether a shard is filling a mirror. It fills one at a time, as each needs a copy of its state."""
        return any(not mirror.filled for part in self.parts.served_by(link) for mirror in part.mirrors)

    def _move(self, *, only_urgent: bool) -> None:
        parts = self.parts
        for part, wanted in zip(parts.all, self._wanted(), strict=True):
            old = part.primary
            new = self._best_primary(part, wanted)
            if new is not old and (old.leaving_since is not None or not only_urgent):
                _log.info("%s has taken over part %d from %s", new.name, part.index, old.name)
                parts.hand_over(part, new, keeps_copy=True)
        parts.check()
        surplus = self._surplus_mirrors()
        # This comes first, because a terminating shard exits as soon as it holds nothing. Its exit code would
        # then not tell the operator that a replacement has taken over.
        self._dismiss_replaced(surplus)
        for mirror, part in surplus.items():
            parts.drop(part, mirror)

    def _surplus_mirrors(self) -> dict[Mirror, Part]:
        """Return the standby copies (mirrors) that are no longer needed, each with its part of the model."""
        copies = 2 if self._spec.has_mirrors else 1
        surplus = {}
        for part, wanted in zip(self.parts.all, self._wanted(), strict=True):
            current = [part.primary, *self.parts.up_to_date(part)]
            complete = sum(link in wanted for link in current) == copies
            for mirror in part.mirrors:
                if copies == 1 or (mirror.link not in wanted and (complete or mirror.link not in current)):
                    surplus[mirror] = part
        return surplus

    def _best_primary(self, part: Part, wanted: list[ShardLink]) -> ShardLink:
        old = part.primary
        must_leave = old.slow or old.leaving_since is not None
        current = [old, *self.parts.up_to_date(part)]
        candidates = wanted if must_leave else wanted[:1]
        return next((link for link in candidates if link in current), old)

    def _dismiss_replaced(self, surplus: Container[Mirror]) -> None:
        """Tell each shard to exit whose replacement has taken over, and that holds only `surplus` copies."""
        links = self.parts.links
        holders = {part.primary for part in self.parts.all}
        for part in self.parts.all:
            holders.update(mirror.link for mirror in part.mirrors if mirror not in surplus)
        for link in links.connected:
            if link not in holders and any(
                holder.used
                and holder.hello.index == link.hello.index
                and holder.hello.attempt > link.hello.attempt
                for holder in holders
            ):
                detail = "a replacement has taken over this shard's weights and optimizer state"
                links.dismiss(link, Leave("fenced", detail))

    def _check_slow(self) -> None:
        """Mark the shard that delays iterations most as slow, or remove the mark if the move is no gain."""
        timings = self.parts.timings
        now = time.monotonic()
        slow = self._slow
        if slow is None:
            primaries = [part.primary for part in self.parts.all]
            index = timings.furthest_behind()
            each_serves_one_part = len(set(primaries)) == len(primaries)
            if index is not None and each_serves_one_part:
                primaries[index].slow = True
                self._slow = _SlowShard(primaries[index], now, timings.windows, timings.iteration_seconds)
        elif slow.link.lost or (
            now - slow.since > _RETRY_SECONDS and timings.windows - slow.window > _RETRY_WINDOWS
        ):
            slow.link.slow = False
            self._slow = None
        elif timings.windows == slow.window + 1:
            slow.link.slow = timings.iteration_seconds < (1 - _MIN_GAIN) * slow.iteration_seconds
