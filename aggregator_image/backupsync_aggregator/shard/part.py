"""One part of the model on a shard, which runs the aggregator's commands as its primary or as a mirror."""

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import zip_longest
from typing import Final, NamedTuple

import torch
from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import ParameterOrder, Parameters
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.protocol.zmq_client import Link as ClientLink
from backupsync.runtime.malloc_tuning import keep_freed_memory, release_freed_memory, trim_memory
from backupsync.spec import WireSpec
from backupsync_aggregator.network.reassembly import detached
from backupsync_aggregator.network.transport import (
    Link,
    Part,
    chunk_message,
    delta_messages,
    section_chunks,
    section_messages,
)
from backupsync_aggregator.shard.checkpoint_copy import CopyServer
from backupsync_aggregator.shard.mirror import PrimaryConnection, mean_message, state_messages
from backupsync_aggregator.shard.state import ShardState
from backupsync_aggregator.shard.workers import Connection, WorkerServer
from backupsync_aggregator.tensors.compression import SentChunk
from backupsync_aggregator.tensors.parallel import EarlyRead

_SHORTEST_WAIT: Final = 0.001
"""The resolution of a socket poll. A report that could wait for less is sent at once."""

_log = logging.getLogger(__name__)


class ShardContext(NamedTuple):
    """The connections, settings and factories that are common to all parts of the model on one shard."""

    aggregator: ClientLink[shard.AggregatorToShard]
    listener: Link
    wire: WireSpec
    key: bytes
    aggregator_attempt: int
    empty_state: Callable[[], ShardState]
    connect: Callable[[str], ClientLink[shard.PrimaryToMirror]]


class ReportBatching:
    """Delays a shard's report briefly while its complete gradients are too few to end an iteration."""

    def __init__(self, gradients: int = 0, delay: float = 0.0) -> None:
        self._missing = gradients
        self._delay = delay
        self._deadline: float | None = None

    def seconds_left(self, unreported: int, now: float) -> float:
        """Return how much longer the `unreported` gradients may wait; infinity if there are none."""
        if not unreported:
            return math.inf
        if self._deadline is None:
            self._deadline = now + self._delay
        return 0.0 if unreported >= self._missing else max(0.0, self._deadline - now)

    def reported(self, gradients: int) -> None:
        """Note that this many gradients were reported to the aggregator, and restart the delay."""
        self._missing = self._missing - gradients
        self._deadline = None


class PartServer:
    """Holds one part of the model on a shard, and runs the aggregator's commands on it.

    The shard's server creates one for each part of which it has a copy, and calls `advance` from its loop. It
    decides nothing: all copies run the same commands in the same order, which keeps a mirror equal to the
    primary. On a mirror, a command waits until the state and the mean gradient that it needs have arrived.
    """

    def __init__(self, index: int, context: ShardContext) -> None:
        self.workers: WorkerServer | None = None
        """None if this shard only mirrors the part."""
        self.primary: PrimaryConnection | None = None
        self.copy: CopyServer | None = None
        """Only on a primary, while a checkpoint is written in the background."""
        self.backlog: deque[tuple[shard.Command | shard.PartMessage, Buffer | None]] = deque()
        self._index = index
        self._shard = context
        self._state = context.empty_state()
        self._mirrors: set[int] = set()
        self._filling = False
        self._awaited: shard.Average | None = None
        """On a mirror, the command whose mean has yet to arrive. The next optimizer step waits for it."""
        self._means: dict[int, list[torch.Tensor]] = {}
        self._pieces: list[torch.Tensor] = []
        self._steps: list[shard.StepResult] = []
        self._encoded: dict[tuple[object, ...], Sequence[Sequence[Part]]] = {}
        """The parameter messages of the current batch of commands, so that workers share one encoding."""
        self._unsent: dict[int, list[Sequence[Part]]] = {}
        """By connection, the chunks for overlapping workers. They take turns, so that all can start early."""
        self._batching = ReportBatching()
        self._averaged = 0

    @property
    def _workers(self) -> WorkerServer:
        assert self.workers is not None, "a mirror serves no workers"
        return self.workers

    def advance(self) -> None:
        """Run the queued commands, on a mirror up to one whose data has yet to arrive."""
        if self.primary is not None:
            self._receive(self.primary)
        if self.copy is not None:
            self.copy.advance()
        while self.backlog and not self._filling:
            self._use_awaited_mean()
            command, _ = self.backlog[0]
            if self._awaited is not None and isinstance(command, shard.Step):
                break
            if not isinstance(command, shard.SendParameters | shard.Discard):
                self._send_in_turns()
            self._run(*self.backlog.popleft())
        self._send_in_turns()
        self._encoded.clear()

    def _use_awaited_mean(self) -> None:
        """On a mirror, set the mean for the next step if it has arrived, and free older ones."""
        if self._awaited is None:
            return
        number = self._awaited.number or 0
        if number in self._means:
            self._state.set_mean(self._awaited.terms, self._means[number])
            self._awaited = None
            self._means = {later: mean for later, mean in self._means.items() if later > number}

    def seconds_until_report(self) -> float:
        """Return how much longer the next report may wait; infinity if there is nothing to report."""
        left = self._batching.seconds_left(len(self._workers.completed), time.monotonic())
        return left if left >= _SHORTEST_WAIT and not self._steps else 0.0

    def take_report(self, progress: int) -> shard.Report:
        """Return the gradients and steps since the last report. `progress` would reveal a hang."""
        completed = self._workers.completed
        report = shard.Report(progress, tuple(completed), tuple(self._steps), part=self._index)
        self._batching.reported(len(completed))
        completed.clear()
        self._steps.clear()
        return report

    def close(self) -> None:
        """Close this part's connections and free any copy for a checkpoint, but keep its parameters."""
        self.release_copy()
        if self.workers is not None:
            self.workers.refuse_all()
        if self.primary is not None:
            self.primary.link.close()
        self.workers = None
        self.primary = None
        self._mirrors = set()
        self._pieces = []
        self._steps = []
        self._batching = ReportBatching()

    def release_copy(self) -> None:
        """Free any state that was copied for a background checkpoint, and cancel the write of its file."""
        if self.copy is not None:
            self.copy.cancel()
            self.copy = None

    def _receive(self, primary: PrimaryConnection) -> None:
        mean = None
        error = ""
        try:
            for message, payload in primary.receive():
                if isinstance(message, shard.Write):
                    self._state.write(message, payload)
                elif isinstance(message, shard.Restore):
                    if error := self._replace_state(message):
                        break
                    mean = primary.follow.mean
                    self._filling = False
                elif isinstance(message, shard.MeanPiece):
                    if payload:
                        self._pieces.append(torch.frombuffer(detached(payload), dtype=self._state.mean_dtype))
                    if message.last:
                        mean = message.number
                        self._means[message.number] = self._pieces
                        self._pieces = []
        except ConnectionLost as lost:
            error = str(lost)[:4096]
        if mean is not None:
            self._shard.aggregator.send(shard.MirrorReport(self._index, primary.follow.connection, mean))
        if error:
            self._shard.aggregator.send(shard.MirrorReport(self._index, primary.follow.connection, 0, error))
            self.close()

    def _run(self, message: shard.Command | shard.PartMessage, payload: Buffer | None) -> None:
        match message:
            case shard.Average():
                self._average(message)
            case shard.Step():
                self._step(message)
            case shard.TakeSnapshot():
                self._state.take_snapshot(message)
            case shard.ReleaseSnapshot():
                self._state.release_snapshot(message)
            case shard.Write():
                self._state.write(message, payload)
            case shard.CopyState():
                self.copy = CopyServer(self._state, self._shard.aggregator.send)
            case shard.ReleaseCopy():
                self.release_copy()
            case shard.Request(question=shard.AskCopy(question=question)):
                assert self.copy is not None, "the aggregator asked about a copy that it had released"
                self.copy.answer(message.number, question)
            case shard.Request(question=question) if not isinstance(question, shard.AskCopy):
                self._shard.aggregator.send(*self._answer(message.number, question))
            case shard.Serve() | shard.Follow():
                self._change_role(message)
            case _ if self.workers is not None:
                self._run_as_primary(message)

    def _run_as_primary(self, message: shard.Command | shard.PartMessage) -> None:
        match message:
            case shard.SendParameters():
                self._send_parameters(message)
            case shard.Discard():
                self._workers.discard(message)
            case shard.Disconnect():
                self._mirrors.discard(message.connection)
                self._workers.disconnect(message)
            case shard.Replicate():
                self._replicate(message)

    def _change_role(self, message: shard.Serve | shard.Follow) -> None:
        self.close()
        # A checkpoint's freed copy leaves gaps in the heap that are too small for the new role's buffers,
        # and would add to the peak. At other times they stay, as the next copy is faster without page faults.
        trim_memory()
        context = self._shard
        if isinstance(message, shard.Serve):
            state = self._state  # a reference to `self` would be a cycle, and keep a discarded state alive
            self.workers = WorkerServer(context.listener, lambda: state.wire, context.key, message.nonce)
        else:
            link = context.connect(message.endpoint)
            self._filling = not self._state.filled
            self.primary = PrimaryConnection(link, message, context.key, context.wire)

    def _replicate(self, message: shard.Replicate) -> None:
        self._mirrors.add(message.connection)
        if message.send_state:
            messages = list(state_messages(self._state, copy=message.keeps_training))
            self._workers.send(self._workers.connection(message.connection), messages)

    def _average(self, command: shard.Average) -> None:
        self._averaged = len(command.terms)
        self._awaited = None
        if self.workers is None:
            self._awaited = command
            return
        self._state.average(command.terms, [self.workers.gradient(term.serial) for term in command.terms])
        if isinstance(command.number, int):
            mean = self._state.flatten_mean(partial(self._send_to_mirrors, command.number))
            self._state.set_mean(command.terms, [mean])

    def _send_to_mirrors(self, number: int, piece: Buffer, last: bool) -> None:
        message = mean_message(number, piece, last=last)
        for connection in self._mirrors:
            self._workers.send(self._workers.connection(connection), [message])

    def _step(self, command: shard.Step) -> None:
        self._encoded.clear()  # so that the step may overwrite the parameters in place
        iteration = command.iteration + 1
        waiting = self._take_waiting_workers(iteration)
        sends = [self._early_sends(iteration, order, connections) for order, connections in waiting.items()]
        in_turns = [send for turn in zip_longest(*sends) for send in turn if send is not None]
        result = self._state.step(command, in_turns)
        if self.workers is not None:
            self._steps.append(result)
            self._batching = ReportBatching(self._averaged, command.report_delay)

    def _take_waiting_workers(self, iteration: int) -> dict[ParameterOrder | None, list[Connection]]:
        """Take the queued sends of `iteration`, so that their workers get each chunk during the step."""
        waiting = dict[ParameterOrder | None, list[Connection]]()
        # Compressed parameters exist only after the whole step.
        if self.workers is None or self._shard.wire.compresses:
            return waiting
        taken = set[int]()
        discards = []
        while self.backlog:
            match self.backlog[0][0]:
                case shard.Discard():
                    discards.append(self.backlog[0])
                case shard.SendParameters(section="moving") as send if (
                    send.iteration == iteration and send.connection not in taken
                ):
                    taken.add(send.connection)
                    connection = self.workers.connection(send.connection)
                    waiting.setdefault(connection.order, []).append(connection)
                case _:
                    break
            self.backlog.popleft()
        self.backlog.extendleft(discards)  # no worker waits for gradients to be freed
        return waiting

    def _early_sends(
        self, iteration: int, order: ParameterOrder | None, connections: Sequence[Connection]
    ) -> list[EarlyRead]:
        """Return for each chunk the callback with which the optimizer step sends it to `connections`."""
        current = self._state.model.published()
        header = Parameters(self._shard.aggregator_attempt, iteration, "moving", 0, len(current))

        def send(index: int, offset: int, data: memoryview) -> None:
            message = chunk_message(header, index, SentChunk(offset, data), order)
            for connection in connections:
                self._workers.send(connection, [message])

        return [
            EarlyRead(chunk.offset, len(chunk.data), partial(send, index, chunk.offset))
            for index, chunk in enumerate(section_chunks(current, self._shard.wire.chunk_bytes, order))
        ]

    def _answer(self, number: int, question: shard.StateQuestion) -> tuple[shard.Reply, Buffer | None]:
        match question:
            case shard.Read():
                return shard.Reply(number), self._state.read(question)
            case shard.Save():
                try:
                    return shard.Reply(number, digest=self._state.save(question)), None
                except BackupSyncError as error:
                    return shard.Reply(number, error=str(error)[:4096]), None
            case shard.SquaredNorm():
                return shard.Reply(number, squared_norm=self._state.squared_norm()), None
            case shard.ListState():
                return structs.replace(self._state.list_state(), request=number), None
            case shard.Restore() | shard.ChangeRoles() | shard.ChangeOptimizer():
                return shard.Reply(number, error=self._replace_state(question)), None
            case shard.Ping():
                return shard.Reply(number), None

    def _replace_state(self, question: shard.Restore | shard.ChangeRoles | shard.ChangeOptimizer) -> str:
        """Restore or convert the part's state, and return the error message if that fails, else ""."""
        release_freed_memory()
        try:
            if isinstance(question, shard.Restore):
                self._state.restore(question)
            elif isinstance(question, shard.ChangeOptimizer):
                self._state.change_optimizer(question)
            else:
                self._awaited = None  # of an update that was called off, whose mean has the old layout
                self._state.change_roles(question)
        except BackupSyncError as error:
            return str(error)[:4096]
        trim_memory()
        keep_freed_memory()
        model = self._state.model
        _log.info(
            "this shard now holds part %d, with %d trainable parameters, as of iteration %d",
            self._index,
            model.schema.gradient_elements,
            model.updates,
        )
        return ""

    def _send_parameters(self, command: shard.SendParameters) -> None:
        model = self._state.model
        connection = self._workers.connection(command.connection)
        section = command.section
        iteration = command.iteration
        quantized = model.quantized if section == "moving" and not command.exact else None
        behind = None if quantized is None or connection.version is None else iteration - connection.version
        order = connection.order if section == "moving" else None
        key = (section, iteration, command.exact, behind, order)
        if key not in self._encoded and quantized is not None:
            self._encoded[key] = delta_messages(
                self._shard.aggregator_attempt,
                iteration,
                len(model.published()),
                quantized.versions(behind),
                order,
            )
        elif key not in self._encoded:
            if command.written:
                data = self._state.take_earlier()
            elif section == "ema":
                data = model.evaluation_section()
            elif section == "moving":
                data = model.published()
            else:
                data = model.frozen_section()
            self._encoded[key] = section_messages(
                self._shard.aggregator_attempt, section, iteration, data, self._shard.wire.chunk_bytes, order
            )
        if quantized is not None:
            connection.version = iteration
        if order is None and command.connection not in self._unsent:
            self._workers.send(connection, self._encoded[key])
        else:
            self._unsent.setdefault(command.connection, []).extend(self._encoded[key])

    def _send_in_turns(self) -> None:
        """Send the queued parameter chunks to the workers round-robin, so that all can start early."""
        for turn in range(max(map(len, self._unsent.values()), default=0)):
            for number, messages in self._unsent.items():
                self._workers.send(self._workers.connection(number), messages[turn : turn + 1])
        self._unsent.clear()
