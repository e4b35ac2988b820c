"""Handles the chief's messages: its parameters go to the store, and its progress to the round and status."""

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

import zmq
from msgspec import UNSET, UnsetType

from backupsync import reasons
from backupsync.control_api import WAITING_FOR_CHIEF, ChiefStatus
from backupsync.trace import Evaluation
from backupsync.wire import chief_messages as chief
from backupsync.wire.frames import Buffer, Rejected
from backupsync.wire.messages import LOCAL_PARAMETERS, Heartbeat, RefusalCode
from backupsync.wire.schema import Schema
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.executor import Executor
from backupsync_aggregator.handlers.key_value_store import KeyValueStore
from backupsync_aggregator.network.chief_link import ChiefLink, ChiefPeer
from backupsync_aggregator.round import events
from backupsync_aggregator.store.chief import ChiefStore
from backupsync_aggregator.telemetry.recorder import Recorder

_STEPS_KEPT: Final = 64

_log = logging.getLogger(__name__)


class ChiefCallbacks(NamedTuple):
    """The calls into the aggregator for handling the chief, the process that runs the script's optimizer."""

    resume: Callable[[int, chief.DataPosition], None]
    """Sets the job's iteration and its position in the data before training starts. Both come from the chief,
    which runs the script's optimizer and may have loaded a checkpoint."""
    begin: Callable[[int | None], None]
    """Starts training once the chief, the process that runs the script's optimizer, has sent its first
    parameters. It takes the number of mini-batches per epoch, or None if that is unknown."""
    feed: Callable[[events.Event], None]
    apply_desired: Callable[[], None]
    now: Callable[[], float]
    compare_program: Callable[[str, Mapping[str, bytes]], None]
    set_published: Callable[[int, dict[str, bytes] | UnsetType], None]
    on_schema: Callable[[Schema], None]
    """Called with the names and shapes of the model's tensors, before their first values are stored. They
    come from the chief, the process that runs the script's optimizer."""


class ChiefHandler:
    """Handles the messages of the job's chief, the copy of the user's script that runs the optimizer.

    It takes parameters from only one connection. If a chief connects again and sends a model, a new
    aggregator must take over, which starts at that chief's iteration.
    """

    def __init__(
        self,
        link: ChiefLink,
        store: ChiefStore,
        values: KeyValueStore,
        executor: Executor,
        recorder: Recorder,
        saver: Saver,
        callbacks: ChiefCallbacks,
    ) -> None:
        self.link = link
        self.must_hand_over = False
        """Whether a new aggregator must take over, because the process that runs the script's optimizer (the
        chief) has reconnected and sent its model again. That model may be from an earlier iteration than this
        aggregator's."""
        self._store = store
        self._executor = executor
        self._recorder = recorder
        self._saver = saver
        self._values = values
        self._callbacks = callbacks
        self._starting = True
        """Whether the chief, the process that runs the script's optimizer, is still starting up, and has sent
        only heartbeats and entries for the key-value store. Its start-up code may block heartbeats, so it
        does not count as lost yet."""
        self._published: int | None = None
        self._steps: deque[float] = deque(maxlen=_STEPS_KEPT)
        self._busy_at: str | None = None
        self._waiting_since: float | None = None

    def admits(self, route: bytes) -> bool:
        """Whether the ZeroMQ peer `route` has authenticated as the chief or as a key-value store client.

        The chief runs the script's optimizer, and passes other values to the workers through that store.
        """
        return self.link.admits(route) or self._values.admits(route)

    def take(self, route: bytes, frames: Sequence[zmq.Frame]) -> bool:
        """Handle a message if it is from the chief or a key-value store client; return whether it is.

        The clients are worker processes that read the values set by the chief, which runs the script's
        optimizer. Raises Rejected for an invalid message.
        """
        if (decoded := self.link.decode(route, frames)) is None:
            return self._values.take(route, frames, self._executor.leave)
        message, payload = decoded
        if isinstance(message, chief.ChiefHello):
            self.link.on_hello(route, message)
        elif isinstance(message, chief.ChiefProof):
            self._callbacks.apply_desired()
            self.link.on_proof(route, message)
            self._values.clear()
        elif (peer := self.link.peer) is not None:
            self.link.silence.reset()
            if not isinstance(message, chief.SetValue | chief.DeleteValue | Heartbeat):
                self._starting = False
            if isinstance(message, chief.ChiefReport):  # also a checkpoint that it wrote after LEAVE
                self._on_report(message)
            elif not peer.closed and self._executor.finished is None:
                self._on_message(peer, message, payload)
        return True

    def poll(self) -> None:
        """Do the event loop's periodic work for the chief, the process that runs the script's optimizer.

        It checks the connection, starts timing the chief's step once the job waits for new parameters, and
        tells the chief to exit if the job has ended.
        """
        self.link.check()
        awaits_step = self._published is not None and self._store.updates > self._published
        if awaits_step and not self._waiting_since:
            self._waiting_since = time.monotonic()
            self._recorder.flush()  # the chief keeps this update even if the aggregator is killed
        if (leave := self._executor.leave) is not None:
            self.link.dismiss(leave)

    def obstacle(self) -> tuple[reasons.Reason, str] | None:
        """Return a reason and a message for the job's status if training waits for the chief; else None.

        Training waits if the chief, which runs the script's optimizer, has lost its connection or has not
        sent its first parameters yet.
        """
        if self.link.lost and not self._starting:
            return WAITING_FOR_CHIEF, "the chief has lost its connection to the aggregator"
        if self._published is None:
            where = f"; it is at {self._busy_at}" if self._busy_at and not self.link.lost else ""
            return WAITING_FOR_CHIEF, f"waiting for the chief's script to reach its next training step{where}"
        return None

    def status(self) -> ChiefStatus | None:
        """Return the liveness and the step time of the chief, the process that runs the script's optimizer.

        Returns None until a chief has connected and finished starting up.
        """
        if (peer := self.link.peer) is None or self._starting:
            return None
        running = self._executor.finished is None
        return ChiefStatus(
            attempt=peer.hello.attempt,
            state="Lost" if running and self.link.lost else "Live",
            step_seconds=median(self._steps) if self._steps else None,
            busy_seconds=time.monotonic() - self._waiting_since if running and self._waiting_since else 0.0,
            busy_at=self._busy_at if running else None,
        )

    def _on_message(self, peer: ChiefPeer, message: chief.FromChief, payload: Buffer | None) -> None:
        source = self.link.source
        match message:
            case chief.SetValue() | chief.DeleteValue():
                self._values.write(message, payload)
            case Heartbeat():
                self._busy_at = message.phase.partition(" ")[2] or None
            case chief.ChiefFinished():
                if source is None and message.iteration is not None and message.position is not None:
                    self._callbacks.resume(message.iteration, message.position)
                self._callbacks.feed(events.ChiefFinished())
            case chief.Model() if source is None:
                self.link.source = peer
                self._callbacks.on_schema(Schema(message.schema))
                self._callbacks.resume(message.iteration, message.position)
                self._store.on_model(message)
                if isinstance(message.local_digest, bytes):
                    self._callbacks.compare_program("the chief", {LOCAL_PARAMETERS: message.local_digest})
            case chief.Model() if peer is not source:
                _log.info("the chief has reconnected, so a new aggregator will continue from its step")
                self.must_hand_over = True
            case chief.Model() | chief.ParameterChunk() | chief.Publish() if peer is source:
                self._on_parameters(message, payload)
            case _:
                pass

    def _on_parameters(
        self, message: chief.Model | chief.ParameterChunk | chief.Publish, payload: Buffer | None
    ) -> None:
        updates = self._store.updates
        if self._published == updates or getattr(message, "iteration", updates) != updates:
            raise Rejected(RefusalCode.MALFORMED, "the chief sent parameters that the job does not wait for")
        if isinstance(message, chief.Model):
            self._store.on_model(message)
        elif isinstance(message, chief.ParameterChunk):
            self._store.on_chunk(message, payload or b"")
        else:
            self._on_publish(message)

    def _on_publish(self, message: chief.Publish) -> None:
        self.poll()
        is_new = self._store.on_publish(message)
        assert self.link.source is not None
        self._callbacks.set_published(self.link.source.hello.attempt, message.state)
        self._values.complete = True
        is_first = self._published is None
        self._published = message.iteration
        seconds = None
        if self._waiting_since:
            seconds = time.monotonic() - self._waiting_since
            self._waiting_since = None
            self._steps.append(seconds)
        self._executor.chief_published(message.iteration, seconds, is_new=is_new)
        restart_at = message.restart_at if isinstance(message.restart_at, int) else None
        whole_passes = message.restart_at is not UNSET
        self._callbacks.feed(events.ParametersPublished(message.batches_per_epoch, whole_passes, restart_at))
        if is_first:
            self._callbacks.begin(message.batches_per_epoch)

    def _on_report(self, report: chief.ChiefReport) -> None:
        recorder = self._recorder
        now = self._callbacks.now()
        if report.total_steps is not None:
            self._callbacks.feed(events.TotalSteps(report.total_steps))
        if report.checkpoint is not None:
            self._saver.newest = report.checkpoint
        if metrics := recorder.finite_metrics(report.metrics or {}, report.iteration, "logged", now):
            self._store.logged |= metrics
            recorder.show_logged(metrics)
        if metrics := recorder.finite_metrics(report.evaluation or {}, report.iteration, "evaluated", now):
            recorder.write(Evaluation(at=now, iteration=report.iteration, rank=0, metrics=metrics))
