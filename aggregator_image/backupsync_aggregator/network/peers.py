"""The registry of the workers' connections."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import zmq

from backupsync.protocol.wire.messages import Hello, ParameterOrder, Ready
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.spec import WireSpec
from backupsync_aggregator.network.connection_limits import DISMISSED_LIMIT
from backupsync_aggregator.round.events import MemberId, MemberJoined, MemberReady


class Lease(NamedTuple):
    """A version of the parameters in shared memory, kept unchanged while a worker on this host reads it."""

    memory: SharedMemory
    data: memoryview
    """The aggregator does not overwrite these bytes while this view is referenced."""


@dataclass(eq=False, slots=True)
class Peer:
    """What the aggregator knows about one worker's connection, such as which parameters it has sent there."""

    route: bytes
    hello: Hello
    seen: float
    """The time of the worker's last message, in seconds on the aggregator's clock."""
    progress: int = -1
    """The counter in the last heartbeat, which shows whether the training thread advances."""
    progressed_at: float = field(init=False)
    """When the worker's training thread last made progress, in seconds on the aggregator's clock."""
    schema: Schema | None = None
    """The worker's schema, until it has been compared with the job's."""
    has_program: bool = False
    """Whether the worker is known to have started with the job's version of the program."""
    in_round: bool = False
    """Whether the round has been told that this worker has joined."""
    lost: bool = False
    """Whether the connection was given up, as after a failed send. Nothing more is sent to it."""
    frozen_sent: bool = False
    own_frozen: bytes | None = None
    """The SHA-256 of the frozen parameters that the worker already has, which need not be sent."""
    version: int | None = None
    """The iteration of the compressed parameters last sent, from which deltas start; None if none."""
    order: ParameterOrder | None = None
    """The order in which the worker needs the parameters, if its forward pass overlaps their arrival."""
    memory: SharedMemory | None = None
    """Where a worker on this host writes its gradients; None if it sends them over the socket."""
    maps: bool = False
    """Whether the worker can map the aggregator's memory, so that parameters need not be sent."""
    may_read_model: bool = True
    """Whether the program may read its model after a gradient, and so gets the final parameters."""
    leases: list[Lease] = field(default_factory=list)
    """What the worker may be reading: the latest version, and the previous until it has switched."""
    layout: bytes = field(init=False)
    """The hash of the worker's current schema."""
    added_buffers: dict[str, bytearray] = field(default_factory=dict)
    """The initial values of the buffers that the worker is about to add to the schema, by name."""
    device: str = ""
    """The devices that hold the worker's model, for the status."""
    phase: str = "starting"
    ready: Ready | None = field(default=None)
    """A READY that arrived before the job had parameters, and is handled once it has them."""
    held: list[Sequence[zmq.Frame]] = field(default_factory=list)
    """A COMMIT whose gradient the shards have not yet received in full, and all that followed it."""

    def __post_init__(self) -> None:
        self.progressed_at = self.seen
        self.layout = self.hello.schema_hash

    def answered(self, *, returns: bool) -> None:
        """Release the older leases after a step, and the latest too if the worker `returns` it."""
        if returns:
            self.leases.clear()
        else:
            del self.leases[:-1]

    def joined(self, *, lost_shard: bool = False) -> MemberJoined:
        """Return the event that tells the round that this worker has joined."""
        return MemberJoined(self.member, self.hello.start, lost_shard)

    def became_ready(self, ready: Ready) -> MemberReady:
        """Return the event that tells the training state machine that this worker wants a mini-batch."""
        return MemberReady(
            self.member,
            ready.holds,
            ready.batches_per_epoch,
            ready.dataset_length,
            mobility=ready.mobility or None,
            stream_changed=ready.stream_changed,
        )

    def beat(self, progress: int) -> None:
        """Record a heartbeat; it counts as training progress only if its `progress` counter has changed."""
        if progress != self.progress:
            self.progress = progress
            self.progressed_at = self.seen

    @property
    def member(self) -> MemberId:
        """The identity that the worker claimed in its HELLO; unverified until it is admitted."""
        return MemberId(self.hello.rank, self.hello.attempt)

    @property
    def name(self) -> str:
        """The worker's name in logs and messages."""
        return f"rank {self.hello.rank} attempt {self.hello.attempt}"


class Peers:
    """The connections of the admitted workers, by ZeroMQ routing id and by the worker's identity."""

    def __init__(self) -> None:
        self._routes: dict[bytes, Peer] = {}
        self._members: dict[MemberId, Peer] = {}
        self._starts: dict[MemberId, int] = {}
        self._devices: dict[MemberId, str] = {}
        self._former: dict[bytes, MemberId] = {}
        """The worker of each recently lost or dismissed route, whose last messages may still be unread."""
        self._dismissed: set[bytes] = set()

    def reopen(self, route: bytes) -> None:
        """Treat the connection `route` as new, as it has begun another handshake."""
        self._former.pop(route, None)
        self._dismissed.discard(route)

    def admit(self, peer: Peer) -> None:
        """Register `peer` as the current connection of its worker, whose handshake has been accepted."""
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
        """Remove the connection of a worker that was told to leave; its remaining messages get no reply."""
        self.forget(peer)
        self._dismissed.add(peer.route)

    def was_dismissed(self, route: bytes) -> bool:
        """Whether the connection with this ZeroMQ routing id belonged to a worker that was told to leave."""
        return route in self._dismissed

    def former_member(self, route: bytes) -> MemberId | None:
        """Return the worker whose recently removed connection had this ZeroMQ routing id; None if unknown."""
        return self._former.get(route)

    def by_route(self, route: bytes) -> Peer | None:
        """Return the admitted worker connection with this ZeroMQ routing id, or None."""
        return self._routes.get(route)

    def of(self, member: MemberId) -> Peer | None:
        """Return a worker's current connection, or None if it has none."""
        return self._members.get(member)

    def device_of(self, member: MemberId) -> str:
        """Return the devices that a worker has said hold its model, even if it has left; "" if unknown."""
        return self._devices.get(member, "")

    def highest_start(self, member: MemberId) -> int:
        """Return the highest `start` that this worker has joined with, or -1 if it has not joined."""
        return self._starts.get(member, -1)

    def keep_starts(self, members: frozenset[MemberId]) -> None:
        """Forget the starts of all workers but `members`, and the devices of those that were replaced."""
        self._starts = {member: start for member, start in self._starts.items() if member in members}
        ranks = {member.rank for member in members}
        self._devices = {
            member: device
            for member, device in self._devices.items()
            if member in members or member.rank not in ranks
        }

    def unresponsive(self, now: float, wire: WireSpec) -> Iterator[tuple[Peer, str]]:
        """Yield each worker that is silent, or whose training thread hangs, with the reason."""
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
