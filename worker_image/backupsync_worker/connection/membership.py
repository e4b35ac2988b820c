"""Keeps a worker joined to its job: joins, reconnects, exchanges messages and sends heartbeats.

The training thread sends and receives messages itself. A background thread sends heartbeats during
computation; their `progress` counter stops when the training thread hangs.
"""

import contextlib
import hashlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from mmap import mmap

from msgspec import UNSET, UnsetType, structs

from backupsync import reasons
from backupsync.errors import Refused as RefusedError
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.silence import SilenceTimer
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import (
    AFTER_LOOP,
    AddedBuffer,
    Assign,
    Buffers,
    Chunk,
    Commit,
    DescribeOptimizer,
    FromAggregator,
    FromWorker,
    Goodbye,
    Heartbeat,
    Initial,
    InitialDone,
    Layout,
    Mobility,
    Noticed,
    ParameterOrder,
    Parameters,
    ProgramDigests,
    Ready,
    RefusalCode,
    Refused,
    Region,
    Roles,
    StreamStart,
    Timing,
)
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.quantization import encode_gradient
from backupsync.protocol.wire.schema import Schema, chunks, shared_buffers
from backupsync.protocol.wire.shared_memory import ReadOnlyMapping
from backupsync.protocol.zmq_client import ConnectionLost, Link
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.program_digests import PROGRAM_FILES
from backupsync.spec import JobSpec
from backupsync_worker.connection.gradient_layout import GradientLayout, GradientMessage
from backupsync_worker.connection.inbox import Inbox
from backupsync_worker.connection.join import FetchedWeights, Joiner
from backupsync_worker.connection.sections import AGGREGATOR
from backupsync_worker.connection.shared_memory import SharedMemoryMappings
from backupsync_worker.runtime.gil_watchdog import WATCHDOG
from backupsync_worker.runtime.hang_detector import StallTimer, handle_hang
from backupsync_worker.runtime.signals_and_restart import StopRequest
from backupsync_worker.telemetry.metrics import Phase, WorkerMetrics

GOODBYE_SECONDS = 1.0
_WAITS_FOR_LEAVE = 10
"""How often a worker waits for LEAVE if it cannot map the parameters, as the aggregator may have exited."""

_log = logging.getLogger(__name__)


class RestartRequired(Exception):  # noqa: N818 -- a request, not a fault
    """Raised when the worker needs a fresh process to continue. It then exits with Exit.RESTART."""


class ModelInfo:
    """What a worker needs to join the job: the model's tensor list and weights, and the dataset's size."""

    def __init__(
        self,
        schema: Schema,
        initial: Callable[[], tuple[memoryview, memoryview]],
        batches_per_epoch: Callable[[], int | None],
        frozen: Buffer = b"",
        dataset_length: Callable[[], int | UnsetType | None] = lambda: UNSET,
        mobility: Callable[[], Mobility | None] = lambda: None,
        optimizer: OptimizerDescription | None = None,
    ) -> None:
        self.optimizer = optimizer
        """What `Program.optimizer` has returned; None if the manifest has the optimizer."""
        self.frozen = frozen
        """As this worker's program has built them, until the aggregator sends different ones."""
        self.frozen_digest: bytes | UnsetType = hashlib.sha256(frozen).digest() if len(frozen) else UNSET
        self.schema = schema
        self.initial = initial
        self.batches_per_epoch = batches_per_epoch
        self.dataset_length = dataset_length
        self.mobility = mobility
        self.moving_bytes = schema.section_bytes(schema.moving)
        self.frozen_bytes = schema.section_bytes(schema.frozen)

    def frozen_by(self, message: Parameters, payload: Buffer | None) -> Buffer | None:
        """Return the worker's own frozen bytes if `message` confirms them, and else only `payload`."""
        if message.form == "own":
            return self.frozen
        self.frozen = b""
        self.frozen_digest = UNSET
        return payload


class Membership:
    """A worker's connection to the aggregator, which lasts across reconnections and aggregator restarts.

    `Session` creates it. The training thread makes all calls, and receives messages only within `poll` and
    `wait`. A second thread only sends heartbeats. After ConnectionLost, the current assignment is void, and
    the caller must `lose` the connection and join again.
    """

    def __init__(
        self, launch: WorkerLaunch, spec: JobSpec, metrics: WorkerMetrics, stop: StopRequest
    ) -> None:
        self._wire = spec.aggregation.wire
        self._packs = self._wire.packs
        self._seed = spec.training.seed
        self._metrics = metrics
        self._stop = stop
        self._joiner = Joiner(launch, spec)
        self._link: Link[FromAggregator] | None = None
        self._model: ModelInfo | None = None
        self._trained = False
        """Whether the model may no longer have its initial weights."""
        self._reported_digests = 0
        self._silence = SilenceTimer()
        self.saved_start: StreamStart | None = None
        """How the stream began before the job resumed, until the worker has compared its own with that."""
        self.stream_changed: bool | None = None
        self._probing = False
        """Whether a HELLO that tests the aggregator is unanswered. A heartbeat or READY would only pile
        up."""
        self._last_heartbeat = 0.0
        self._last_ready = 0.0
        self._pending_warnings: list[Noticed] = []
        self.outside_loop = False
        """Whether the script has left its training loop, and has not asked for a mini-batch since."""
        self.progress = 0
        """Rises whenever the training thread makes progress. Heartbeats carry it, so that a hang shows."""
        self.connections = 0
        """How often this worker has joined. It identifies the current connection."""
        self._counted_bytes = (0, 0)
        """The bytes (sent, received) on this connection that the metrics already count."""
        self.began_at = (0, 0)
        """The aggregator's epoch and the job's iteration when this worker last joined."""
        self.unapplied: deque[int] = deque(maxlen=8)
        """Recent tickets whose gradients were not applied, so that they may have to be read again."""
        self.inbox = Inbox(0, 0, 0)
        self._mappings = SharedMemoryMappings(None)
        self._can_map = True
        self._gradient_layout: GradientLayout | None = None
        self._ended = threading.Event()
        self._heartbeat_thread = threading.Thread(target=self._run_heartbeats, name="heartbeat", daemon=True)
        self._heartbeat_thread.start()
        WATCHDOG.begin(self._heartbeat_thread.native_id, self._wire.heartbeat_seconds / 2)

    @property
    def joined(self) -> bool:
        """Whether the worker is connected, as far as it knows."""
        return self._link is not None

    @property
    def gradient_memory(self) -> mmap | None:
        """The shared memory that gradients are written to, or None if they are sent over the socket."""
        return self._mappings.gradient

    def enter(self, phase: Phase) -> None:
        """Record what the training thread does now, such as "data" or "compute". This counts as progress."""
        self._metrics.phase = phase
        self.outside_loop = False
        self.progress += 1

    def fetch_weights(self) -> FetchedWeights:
        """Fetch any starting weights for the caller to load. Raises errors.Refused or Stopped."""

        def check() -> None:
            self.progress += 1  # waiting for the aggregator is not a hang
            self._stop.check()

        return self._joiner.fetch_weights(check)

    def set_device(self, description: str) -> None:
        """Set the description of the worker's GPUs or CPU, which is sent to the aggregator at each join."""
        self._joiner.device = description

    def join(self, model: ModelInfo) -> None:
        """Join the job, retrying until that works. Raises errors.Refused, RestartRequired or Stopped."""
        self._model = model
        PROGRAM_FILES.records_configuration = False
        while self._link is None:
            max_payload = max(model.moving_bytes, model.frozen_bytes, self._wire.chunk_bytes)
            joined = self._joiner.join(model.schema, max_payload, self.check_stop)
            self.inbox = self._create_inbox(joined.welcome.epoch, model)
            self._mappings = self._map(joined.welcome.gradient, model.schema)
            self._link = joined.link
            self.began_at = joined.welcome.epoch, joined.welcome.iteration
            self.saved_start = joined.welcome.stream_start
            self.stream_changed = None
            self._counted_bytes = (0, 0)
            self.connections += 1
            self._last_ready = 0.0
            self._silence.reset()
            self._probing = False
            self._reported_digests = 0
            self._metrics.joins.inc()
            _log.info(
                "joined the aggregator (attempt %d) at iteration %d",
                joined.welcome.epoch,
                joined.welcome.iteration,
            )
            try:
                self._report_files()
                if model.optimizer is not None:
                    self.send(DescribeOptimizer(model.optimizer))
                if joined.welcome.send_initial:
                    self._send_initial(model)
            except ConnectionLost as error:
                self.lose(error)

    def _create_inbox(self, epoch: int, model: ModelInfo) -> Inbox:
        return Inbox(epoch, model.moving_bytes, model.frozen_bytes)

    def join_again(self) -> None:
        """Rejoin the job after a lost connection, with the model that was passed to `join`."""
        assert self._model is not None, "cannot reconnect, because join() was never called"
        self.join(self._model)

    def fetch_result_again(self) -> bool:
        """Ask again for final parameters that did not arrive, which works only in a job with shards."""
        return False

    def lose(self, why: ConnectionLost) -> None:
        """Close a connection that has failed."""
        if self._link is not None:
            _log.warning("the worker lost a connection and will reconnect: %s", why)
            self._count_bytes(self._link)
            self._link.close()
            self._link = None

    def check_stop(self) -> None:
        """Raise Stopped if this process has received SIGTERM."""
        self._stop.check()

    def computed(self, timing: Timing) -> None:
        """Record the metrics of a completed gradient."""
        self._metrics.computed(timing)
        self._count_bytes(self._connected())

    def waited(self, iteration: int, seconds: float) -> None:
        """Record the time spent waiting for the parameters of `iteration`."""
        self._metrics.assigned(iteration, seconds)

    def send(self, message: FromWorker, payload: Buffer | None = None) -> None:
        """Send `message`. Raises ConnectionLost."""
        self._report_files()  # the message may come from a module that the program has just imported
        self._connected().send(message, payload)

    def request_order(self, orders: Mapping[int, ParameterOrder]) -> None:
        """Ask each sender, by shard index or `AGGREGATOR`, to send the parameters in their order of use."""
        self.inbox.ordered = True
        self.send(orders[AGGREGATOR])

    def send_gradient(
        self, assign: Assign, schema: Schema, offset: int, data: memoryview, narrowed: Sequence[range] = ()
    ) -> None:
        """Send the chunk at byte `offset`. `narrowed` are the ranges of its elements that are in bfloat16."""
        for message in self.gradient_layout(schema).messages(offset, len(data), narrowed):
            payload = message.values(data)
            if self._packs:
                seed = self.rounding_seed(assign, message)
                payload = encode_gradient(self._wire, payload, message.sizes, seed)
            self.send_gradient_message(assign, message, payload)

    def gradient_layout(self, schema: Schema) -> GradientLayout:
        """`schema` may be newer than the job's, just after the program has unfrozen or written a tensor."""
        if self._gradient_layout is None or self._gradient_layout.schema is not schema:
            self._gradient_layout = GradientLayout(schema, self._wire)
        return self._gradient_layout

    def rounding_seed(self, assign: Assign, message: GradientMessage) -> tuple[int, ...]:
        """Return the seed with which a message is quantized to Int8."""
        return (self._seed, assign.ticket, *message.seed_labels)

    def send_gradient_message(self, assign: Assign, message: GradientMessage, payload: Buffer) -> None:
        """Send one message of `gradient_layout` with its encoded values."""
        sizes = message.sizes if self._packs or message.narrowed else ()
        self.send(Chunk(assign.iteration, assign.ticket, message.offset, sizes, message.narrowed), payload)

    def ready(self, *, at_once: bool = False) -> None:
        """Ask the aggregator for work (READY), at most once per heartbeat interval unless `at_once`."""
        now = time.monotonic()
        self._send_notices()
        if at_once or (not self._probing and now - self._last_ready >= self._wire.heartbeat_seconds):
            assert self._model is not None
            self._trained = self._trained or self.inbox.holds >= 0
            uses_shared_memory = self._mappings.gradient is not None
            length = self._model.dataset_length()
            mobility = self._model.mobility()
            self.send(
                Ready(
                    self.inbox.holds,
                    self._model.batches_per_epoch(),
                    uses_shared_memory,
                    self._model.frozen_digest,
                    length,
                    mobility or UNSET,
                    self.stream_changed,
                )
            )
            self._last_ready = now

    def notice(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        """Log a warning about the program, and queue it for the job's status."""
        _log.warning("%s: %s; %s", reason, fact, remedy)
        self._pending_warnings.append(Noticed(reason, fact, remedy))

    def _send_notices(self) -> None:
        while self._pending_warnings:
            self.send(self._pending_warnings[0])
            del self._pending_warnings[0]

    def commit(self, commit: Commit, buffers: Buffer | None) -> None:
        """Tell the aggregator that a gradient is complete, and send the model's packed `buffers`."""
        self._send_notices()  # one may fail the job, which this gradient could otherwise complete
        if buffers is not None and self._send_buffers_separately(commit, buffers):
            commit = structs.replace(commit, apart=True)
            buffers = None
        self.send(commit, buffers)
        self._trained = True
        self._last_ready = time.monotonic() if commit.ready else 0.0

    def _report_files(self) -> None:
        reported = self._reported_digests
        if new_digests := PROGRAM_FILES.digests[reported:]:
            self._connected().send(ProgramDigests(dict(new_digests)))
            self._reported_digests = reported + len(new_digests)

    def _send_buffers_separately(self, commit: Commit, buffers: Buffer) -> bool:
        """Send the buffers through shared memory, or in chunks if they are large, or else return False."""
        if commit.written and self._mappings.write_buffers(buffers):
            return True
        if len(buffers) <= self._wire.chunk_bytes:
            return False
        for offset, size in chunks(len(buffers), self._wire.chunk_bytes):
            piece = buffers[offset : offset + size]
            self.send(Buffers(commit.iteration, commit.ticket, offset), piece)
        return True

    def report_roles(self, assign: Assign, schema: Schema, added: Mapping[str, Buffer]) -> None:
        """Send the `schema` that applies from this gradient on, and the first bytes of `added` buffers."""
        self._mappings.disable_buffers()
        for name, data in added.items():
            for offset, size in chunks(len(data), self._wire.chunk_bytes):
                self.send(AddedBuffer(name), data[offset : offset + size])
        self.send(Roles(assign.iteration, assign.ticket, schema.entries))

    def ready_after_abandon(self, *, custom_loop: bool) -> None:
        """Ask for new work, unless a custom loop may still read the parameters in shared memory."""
        self._last_ready = 0.0
        if not custom_loop or self._mappings.gradient is None:
            self.ready()

    def poll(self) -> None:
        """Process all received messages. Raises ConnectionLost or errors.Refused."""
        try:
            self._drain(self._connected())
        except ConnectionLost:
            # A disconnect right after LEAVE is expected.
            if self.inbox.leave is None:
                raise
        for verdict in self.inbox.verdicts:
            self._metrics.count_outcome(verdict.outcome)
            if self.inbox.is_tried_again(verdict):
                self.unapplied.append(verdict.ticket)
        self.inbox.verdicts.clear()
        self.progress += 1
        self._send_heartbeat()
        if self.inbox.refused is not None:
            self._handle_refusal(self.inbox.refused)

    def _drain(self, link: Link[FromAggregator]) -> None:
        mapping_error: ConnectionLost | None = None
        while (received := link.receive()) is not None:
            self._silence.reset()
            self._probing = False
            message, payload = received
            if isinstance(message, Layout):
                self._mappings = self._map(message.gradient, Schema(message.schema))
            if isinstance(message, Parameters) and message.memory is not None:
                try:
                    payload = self._mapped(message.memory)
                except ConnectionLost as error:
                    mapping_error = error
                    for _ in range(_WAITS_FOR_LEAVE):  # LEAVE may follow, from an aggregator that has exited
                        link.wait(1.0)
                    continue
            if isinstance(message, Parameters) and message.section == "frozen" and self._model is not None:
                payload = self._model.frozen_by(message, payload)
            self.inbox.take(message, payload)
        if mapping_error is not None:
            raise mapping_error

    def _map(self, gradient: Region | None, schema: Schema) -> SharedMemoryMappings:
        buffers = shared_buffers(schema, schema.gradient_item_bytes(self._wire))
        return SharedMemoryMappings(gradient if self._can_map else None, buffers)

    def _mapped(self, region: Region) -> ReadOnlyMapping:
        try:
            return self._mappings.parameters(region)
        except OSError as error:
            # A missing file means that the aggregator or this membership is gone; the next may share again.
            self._can_map = isinstance(error, FileNotFoundError)
            raise ConnectionLost(f"the aggregator's shared memory cannot be mapped: {error}") from error

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for the next message. Raises ConnectionLost."""
        self._silence.skip_to(time.monotonic())
        self._connected().wait(seconds)
        # A wait that took much longer than it should have means that this process was paused.
        self._silence.advance(time.monotonic(), longest_gap=2 * seconds)
        silent_seconds = self._silence.seconds
        if silent_seconds > max(self._wire.stall_seconds, 2 * self._wire.timeout_seconds):
            raise ConnectionLost(f"the aggregator has sent no message for {silent_seconds:.3g} s")
        if silent_seconds > self._wire.timeout_seconds and not self._probing:
            # The aggregator may be idle, writing a large checkpoint, or hung while its I/O thread still
            # answers ZMTP heartbeats.
            assert self._model is not None
            self._probing = True
            self.send(self._joiner.hello(self._model.schema))

    def leave_loop(self) -> None:
        """Disconnect after success. The job awaits the script, without hang checks, and SIGTERM kills it."""
        self.outside_loop = True
        self._stop.kills_at_once = True
        self.close("the training loop has ended")

    def close(self, reason: str) -> None:
        """Send the aggregator GOODBYE with the `reason` for leaving, if connected; release all resources."""
        self._ended.set()
        self._heartbeat_thread.join()
        if self._link is not None:
            with contextlib.suppress(ConnectionLost):
                self._send_notices()
                if self.outside_loop:
                    self._link.send(Heartbeat(self.progress, AFTER_LOOP))
                self._link.send(Goodbye(reason[:512]))
            self._count_bytes(self._link)
            self._link.close(GOODBYE_SECONDS)
            self._link = None
        self._joiner.close()

    def _connected(self) -> Link[FromAggregator]:
        if self._link is None:
            raise ConnectionLost("the worker is not connected to the aggregator")
        return self._link

    def _send_initial(self, model: ModelInfo) -> None:
        if self._trained:
            raise RestartRequired(
                "the new aggregator needs the model's initial weights, but this worker's weights have "
                "already been trained"
            )
        moving, frozen = model.initial()
        for section, data in (("moving", moving), ("frozen", frozen)):
            for offset, size in chunks(len(data), self._wire.chunk_bytes):
                self.send(Initial(section, offset), data[offset : offset + size])  # type: ignore[arg-type]
                self._sent_initial(size)
                if self.inbox.leave is not None:  # the aggregator would refuse the rest
                    return
        digest = hashlib.sha256(moving)
        digest.update(frozen)
        self.send(InitialDone(digest.digest(), model.batches_per_epoch()))

    def _sent_initial(self, size: int) -> None:
        """Called after each chunk of the initial weights, so that a job with shards can wait."""

    def _handle_refusal(self, refused: Refused) -> None:
        self.inbox.refused = None
        if refused.code == RefusalCode.NOT_JOINED:
            raise ConnectionLost("the aggregator no longer lists this worker as connected")
        if refused.code == RefusalCode.MALFORMED:
            # Only the message was rejected: the aggregator counts it and assigns a new ticket.
            _log.warning("the aggregator rejected a message from this worker: %s", refused.detail)
            return
        raise RefusedError(refused.code, refused.detail)

    def _run_heartbeats(self) -> None:
        timer = StallTimer(self._wire)
        interval = self._wire.heartbeat_seconds / 2
        while not self._ended.wait(interval):
            WATCHDOG.reset()
            self._send_heartbeat()
            if self.joined or self._model is None:  # otherwise it is waiting for an aggregator
                asked = self._stop.requested
                action = timer.after(interval, self.progress, joined=self.joined, asked=asked)
                if action == "end" and self.outside_loop:
                    continue  # the rest of a script may take long; the backend stops it if necessary
                handle_hang(action, timer.seconds, self._metrics.phase)
        WATCHDOG.end()

    def _send_heartbeat(self) -> None:
        """Send a heartbeat if one is due. Both the training thread and the heartbeat thread call this."""
        link = self._link
        now = time.monotonic()
        if link is None or self._probing or now - self._last_heartbeat < self._wire.heartbeat_seconds:
            return
        heartbeat = Heartbeat(self.progress, AFTER_LOOP if self.outside_loop else self._metrics.phase)
        if link.try_send(heartbeat):
            self._last_heartbeat = now

    def _count_bytes(self, link: Link[FromAggregator]) -> None:
        sent, received = self._counted_bytes
        self._metrics.sent_bytes.inc(link.sent_bytes - sent)
        self._metrics.received_bytes.inc(link.received_bytes - received)
        self._counted_bytes = (link.sent_bytes, link.received_bytes)


def exit_code(refused: RefusedError) -> Exit:
    """Return a refused worker's exit code, which tells the backend whether a restart can help."""
    match refused.code:
        case RefusalCode.NOT_A_MEMBER | RefusalCode.DUPLICATE:
            return Exit.FENCED
        case RefusalCode.WRONG_KEY | RefusalCode.WRONG_JOB | RefusalCode.PROTOCOL:
            return Exit.CONFIGURATION
        case RefusalCode.SCHEMA | RefusalCode.PROGRAM | RefusalCode.UNSUPPORTED:
            return Exit.BAD_INPUT
    return Exit.CRASHED
