"""The registry of the workers' connections."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import zmq

from backupsync.spec import WireSpec
from backupsync.wire.messages import SHARES, Hello, ParameterOrder, Ready
from backupsync.wire.schema import Schema
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.network.connection_limits import DISMISSED_LIMIT
from backupsync_aggregator.round.events import MemberId, MemberJoined, MemberReady


class Lease(NamedTuple):
    """Parameters that a worker on this host reads directly from shared memory."""

    memory: SharedMemory
    data: memoryview
    """The memory is not overwritten while this view is referenced."""


@dataclass(eq=False, slots=True)
class Peer:
    """The state of one connection."""

    route: bytes
    hello: Hello
    seen: float
    """Time of its last message, by the job's clock."""
    progress: int = -1
    """The progress counter in its last heartbeat."""
    progressed_at: float = field(init=False)
    """When its training thread last made progress."""
    schema: Schema | None = None
    """Its model's schema, kept until it has been compared with the job's."""
    in_round: bool = False
    """Whether the round has been notified that it joined."""
    lost: bool = False
    """Set when a message could not be delivered; nothing more is sent."""
    frozen_sent: bool = False
    own_frozen: bytes | None = None
    """SHA-256 of the frozen section that the worker already has."""
    version: int | None = None
    """Iteration of the quantized parameters that it was last sent."""
    order: ParameterOrder | None = None
    """The order in which the worker wants its parameters, if it computes while they arrive."""
    memory: SharedMemory | None = None
    """Shared memory for its gradients; None if it must send them."""
    maps: bool = False
    """Whether it can map the aggregator's memory, so that parameters need not be sent."""
    may_read_model: bool = True
    """Whether its program may still read the model after a COMMIT."""
    leases: list[Lease] = field(default_factory=list)
    """The latest shared version of the parameters, and the previous one until the worker has switched."""
    layout: bytes = field(init=False)
    """Hash of the schema that it currently uses."""
    device: str = ""
    """The devices that hold its model; empty for an older worker."""
    phase: str = "starting"
    ready: Ready | None = field(default=None)
    """A READY that arrived before the job had parameters."""
    held: list[Sequence[zmq.Frame]] = field(default_factory=list)
    """A COMMIT that waits for the shards to report its gradient, and the messages after it."""

    def __post_init__(self) -> None:
        self.progressed_at = self.seen
        self.layout = self.hello.schema_hash

    def answered(self, *, returns: bool) -> None:
        """Release all leases but the latest; with `returns`, release that one too."""
        if returns:
            self.leases.clear()
        else:
            del self.leases[:-1]

    def joined(self, *, lost_shard: bool = False) -> MemberJoined:
        """Return the event with which it joins the round."""
        return MemberJoined(self.member, self.hello.start, lost_shard, self.hello.protocol >= SHARES)

    def became_ready(self, ready: Ready) -> MemberReady:
        """Return the event for its READY."""
        return MemberReady(
            self.member,
            ready.holds,
            ready.batches_per_epoch,
            ready.dataset_length,
            reads_own_shard=ready.own_shard is True,
            mobility=ready.mobility or None,
        )

    def beat(self, progress: int) -> None:
        """Record a heartbeat, which any thread of the worker may send."""
        if progress != self.progress:
            self.progress = progress
            self.progressed_at = self.seen

    @property
    def member(self) -> MemberId:
        """Its (rank, attempt); only a claim until the peer is admitted."""
        return MemberId(self.hello.rank, self.hello.attempt)

    @property
    def name(self) -> str:
        """Its name in logs and messages."""
        return f"rank {self.hello.rank} attempt {self.hello.attempt}"


class Peers:
    """The admitted workers, by routing id and by (rank, attempt)."""

    def __init__(self) -> None:
        self._routes: dict[bytes, Peer] = {}
        self._members: dict[MemberId, Peer] = {}
        self._starts: dict[MemberId, int] = {}
        self._devices: dict[MemberId, str] = {}
        self._former: dict[bytes, MemberId] = {}
        """The latest connections that were lost or dismissed: their last messages may still be unread."""
        self._dismissed: set[bytes] = set()

    def reopen(self, route: bytes) -> None:
        """Treat a lost or dismissed connection as new, because it has begun another handshake."""
        self._former.pop(route, None)
        self._dismissed.discard(route)

    def admit(self, peer: Peer) -> None:
        """Make the peer the current connection of its (rank, attempt)."""
        self._routes[peer.route] = peer
        self._members[peer.member] = peer
        self._starts[peer.member] = max(peer.hello.start, self._starts.get(peer.member, 0))
        self._devices[peer.member] = peer.device

    def forget(self, peer: Peer) -> bool:
        """Remove a worker's connection; return False if it had already been replaced."""
        self._routes.pop(peer.route, None)
        self._former[peer.route] = peer.member
        while len(self._former) > DISMISSED_LIMIT:
            oldest = next(iter(self._former))
            del self._former[oldest]
            self._dismissed.discard(oldest)
        for lease in peer.leases:  # its process may still be reading, so this memory is never reused
            lease.memory.given_up = True
        if self._members.get(peer.member) is not peer:
            return False
        del self._members[peer.member]
        return True

    def dismiss(self, peer: Peer) -> None:
        """Remove a dismissed worker's connection; its remaining messages get no reply."""
        self.forget(peer)
        self._dismissed.add(peer.route)

    def was_dismissed(self, route: bytes) -> bool:
        """Whether the connection belonged to a dismissed worker."""
        return route in self._dismissed

    def former_member(self, route: bytes) -> MemberId | None:
        """Return the worker behind a connection that was lost or dismissed."""
        return self._former.get(route)

    def by_route(self, route: bytes) -> Peer | None:
        """Return the admitted peer with this routing id."""
        return self._routes.get(route)

    def of(self, member: MemberId) -> Peer | None:
        """Return a worker's current connection."""
        return self._members.get(member)

    def device_of(self, member: MemberId) -> str:
        """Return the device that a worker has named, even if it has left since."""
        return self._devices.get(member, "")

    def highest_start(self, member: MemberId) -> int:
        """Return the highest start count that this worker has joined with, or -1."""
        return self._starts.get(member, -1)

    def keep_starts(self, members: frozenset[MemberId]) -> None:
        """Drop the start counts of workers that are no longer desired, and the devices of replaced ones."""
        self._starts = {member: start for member, start in self._starts.items() if member in members}
        ranks = {member.rank for member in members}
        self._devices = {
            member: device
            for member, device in self._devices.items()
            if member in members or member.rank not in ranks
        }

    def unresponsive(self, now: float, wire: WireSpec) -> Iterator[tuple[Peer, str]]:
        """Yield each silent or hanging worker with the reason."""
        for peer in list(self._members.values()):
            if now - peer.seen > wire.timeout_seconds:
                yield peer, f"it sent no message for {wire.timeout_seconds:g} s"
            elif now - peer.progressed_at > wire.stall_seconds:
                yield (
                    peer,
                    (
                        f"it hangs in its {peer.phase} phase and has made no progress for "
                        f"{wire.stall_seconds:g} s"
                    ),
                )

    def __iter__(self) -> Iterator[Peer]:
        return iter(list(self._members.values()))

    def __len__(self) -> int:
        return len(self._members)
