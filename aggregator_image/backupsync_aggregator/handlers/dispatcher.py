"""Decodes and validates worker messages, and dispatches them to the store and the round."""

import logging
import math
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import zmq

from backupsync import reasons
from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.frames import Buffer, FrameError, Rejected, decode_from_worker
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.handlers.handshake import Handshake
from backupsync_aggregator.handlers.program_warnings import ScriptReports
from backupsync_aggregator.network.peers import Peer, Peers
from backupsync_aggregator.network.transport import Sender
from backupsync_aggregator.round import events
from backupsync_aggregator.round.data.job_order import JobOrder
from backupsync_aggregator.store.incoming_gradients import IncomingGradients
from backupsync_aggregator.telemetry.recorder import finite_only

_log = logging.getLogger(__name__)

_WITH_PAYLOAD: Final = (wire.Initial, wire.Chunk, wire.Buffers, wire.AddedBuffer, wire.Commit)


class EventSink(Protocol):
    """A callback that passes events to the aggregator's training state machine."""

    def __call__(self, *new_events: events.Event) -> None:
        """Pass the events on, in order."""


class Dispatcher:
    """Validates workers' messages, and passes them to the handshake, parameter store or state machine.

    The event loop creates it, and calls `take` for every message on its thread. A message that is malformed
    or out of place raises Rejected. With shards, the COMMIT message that ends a worker's gradient and all
    later ones are held back until the shards have that gradient, so the loop must also call `release_held`.
    """

    def __init__(
        self,
        handshake: Handshake,
        peers: Peers,
        executor: Executor,
        sender: Sender,
        feed: EventSink,
        scripts: ScriptReports,
        order: JobOrder,
    ) -> None:
        self._handshake = handshake
        self._peers = peers
        self._executor = executor
        self._sender = sender
        self._feed = feed
        self._scripts = scripts
        self._job_order = order
        self._span = (0.0, 0.0)
        """The earliest and the latest time at which the current message can have arrived."""
        self._from_member: dict[type, Callable[[Peer, Any, Buffer | None], None]] = {
            wire.Initial: handshake.on_initial,
            wire.InitialDone: lambda peer, message, _: handshake.on_initial_done(peer, message),
            wire.ProgramDigests: lambda peer, message, _: handshake.on_program(peer, message),
            wire.DescribeOptimizer: lambda peer, message, _: handshake.on_optimizer(peer, message),
            wire.Ready: self._on_ready,
            wire.ParameterOrder: self._on_order,
            wire.DataFingerprint: lambda peer, message, _: scripts.compare_data(peer.hello.rank, message),
            wire.OwnBatches: lambda peer, message, _: scripts.own_batches(peer.hello.rank, message),
            wire.OwnExamples: lambda peer, message, _: scripts.own_examples(peer.hello.rank, message),
            wire.Chunk: self._on_chunk,
            wire.Buffers: self._on_chunk,
            wire.Commit: self._on_commit,
            wire.AddedBuffer: self._on_added_buffer,
            wire.Roles: self._on_roles,
            wire.Abandoned: self._on_abandoned,
            wire.Exhausted: self._on_exhausted,
            wire.Evaluated: self._on_evaluated,
            wire.Finished: self._on_finished,
            wire.Heartbeat: self._on_heartbeat,
            wire.Goodbye: self._on_goodbye,
            wire.ShardUnreachable: self._on_shard_unreachable,
        }
        self._holding: dict[Peer, wire.Commit] = {}
        """The workers whose messages are held until the shards have their gradient, each with its COMMIT."""

    def take(
        self, route: bytes, frames: Sequence[zmq.Frame], now: float, since: float, *, was_held: bool = False
    ) -> None:
        """Handle a message that arrived between `since` and `now`, or earlier if it `was_held`."""
        self._span = (since, now)
        peer = self._peers.by_route(route)
        try:
            message, payload = self._decode(peer, frames)
        except Rejected:
            if peer is not None or self._peers.former_member(route) is None:
                raise
            self._on_former_member(route, None)  # such as the last chunks of a worker that was killed
            return
        if peer is not None:
            if not was_held:  # its sender may have died since
                peer.seen = now
            if not isinstance(message, wire.Heartbeat):
                peer.progressed_at = now  # all other messages come from the training thread
        if isinstance(message, wire.Hello):
            self._handshake.on_hello(route, message, now)
        elif isinstance(message, wire.Proof):
            self._handshake.on_proof(route, message, now)
        elif isinstance(message, wire.Note):
            self._handshake.auth.verify(route, message)
            self._scripts.note(message)
        elif isinstance(message, wire.FetchWeights):
            self._handshake.on_fetch(route, message)
        elif peer is not None and self._hold_if_early(peer, message):
            peer.held.append(frames)
        elif peer is not None:
            self._from_member.get(type(message), self._pass_on)(peer, message, payload)
        else:
            self._on_former_member(route, message)

    def release_held(self) -> list[tuple[bytes, Sequence[zmq.Frame]]]:
        """Return the routes and frames that no longer wait for the shards, to be passed to `take`."""
        released = []
        for peer, commit in list(self._holding.items()):
            is_gone = self._peers.by_route(peer.route) is not peer
            if is_gone or self._gradients(peer).can_commit(peer.member, commit):
                del self._holding[peer]
                released += [(peer.route, frames) for frames in peer.held]
                peer.held.clear()
        return released

    def _hold_if_early(self, peer: Peer, message: wire.FromWorker) -> bool:
        """Whether a message must be held, as an early COMMIT and all that follow it are."""
        if isinstance(message, wire.ShardUnreachable | wire.Noticed):  # that gradient may never arrive
            return False
        if isinstance(message, wire.Commit) and peer not in self._holding:
            if self._gradients(peer).can_commit(peer.member, message):
                return False
            self._holding[peer] = message
        return peer in self._holding

    def _on_former_member(self, route: bytes, message: object) -> None:
        """Handle a message from no current member. Raises Rejected unless it was told to leave."""
        member = self._peers.former_member(route)
        # A worker that exits counts as lost before its last warnings and heartbeats are read.
        if member is not None and member not in self._handshake.refused:
            self._scripts.from_former_member(member, message)
        if not self._peers.was_dismissed(route):
            raise Rejected(
                wire.RefusalCode.NOT_JOINED,
                "the worker sent a message before it had authenticated; it must reconnect",
            )

    def _decode(self, peer: Peer | None, frames: Sequence[zmq.Frame]) -> tuple[Any, Buffer | None]:
        limit = self._handshake.payload_limit(peer)
        parts: list[Buffer] = [frame.buffer for frame in frames]
        try:
            message, payload = decode_from_worker(parts, limit)
        except FrameError:
            raise
        except Exception as error:
            _log.exception("could not decode a message from a worker")
            raise Rejected(
                wire.RefusalCode.MALFORMED, f"cannot decode the message: {type(error).__name__}"
            ) from error
        if payload is not None and not isinstance(message, _WITH_PAYLOAD):
            raise Rejected(
                wire.RefusalCode.MALFORMED,
                f"the {type(message).__name__} message carries tensor data, which it must not",
            )
        return message, payload

    def _on_ready(self, peer: Peer, message: wire.Ready, _: Buffer | None) -> None:
        peer.maps = message.maps
        peer.own_frozen = message.frozen or None
        if peer.in_round:
            self._feed(peer.became_ready(message))
        else:
            peer.ready = message
            self._handshake.accept_program(peer)  # if it had files to report, they would have come first

    def _on_order(self, peer: Peer, message: wire.ParameterOrder, _: Buffer | None) -> None:
        peer.order = message

    def _pass_on(self, peer: Peer, message: wire.FromWorker, _: Buffer | None) -> None:
        """Translate a message that concerns only the round."""
        member = peer.member
        match message:
            case wire.Progress(iteration=iteration, ticket=ticket):
                self._feed(events.Progress(member, iteration, ticket, message.size, message.remaining))
            case wire.CatchingUp():
                self._feed(events.CatchingUp(member, message.position, message.target))
            case wire.StreamStart(digests=digests, shard=data_shard):
                self._feed(events.StreamStarted(member, digests, data_shard, message.extent, message.seeds))
            case wire.StreamState(first=first, data=data):
                self._feed(
                    events.StreamStateTaken(member, first, data, message.is_shard, message.shard or None)
                )
            case wire.DataShardRestored():
                self._feed(events.DataShardRestored(member, message.shard, message.is_exact))
            case wire.DataShardBatchRead():
                self._feed(events.DataShardBatchRead(member, message.ticket, message.position))
            case wire.Noticed(reason=reasons.WRONG_DATA):
                self._feed(events.WrongData(message.fact, message.remedy))
            case wire.Noticed(fact=fact, remedy=remedy):
                self._feed(events.ProgramWarning(member, reasons.Reason(message.reason), fact, remedy))

    def _on_chunk(self, peer: Peer, message: wire.Chunk | wire.Buffers, payload: Buffer | None) -> None:
        self._gradients(peer).put(peer.member, message, payload)

    def _on_commit(self, peer: Peer, message: wire.Commit, payload: Buffer | None) -> None:
        gradients = self._gradients(peer)
        problem = None
        peer.answered(returns=message.returns)
        peer.may_read_model = not message.returns
        try:
            whole, finite = gradients.commit(peer.member, message, payload)
        except Rejected as rejected:
            whole = False
            finite = True
            problem = rejected
        if not self._job_order.take(message):
            whole = False  # so the round refuses it, and takes its ticket back
        self._answered(peer, message)
        self._scripts.committed(peer.hello.rank, message)
        if whole:
            self._executor.record_size(message)
        store = self._executor.store
        wrote_model = whole and store is not None and store.wrote_model(peer.member, message.ticket)
        committed = events.Committed(
            peer.member, message, whole=whole, finite=finite and message.finite, wrote_model=wrote_model
        )
        if message.ready:
            # Fed together, so that the worker that completes an iteration gets its ticket with the others.
            self._feed(committed, events.MemberReady(peer.member, message.iteration, is_implied=True))
        else:
            self._feed(committed)
        if problem is not None:
            raise problem

    def _on_added_buffer(self, peer: Peer, message: wire.AddedBuffer, payload: Buffer | None) -> None:
        self._gradients(peer)
        peer.added_buffers.setdefault(message.name, bytearray()).extend(payload or b"")

    def _on_roles(self, peer: Peer, message: wire.Roles, _: Buffer | None) -> None:
        self._gradients(peer)
        self._executor.change_roles(peer, message)

    def _on_abandoned(self, peer: Peer, message: wire.Abandoned, _: Buffer | None) -> None:
        peer.answered(returns=False)
        self._gradients(peer).abandon(peer.member, message.iteration, message.ticket)
        self._answered(peer, message)
        self._feed(
            events.BatchAbandoned(
                peer.member,
                message.iteration,
                message.ticket,
                message.timing,
                message.unreadable or "",
                message.repeat,
                message.position,
            )
        )

    def _answered(self, peer: Peer, message: wire.Commit | wire.Abandoned) -> None:
        self._executor.busy.answered(peer.member, message.ticket, message.timing, *self._span)

    def _on_exhausted(self, peer: Peer, message: wire.Exhausted, _: Buffer | None) -> None:
        self._gradients(peer)
        self._feed(events.DataExhausted(peer.member, message.iteration, message.ticket, message.ending))

    def _on_evaluated(self, peer: Peer, message: wire.Evaluated, _: Buffer | None) -> None:
        self._gradients(peer)
        metrics = finite_only(message.metrics)
        error = None if message.metrics else message.error
        invalid = message.error if message.metrics else None
        if metrics:
            self._executor.check_evaluation(message)
        elif message.metrics:
            error = f"`evaluate` returned NaN or infinity for {', '.join(message.metrics)}"[:4096]
        seconds = message.seconds if math.isfinite(message.seconds) else 0.0
        not_finite = tuple(name for name in message.metrics if name not in metrics)
        self._feed(
            events.EvaluationDone(
                peer.member, message.iteration, metrics, seconds, error, not_finite, invalid
            )
        )

    def _on_finished(self, peer: Peer, message: wire.Finished, _: Buffer | None) -> None:
        if peer.in_round:  # otherwise the worker repeats the message
            self._feed(events.ProgramFinished(peer.member, message.why))

    def _on_heartbeat(self, peer: Peer, message: wire.Heartbeat, _: Buffer | None) -> None:
        peer.phase = message.phase
        peer.beat(message.progress)
        self._scripts.heartbeat(peer.member, message.phase)

    def _on_goodbye(self, peer: Peer, message: wire.Goodbye, _: Buffer | None) -> None:
        self._sender.lose(peer, events.DISCONNECTED + message.reason)

    def _on_shard_unreachable(self, peer: Peer, message: wire.ShardUnreachable, _: Buffer | None) -> None:
        self._gradients(peer)
        if self._executor.reconnect_to_shards(peer, message):
            if self._holding.pop(peer, None) is not None:
                peer.held.clear()
            self._feed(peer.joined(lost_shard=True))

    def _gradients(self, peer: Peer) -> IncomingGradients:
        """Return the object that receives workers' gradients. Raises Rejected if `peer` may not train yet."""
        if not peer.in_round or self._executor.store is None:
            raise Rejected(
                wire.RefusalCode.NOT_JOINED, "the aggregator has not received the model's initial weights yet"
            )
        return self._executor.store.gradients
