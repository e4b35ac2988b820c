"""The join handshake, and the transfer of the initial parameters from the first worker."""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.auth import Authenticator
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema, shared_buffers
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.spec import WireSpec
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.network import admission
from backupsync_aggregator.network.admission import RefusalHandler
from backupsync_aggregator.network.connection_limits import UNAUTHENTICATED_LIMIT
from backupsync_aggregator.network.peers import Peer, Peers
from backupsync_aggregator.network.reassembly import InitialState
from backupsync_aggregator.network.transport import Sender
from backupsync_aggregator.round import events
from backupsync_aggregator.round.events import MemberId

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class HandshakeConfig:
    """The job's identity and the settings that the handshake needs."""

    uid: str
    key: bytes
    aggregator_attempt: int
    wire: WireSpec
    shares_memory: bool = False
    """Whether workers run on this host and may write their gradients to shared memory."""
    sharded: bool = False


@dataclass(frozen=True)
class ReceivedState:
    """The model's initial parameters and buffers, as received from a new job's first worker."""

    state: InitialState
    digest: str
    batches_per_epoch: int | None


class HandshakeCallbacks(NamedTuple):
    """The callbacks through which the handshake reaches the rest of the aggregator."""

    on_initial_state: Callable[[ReceivedState], None]
    feed: Callable[[events.Event], None]
    apply_desired: Callable[[], None]
    """Applies any new desired state, so that the list of workers that may join is up to date."""
    weights: Callable[[bytes], tuple[wire.WeightsHeader, list[memoryview]]]
    """Builds the reply to a request for the starting weights, given the aggregator's MAC."""
    program: Callable[[str, Mapping[str, bytes | None]], None]
    """Called with a worker's name and its files' digests. Raises Rejected for another program."""
    has_program: Callable[[], bool]
    """Returns whether the job has digests yet, with which a joining worker's must be compared."""
    optimizer: Callable[[OptimizerDescription], None]
    """Called with a worker's optimizer. Raises Rejected if the job has another."""
    on_schema: Callable[[Schema, OptimizerDescription | None], None]
    """Called before the initial values arrive, and again with the program's optimizer."""
    stream_start: Callable[[int], wire.StreamStart | None]
    """Returns the first examples with which the worker of a rank should compare its stream, if any."""


class Handshake:
    """Authenticates the workers that connect, and admits them to training.

    The service creates it, and the dispatcher calls it on the event loop. A peer is admitted only if it
    proves that it holds the job's key, and the backend has listed its rank and attempt. It enters training
    once it has shown that it runs the job's program. The `on_` methods raise Rejected.

    A new job takes its initial parameters from one worker, and the others wait until those have arrived. If
    that worker is lost, another is asked.
    """

    def __init__(
        self,
        identity: HandshakeConfig,
        peers: Peers,
        sender: Sender,
        executor: Executor,
        refuser: RefusalHandler,
        callbacks: HandshakeCallbacks,
    ) -> None:
        self.desired: frozenset[MemberId] = frozenset()
        self.iteration = 0
        self.refused: set[MemberId] = set()
        """The workers that were turned away because they run another program."""
        self.auth = Authenticator(
            wire.Hello,
            identity.uid,
            identity.key,
            identity.aggregator_attempt,
            UNAUTHENTICATED_LIMIT,
            self._is_desired,
        )
        self._identity = identity
        self._callbacks = callbacks
        self._refuser = refuser
        self._peers = peers
        self._sender = sender
        self._executor = executor
        self._provider: Peer | None = None
        self._initial: InitialState | None = None

    def payload_limit(self, peer: Peer | None) -> int:
        """Return the most tensor bytes that one message from `peer` may carry; 0 if `peer` is None."""
        if peer is None:
            return 0
        if peer.in_round and self._executor.store is not None:
            return self._executor.store.gradients.largest_payload
        return self._identity.wire.chunk_bytes if peer is self._provider else 0

    def on_hello(self, route: bytes, hello: wire.Hello, now: float) -> None:
        """Answer a connecting worker with a challenge, unless it belongs to another job."""
        with _naming_peer(hello):
            challenge = self.auth.challenge(route, hello, now)
        self._peers.reopen(route)
        self._sender.send(Peer(route, hello, seen=now), challenge)

    def on_proof(self, route: bytes, proof: wire.Proof, now: float) -> None:
        """Verify a worker's key, protocol version, membership and model, and admit it."""
        self._callbacks.apply_desired()
        with _naming_peer(self.auth.claimed(route)):
            hello, _, mac = self.auth.verify(route, proof)
            peer = Peer(route, hello, seen=now)
            self._admit(peer, proof, mac)
        if self._executor.finished is not None:
            self._executor.dismiss_at_end(peer.member)
        elif peer.in_round or not self._callbacks.has_program():
            self.accept_program(peer)

    def on_fetch(self, route: bytes, fetch: wire.FetchWeights) -> None:
        """Send the starting weights to a peer that proves the job's key, without admitting it."""
        with _naming_peer(self.auth.claimed(route)):
            mac = self.auth.verify(route, fetch).mac
        self._sender.send_weights(route, *self._callbacks.weights(mac))

    def on_program(self, peer: Peer, message: wire.ProgramDigests) -> None:
        """Turn a worker away if its files, reported on joining and after imports, are not the job's."""
        try:
            self._callbacks.program(f"worker {peer.hello.rank} (attempt {peer.hello.attempt})", message.files)
        except Rejected as error:
            self._turn_away(peer, error)
        else:
            self.accept_program(peer)

    def on_optimizer(self, peer: Peer, message: wire.DescribeOptimizer) -> None:
        """Compare a worker's optimizer with the job's, and turn the worker away if it differs."""
        if self._executor.finished is not None:
            return
        try:
            self._callbacks.optimizer(message.optimizer)
        except Rejected as error:
            self._turn_away(peer, error)
        else:
            if peer is self._provider and peer.schema is not None:
                self._callbacks.on_schema(peer.schema, message.optimizer)

    def accept_program(self, peer: Peer) -> None:
        """Let a worker whose files do not differ from the job's train, once the job has parameters."""
        if peer.has_program:
            return
        peer.has_program = True
        if self._executor.store is not None and self._executor.finished is None and not peer.lost:
            self._enter(peer)

    def _turn_away(self, peer: Peer, error: Rejected) -> None:
        """Refuse a worker that is already admitted, and take back its mini-batch as if it never had it."""
        self._refuser.refuse(peer.route, peer, error)
        self.refused.add(peer.member)
        self._peers.dismiss(peer)
        self._executor.forget(peer.member)
        self.gone(peer)
        if peer.in_round:
            self._callbacks.feed(events.MemberLeft(peer.member, error.detail, was_refused=True))

    def on_initial(self, peer: Peer, message: wire.Initial, payload: Buffer | None) -> None:
        """Store a chunk of the initial weights, from the worker that was asked for them."""
        self._initial_state_from(peer).put(message, payload)

    def on_initial_done(self, peer: Peer, message: wire.InitialDone) -> None:
        """Start training from the initial weights. If they are unusable, another worker is asked."""
        state = self._initial_state_from(peer)
        self._forget_provider()
        try:
            self._callbacks.on_initial_state(
                ReceivedState(state, state.close(message), message.batches_per_epoch)
            )
        except Rejected:
            self._provider = peer  # losing the provider makes `gone` ask another worker
            self._sender.lose(peer, "the initial model weights that it sent cannot be used")
            raise

    def enter_all(self) -> None:
        """Let the workers that waited for the initial parameters train, unless their model differs."""
        for peer in self._peers:
            try:
                if peer.schema is not None:
                    self._check_same(peer.schema, peer.hello.rank)
            except Rejected as error:
                self._peers.forget(peer)
                self._refuser.refuse(peer.route, peer, error)
            else:
                if peer.has_program:
                    self._enter(peer)

    def release_undesired(self) -> None:
        """Dismiss the connected workers that have not begun training, and that the job no longer lists."""
        for peer in self._peers:
            if not peer.in_round and peer.member not in self.desired:
                self._executor.dismiss(peer.member, "scaled", "the job no longer needs this worker")
                self.gone(peer)

    def gone(self, peer: Peer) -> None:
        """Handle a lost worker: if it was sending the initial state, ask another worker."""
        if peer is not self._provider:
            return
        self._forget_provider()
        successor = next(
            (other for other in self._peers if other.member in self.desired and not other.lost), None
        )
        if successor is not None:
            # Only WELCOME can request the initial state, so the next worker has to join again.
            _log.info(
                "worker %d left before it sent the model's initial weights; asking another worker for them",
                peer.hello.rank,
            )
            self._peers.forget(successor)
            detail = (
                "the aggregator needs the model's initial weights from this worker, which must reconnect to "
                "send them"
            )
            self._refuser.refuse(successor.route, successor, Rejected(wire.RefusalCode.NOT_JOINED, detail))

    def _is_desired(self, hello: wire.Hello) -> bool:
        return MemberId(hello.rank, hello.attempt) in self.desired

    def _admit(self, peer: Peer, proof: wire.Proof, mac: bytes) -> None:
        hello = peer.hello
        identity = self._identity
        current = self._peers.of(peer.member)
        previous_hello = current.hello if current else None
        admission.check_membership(
            hello, self.desired, previous_hello, self._peers.highest_start(peer.member)
        )
        schema = admission.check_model(hello, proof, identity.wire)
        self._check_same(schema, hello.rank)
        if current is not None:
            self._supersede(current, peer)
        peer.schema = schema
        peer.memory = self._memory_for(schema)
        peer.device = proof.device
        lacks_weights = self._executor.store is None and self._executor.finished is None
        sends_initial = lacks_weights and self._provider is None
        if sends_initial:
            self._ask(peer, schema)
        self._peers.admit(peer)
        region = peer.memory.region if peer.memory else None
        start = self._callbacks.stream_start(hello.rank)
        welcome = wire.Welcome(mac, identity.aggregator_attempt, self.iteration, sends_initial, region, start)
        self._sender.send(peer, welcome)
        self._refuser.clear(peer)

    def _memory_for(self, schema: Schema) -> SharedMemory | None:
        """Allocate shared memory for a worker's gradients and buffers; None if it must use its socket."""
        if not self._identity.shares_memory:
            return None
        try:
            return SharedMemory(shared_buffers(schema, schema.gradient_item_bytes(self._identity.wire))[1])
        except OSError as error:
            _log.warning(
                "cannot allocate shared memory, so the worker will send its gradients over the socket: %s",
                error,
            )
            return None

    def _check_same(self, schema: Schema, rank: int) -> None:
        if (store := self._executor.store) is not None and not store.parameters.knows(schema):
            admission.check_same_model(store.parameters.schema, schema, rank)

    def _ask(self, peer: Peer, schema: Schema) -> None:
        """Choose this worker to send the initial weights. Raises Rejected if they do not fit in memory."""
        self._callbacks.on_schema(schema, None)
        try:
            self._initial = InitialState(
                schema, self._identity.wire.chunk_bytes, spool=self._identity.sharded
            )
        except (MemoryError, OverflowError) as error:
            detail = "the aggregator does not have enough memory for a model of this size"
            raise Rejected(wire.RefusalCode.UNSUPPORTED, detail) from error
        self._provider = peer

    def _forget_provider(self) -> None:
        self._provider = None
        self._initial = None

    def _supersede(self, old: Peer, new: Peer) -> None:
        """Drop a worker's `old` connection, and tell it so if `new` is a restarted process."""
        self._peers.forget(old)
        new.in_round = old.in_round  # so that the round is notified if it is lost before it enters
        if self._executor.store is not None:
            self._executor.store.gradients.leave(old.member)
        if old is self._provider:
            self._forget_provider()
        if old.hello.incarnation != new.hello.incarnation:
            detail = (
                f"this worker has restarted, and its new process (restart {new.hello.start}) has replaced "
                "this one"
            )
            self._refuser.refuse(old.route, old, Rejected(wire.RefusalCode.DUPLICATE, detail))

    def _initial_state_from(self, peer: Peer) -> InitialState:
        if peer is not self._provider or self._initial is None:
            raise Rejected(
                wire.RefusalCode.MALFORMED,
                "the worker sent initial model weights that the aggregator did not request",
            )
        return self._initial

    def _enter(self, peer: Peer) -> None:
        peer.in_round = True
        peer.schema = None
        self._callbacks.feed(peer.joined())
        if (ready := peer.ready) is not None and not peer.lost:
            self._callbacks.feed(peer.became_ready(ready))
            peer.ready = None


@contextmanager
def _naming_peer(hello: wire.Hello | None) -> Iterator[None]:
    """Return a context that names the joining worker, which sent `hello`, in any Rejected error."""
    try:
        yield
    except Rejected as error:
        error.peer = f"rank {hello.rank} attempt {hello.attempt}" if hello else None
        raise
