"""The registry of the workers' connections."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import zmq

from backupsync.spec import WireSpec
from backupsync.wire.messages import Hello, ParameterOrder, Ready
from backupsync.wire.schema import Schema
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.network.connection_limits import DISMISSED_LIMIT
from backupsync_aggregator.round.events import MemberId, MemberJoined, MemberReady


class Lease(NamedTuple):
    """A version of the parameters in shared memory, kept unchanged while a worker on this host reads it."""

    memory: SharedMemory
    data: memoryview
    """A view of the parameters' bytes in shared memory. The aggregator does not overwrite them while this
    view is referenced."""


@dataclass(eq=False, slots=True)
class Peer:
    """What the aggregator knows about one worker's connection, such as which parameters it has sent there."""

    route: bytes
    hello: Hello
    seen: float
    """The time of the worker's last message, in seconds on the aggregator's clock."""
    progress: int = -1
    """The progress counter in the worker's last heartbeat, which shows whether its training thread
    advances."""
    progressed_at: float = field(init=False)
    """When the worker's training thread last made progress, in seconds on the aggregator's clock."""
    schema: Schema | None = None
    """The tensor names, shapes and dtypes of the worker's model, kept until they have been compared with the
    job's."""
    has_program: bool = False
    """Whether the worker is known to have started with the job's version of the program."""
    in_round: bool = False
    """Whether the training state machine has been told that this worker has joined."""
    lost: bool = False
    """Whether the connection has been given up, such as after a failed send or a timeout. Nothing more is
    sent to it."""
    frozen_sent: bool = False
    own_frozen: bytes | None = None
    """The SHA-256 of the frozen parameters that the worker already has, so that identical ones need not be
    sent."""
    version: int | None = None
    """The iteration of the compressed parameters that the worker was last sent, from which the next deltas
    start. None if it needs a full copy."""
    order: ParameterOrder | None = None
    """The order in which the worker needs the parameters, if it starts its forward pass while they still
    arrive; otherwise None."""
    memory: SharedMemory | None = None
    """The shared memory that a worker on this host writes its gradients to; None if it must send them over
    the socket."""
    maps: bool = False
    """Whether the worker can map the aggregator's memory, so that parameters need not be sent."""
    may_read_model: bool = True
    """Whether the worker's program may still read its model after sending a gradient. If so, it is sent the
    final parameters when the job succeeds."""
    leases: list[Lease] = field(default_factory=list)
    """The versions of the parameters in shared memory that the worker may be reading, and that must not be
    overwritten: the latest, and the previous one until the worker has switched."""
    layout: bytes = field(init=False)
    """The hash of the worker's current tensor schema: its tensors' names and shapes, and whether each is
    trainable, frozen or a buffer."""
    added_buffers: dict[str, bytearray] = field(default_factory=dict)
    """The initial values of the buffers that the worker is about to add to the schema, by name."""
    device: str = ""
    """The devices that hold the worker's model, for the status."""
    phase: str = "starting"
    ready: Ready | None = field(default=None)
    """The worker's READY message (its request for a mini-batch), if that arrived before the job had
    parameters. It is handled once the job has them."""
    held: list[Sequence[zmq.Frame]] = field(default_factory=list)
    """The worker's messages that are held back: a COMMIT (the message that ends a gradient) whose gradient
    the shards have not yet received in full, and all that followed it."""

    def __post_init__(self) -> None:
        self.progressed_at = self.seen
        self.layout = self.hello.schema_hash

    def answered(self, *, returns: bool) -> None:
        """Release the older shared-memory parameters of a worker that has finished or given up a mini-batch.

        `returns` means that it no longer reads the latest version either, so that is released too.
        """
        if returns:
            self.leases.clear()
        else:
            del self.leases[:-1]

    def joined(self, *, lost_shard: bool = False) -> MemberJoined:
        """Return the event that tells the training state machine that this worker has joined.

        `lost_shard` means that it has not crashed, and rejoins only because it lost its connection to a
        shard.
        """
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
        """The identity that the worker claimed in its HELLO message; unverified until it is admitted.

        It consists of the rank and the attempt number, which rises each time the rank's worker is replaced.
        """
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
        """Which worker had each of the most recently lost or dismissed connections, by ZeroMQ routing id.
        They are remembered because their last messages may still be unread."""
        self._dismissed: set[bytes] = set()

    def reopen(self, route: bytes) -> None:
        """Treat the connection with the ZeroMQ routing id `route` as new, as it has begun another handshake.

        This forgets that it was lost, or that its worker was told to leave the job.
        """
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
        """Return the highest restart count that this worker has joined with, or -1 if it has not joined.

        The count is of restarts of its process that did not replace the worker, as within the same pod.
        """
        return self._starts.get(member, -1)

    def keep_starts(self, members: frozenset[MemberId]) -> None:
        """Forget the restart counts of all workers but `members`, those that the job should now have.

        Which device a removed worker used is forgotten only if a replacement has taken its rank.
        """
        self._starts = {member: start for member, start in self._starts.items() if member in members}
        ranks = {member.rank for member in members}
        self._devices = {
            member: device
            for member, device in self._devices.items()
            if member in members or member.rank not in ranks
        }

    def unresponsive(self, now: float, wire: WireSpec) -> Iterator[tuple[Peer, str]]:
        """Yield each worker that is silent or hangs at the time `now` (in seconds), with the reason.

        A worker is silent after `wire.timeout_seconds` without a message, and hangs after
        `wire.stall_seconds` without progress of its training thread.
        """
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
