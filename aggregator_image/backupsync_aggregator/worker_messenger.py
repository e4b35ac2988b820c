"""Builds the messages to workers: tickets, parameters, outcomes, evaluation requests and dismissals."""

from msgspec import UNSET, UnsetType

from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.schema import Schema, shared_buffers
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.spec import WireSpec
from backupsync_aggregator.checkpoints.tensor_files import Tensors
from backupsync_aggregator.network.peers import Lease, Peer, Peers
from backupsync_aggregator.network.transport import Sender, delta_messages
from backupsync_aggregator.round.data.job_order import JobOrder
from backupsync_aggregator.round.effects import AssignTicket, LeaveReason
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.store.parameter_store import ParameterStore


class Messenger:
    """Sends the messages to workers, leaving out the layout and parameters that a worker already has."""

    def __init__(
        self, peers: Peers, sender: Sender, spec: WireSpec, aggregator_attempt: int, order: JobOrder
    ) -> None:
        self._order = order
        self._peers = peers
        self._sender = sender
        self._spec = spec
        self._aggregator_attempt = aggregator_attempt

    def send(self, member: MemberId, message: wire.FromAggregator) -> None:
        """Send a message to a worker, if it is connected."""
        if peer := self._peers.of(member):
            self._sender.send(peer, message)

    def send_shard_moved(self, member: MemberId, message: wire.ShardMoved) -> bool:
        """Tell a worker that another shard serves a part; return False if it is not connected."""
        if (peer := self._peers.of(member)) is None:
            return False
        self._sender.send(peer, message)
        return True

    def release_parameters(self, *, all_sections: bool = False) -> None:
        """Drop the cached messages with the current parameters, so that their memory can be reused."""
        for section in ("moving", "frozen", "ema") if all_sections else ("moving",):
            self._sender.forget_version(section)

    def send_ticket(self, peer: Peer, effect: AssignTicket, store: ParameterStore) -> None:
        """Assign a ticket, with any layout and parameters that it needs, and expect its gradient."""
        parameters = store.parameters
        new_layout = self.send_layout(peer, store)
        serial = store.gradients.expect(effect.member, effect.iteration, effect.ticket, peer.memory)
        sends_parameters = effect.send_parameters or new_layout
        if sends_parameters:
            self._send_frozen(peer, store)
            if peer.order is None:
                self._send_moving(peer, effect.iteration, store)
        elif peer.maps and parameters.shared_memory is not None:  # it may have released its lease
            peer.leases = [Lease(parameters.shared_memory, parameters.published())]
        assign = wire.Assign(
            self._aggregator_attempt,
            effect.iteration,
            effect.ticket,
            effect.next_tickets,
            effect.to_the_end,
            store.rate.local(effect.workers) or UNSET,
            serial=UNSET if serial is None else serial,
            ranges=dict(effect.ranges) if effect.ranges else UNSET,
            batches=effect.batches or UNSET,
            order=self._order.kind,
            stream_state=effect.stream_state or UNSET,
            data_shards=effect.data_shards or UNSET,
            grouping=self._order.grouping or UNSET,
            progress=store.rate.progress(),
        )
        self._sender.send(peer, assign)
        if sends_parameters and peer.order is not None:  # it starts to compute while they arrive
            self._send_moving(peer, effect.iteration, store)

    def send_evaluation(
        self, peer: Peer, iteration: int, store: ParameterStore, earlier: Tensors | None = None
    ) -> None:
        """Ask a worker to evaluate the current parameters, or `earlier` ones after an interruption."""
        self.send_layout(peer, store)
        self._send_frozen(peer, store)
        section = store.begin_evaluation(iteration) if earlier is None else store.repeat_evaluation(earlier)
        if store.shards is not None:
            store.shards.send(peer.member, "ema", iteration, earlier=earlier is not None)
        self._sender.send_section(peer, "ema", iteration, section)
        self._sender.forget_version("ema")
        self._sender.send(peer, wire.Evaluate(iteration, store.parameters.averaged, store.rate.share_done()))

    def dismiss(self, peer: Peer, why: LeaveReason, detail: str, store: ParameterStore | None) -> None:
        """Tell a worker to leave. After a success, first send the model if its program may read it."""
        result: int | UnsetType = UNSET
        if why == "succeeded" and store is not None and peer.may_read_model:
            result = store.parameters.updates
            if store.shards is not None:
                store.shards.prepare_result(peer.member)
            self.send_layout(peer, store)
            self._send_frozen(peer, store)
            self._send_moving(peer, result, store, exact=True)
            if store.shards is not None:
                store.shards.disconnect(peer.member, confirm=True)
        self._sender.send(peer, wire.Leave(why, detail[:4096], result))
        self._peers.dismiss(peer)

    def send_layout(self, peer: Peer, store: ParameterStore) -> bool:
        """Send any new layout and shards' addresses; return whether the worker needs the parameters again."""
        sent_schema = self._send_schema(peer, store.parameters.schema)
        sent_shards = self._send_shards(peer, store)
        return sent_schema or sent_shards

    def _send_shards(self, peer: Peer, store: ParameterStore) -> bool:
        """Send the shards' addresses if the worker needs new connections; return whether they were sent."""
        message = None if store.shards is None else store.shards.connect(peer.member)
        if message is not None:
            self._sender.send(peer, message)
            peer.frozen_sent = False
        return message is not None

    def _send_schema(self, peer: Peer, schema: Schema) -> bool:
        """Send a new layout, which invalidates the worker's parameters and the memory for its gradients."""
        if peer.layout == schema.hash:
            return False
        if peer.memory is not None:
            peer.memory = SharedMemory(shared_buffers(schema, schema.gradient_item_bytes(self._spec))[1])
        self._sender.send(peer, wire.Layout(schema.entries, peer.memory.region if peer.memory else None))
        peer.layout = schema.hash
        peer.frozen_sent = False
        peer.version = None
        return True

    def _send_frozen(self, peer: Peer, store: ParameterStore) -> None:
        """Send the frozen parameters once. A worker that has built equal ones is only told to keep them."""
        if peer.frozen_sent:
            return
        peer.frozen_sent = True
        parameters = store.parameters
        size = parameters.schema.section_bytes(parameters.schema.frozen)
        original_layout = peer.layout == peer.hello.schema_hash
        if peer.own_frozen and original_layout and peer.own_frozen == parameters.frozen_digest:
            self._sender.send(
                peer, wire.Parameters(self._aggregator_attempt, 0, "frozen", 0, size, form="own")
            )
        elif store.shards is not None:
            store.shards.send(peer.member, "frozen", 0)
        else:
            self._sender.send_section(peer, "frozen", 0, parameters.frozen_section())

    def _send_moving(self, peer: Peer, iteration: int, store: ParameterStore, *, exact: bool = False) -> None:
        """Send the trainable parameters and buffers in the cheapest form. `exact` rules out deltas."""
        parameters = store.parameters
        data = parameters.published()
        memory = parameters.shared_memory
        if store.shards is not None:
            store.shards.send(peer.member, "moving", iteration, exact=exact)
        if peer.maps and memory is not None:
            peer.leases.append(Lease(memory, data))
            header = wire.Parameters(
                self._aggregator_attempt, iteration, "moving", 0, len(data), memory.region
            )
            self._sender.send(peer, header)
        elif exact or parameters.quantized is None:
            self._sender.send_section(peer, "moving", iteration, data)
        else:
            versions = parameters.quantized.versions(
                None if peer.version is None else iteration - peer.version
            )
            peer.version = iteration
            for frames in delta_messages(
                self._aggregator_attempt, iteration, len(data), versions, peer.order
            ):
                self._sender.send_frames(peer, frames)
