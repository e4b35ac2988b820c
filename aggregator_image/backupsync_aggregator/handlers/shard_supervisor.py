"""Watches a job's shards: whether training can start, must be handed over, or has lost one of them."""

import time
from collections.abc import Callable
from typing import Final

from backupsync import reasons
from backupsync.protocol.control_api import SHARD_LOST, PartStatus, ShardStatus
from backupsync.protocol.status_fields import ShardMetrics, values_of
from backupsync.protocol.wire.messages import Leave
from backupsync.protocol.wire.partition import Partition
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.grace_period import SHARD_MOVE_SHARE
from backupsync_aggregator.network.shard_links import ShardLink, ShardLinks
from backupsync_aggregator.store.shard_parts import Part, ShardParts
from backupsync_aggregator.store.shard_placement import ShardPlacement

_PLACEMENT_SECONDS: Final = 0.1


class ShardSupervisor:
    """Watches a job's shards for the event loop, and reports their status."""

    def __init__(self, links: ShardLinks, spec: JobSpec) -> None:
        self.links = links
        self.parts = ShardParts(links, spec)
        self.placement = ShardPlacement(self.parts, spec)
        self.timings = self.parts.timings
        self._fails_over = spec.has_mirrors
        self._placed_at = 0.0
        self.when_connected: Callable[[], None] | None = None
        """Called once, when a shard of every index has connected."""
        self.partition: Callable[[], Partition | None] = lambda: None
        self.lost_shard = ""
        """Which shard was lost with its part and why, so that this aggregator cannot continue; or ""."""
        self.grace_seconds = spec.run_policy.suspend_grace_seconds

    @property
    def _move_seconds(self) -> float:
        return self.grace_seconds * SHARD_MOVE_SHARE

    @property
    def missing(self) -> list[int]:
        """The indexes of the shards that have yet to connect before training can start."""
        return [] if self.parts.all else sorted(range(self.links.count) - self.links.available().keys())

    @property
    def must_hand_over(self) -> bool:
        """Whether a terminating shard has found no successor in time, so a new aggregator must resume."""
        deadline = time.monotonic() - self._move_seconds
        leaving = (part.primary.leaving_since for part in self.parts.all)
        return any(since is not None and since < deadline for since in leaving)

    @property
    def may_soon_fail_over(self) -> bool:
        """Whether a primary shard has missed one heartbeat, so that one more would cause a failover."""
        links = self.links
        primaries = (part.primary for part in self.parts.all if self._fails_over)
        return any(not (links.is_responsive(link) or links.is_suspected(link)) for link in primaries)

    def prepare_to_stop(self) -> None:
        """Shorten the wait for silent shards, so that a loss is reported within the grace period."""
        self.links.shorten_wait(self._move_seconds)

    def poll(self, *, ended: bool) -> None:
        """Handle the shards' messages, and fail over unless the job has `ended`. Raises ShardLost."""
        self.links.receive()
        if ended:
            return
        self.parts.check()
        if self.partition() is not None and time.monotonic() - self._placed_at >= _PLACEMENT_SECONDS:
            self._placed_at = time.monotonic()
            self.placement.during_iteration()
        if self.when_connected is not None and not self.missing:
            start = self.when_connected
            self.when_connected = None
            start()

    def release_terminating(self, leave: Leave) -> None:
        """Send `leave` to the shards that got SIGTERM, now that the job has ended."""
        # After a success, workers may still have to fetch the final parameters.
        deadline = time.monotonic() - (self._move_seconds if leave.why == "succeeded" else 0.0)
        for link in self.links.connected:
            if link.leaving_since is not None and link.leaving_since <= deadline:
                self.links.dismiss(link, leave)

    def obstacle(self) -> tuple[reasons.Reason, str] | None:
        """Return the status reason and message if a lost or missing shard prevents training; else None."""
        if self.lost_shard:
            return SHARD_LOST, self.lost_shard
        if missing := self.missing:
            connected = f"{self.links.count - len(missing)} of {self.links.count} shards"
            return reasons.WAITING_FOR_SHARDS, f"{connected} have connected to the aggregator"
        return None

    def statuses(self) -> tuple[ShardStatus, ...]:
        """Return the status of each shard that holds state, waits for it, or has lost it."""
        parts = self.parts
        links = self.links
        holders = {link for part in parts.all for link in (part.primary, *parts.up_to_date(part))}
        # The backend removes the older replica as soon as its successor is live.
        oldest = {link.hello.index: link for link in sorted(holders, key=lambda link: -link.hello.attempt)}
        lost = (link for link in links.lost.values() if link.used)
        statuses = (
            self._status_of(link, live=oldest.get(link.hello.index) is link)
            for link in {*holders, *links.connected, *lost}
        )
        return tuple(sorted(statuses, key=lambda status: (status.index, status.attempt, status.state)))

    def part_statuses(self) -> tuple[PartStatus, ...]:
        """Return each part's primary and mirror; none without failover, or until the shards are filled."""
        filled = self._fails_over and self.partition() is not None
        return tuple(map(self._status_of_part, self.parts.all)) if filled else ()

    def _status_of_part(self, part: Part) -> PartStatus:
        primary = part.primary.hello
        mirrors = [link.hello for link in self.parts.up_to_date(part)]
        return PartStatus(
            index=part.index,
            primary=primary.index,
            mirror=mirrors[0].index if mirrors else None,
            same_node=bool(mirrors and primary.node)
            and all(mirror.node == primary.node for mirror in mirrors),
        )

    def _status_of(self, link: ShardLink, *, live: bool) -> ShardStatus:
        index = link.hello.index
        attempt = link.hello.attempt
        partition = self.partition()
        if link.lost and (self.lost_shard or not live):
            return ShardStatus(index=index, attempt=attempt, state="Lost", detail=link.lost)
        if not (live or link.slow):
            return ShardStatus(index=index, attempt=attempt, state="Waiting")
        size = 0
        if partition is not None:
            size = partition.section_bytes(index, "moving") + partition.section_bytes(index, "frozen")
        metrics = self.timings.metrics_of(index, size)
        # A shard that serves two parts is expected to be behind.
        slow = self.placement.is_proven_slow(link) or (
            metrics.slow and self.parts.served_by(link) == [self.parts.all[index]]
        )
        measured = values_of(ShardMetrics, metrics)
        measured["slow"] = slow
        return ShardStatus(
            **measured,
            attempt=attempt,
            state="Live" if link.leaving_since is None else "Leaving",
        )
