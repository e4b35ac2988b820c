"""The worker loops of the leader process and its followers."""

from contextlib import suppress
from typing import Any

from backupsync import reasons
from backupsync.analysis.data_comparison import DataComparison
from backupsync.protocol.wire import messages
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.reasons import Notice
from backupsync.runtime.exit_codes import Exit
from backupsync_worker.connection.membership import Membership, ModelInfo
from backupsync_worker.multiprocess.all_reduce import GradientCombiner
from backupsync_worker.multiprocess.coordination import (
    Follower,
    Instruction,
    Leader,
    PublishedParameters,
    WorkerGroup,
)
from backupsync_worker.multiprocess.gradient_task import task_factory
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.worker_loop import LeftEarly, WorkerLoop


class FollowerMembership(Membership):
    """Stands in for the aggregator connection in a follower, and passes its messages to the leader."""

    def __init__(self, group: Follower, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group

    def join(self, model: ModelInfo) -> None:
        """Record the model without connecting. The leader detects this process's hangs from now on."""
        model.frozen = b""
        self._model = model

    def notice(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        """Queue a warning for the worker's process 0, which reports it to the aggregator."""
        self._group.message.notices.append((reason, fact, remedy))

    def send(self, message: messages.FromWorker, payload: Buffer | None = None) -> None:  # noqa: ARG002
        """Queue for the leader what it does not learn from all-gathers, and drop other messages."""
        if isinstance(message, messages.Abandoned | messages.Exhausted):
            self._group.message.returned = message
        elif isinstance(message, messages.OwnBatches | messages.OwnExamples):
            self._group.message.own_data.append(message)

    def check_stop(self) -> None:
        """Do nothing: only the worker's process 0 checks whether the worker has been told to stop."""

    def poll(self) -> None:
        """Do nothing: a follower process gets no messages, except the leader's replies to its own."""


class FollowerLoop(WorkerLoop):
    """The loop of a worker's process other than process 0, which computes its part of each mini-batch."""

    def __init__(self, group: Follower, notice: Notice, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group
        self._local_rank = group.local_rank
        combiner = GradientCombiner(group, self._flat, notice, lambda: self.batches_per_epoch)
        self._create_task = task_factory(combiner, self._steps, self._optimizer_state)
        self._schema = self._flat.schema

    def finish(self, why: str) -> None:
        """Request the end of the job's training for the reason `why`, through the worker's process 0."""
        if not self.finishing:
            self._group.message.finish = why
        super().finish(why)

    def next(self) -> GradientTask | None:
        """Wait for the next mini-batch from process 0, and return its task; None when the worker is done."""
        while self.exit_code is None:
            instruction = self._group.idle()
            if instruction.parameters is not None:
                self._load_published(instruction.parameters)
            if isinstance(instruction.what, Exit):
                self.exit_code = instruction.what
                break
            if self._left_loop:
                raise LeftEarly
            self._member.unapplied.clear()
            self._member.unapplied.extend(instruction.unapplied)
            if (task := self._begin(instruction.what)) is not None:
                return task
        return None

    def _on_reading(self) -> None:
        self._group.send("reading")

    def _send_fingerprint(self, message: messages.DataFingerprint) -> None:
        self._group.message.fingerprints.append(message)

    def _load_published(self, published: PublishedParameters) -> None:
        if published.entries is not None:
            self._schema = Schema(published.entries)
        schema = self._schema
        memory = self._group.memory
        layout_changed = schema.hash != self._flat.schema.hash
        if layout_changed:
            self._flat.adopt(schema)
        if (layout_changed or published.entries is not None) and schema.frozen:
            self._flat.load("frozen", memory.frozen.view(schema.section_bytes(schema.frozen)))
        self._flat.load("moving", memory.moving.view(schema.section_bytes(schema.moving)))


class LeaderLoop(WorkerLoop):
    """The loop of a worker's process 0, which passes work, parameters and the exit code to the others."""

    def __init__(self, group: Leader, notice: Notice, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group
        self._local_rank = group.local_rank
        group.notice = notice
        group.finish = self.finish
        group.reading = self._on_reading
        group.compare_data = self._compare_data
        group.forward = self._forward
        self._data_comparison = DataComparison()
        self._data_warnings: set[str] = set()
        combiner = GradientCombiner(group, self._flat, notice, lambda: self.batches_per_epoch)
        self._create_task = task_factory(combiner, self._steps, self._optimizer_state)
        self._published: tuple[int, bytes] | None = None
        """The connection's number and the schema's hash when the frozen parameters were last published."""
        self._result: PublishedParameters | None = None

    def next(self) -> GradientTask | None:
        """Wait for the next task. At the end, tell the followers to exit, and return None."""
        if self._group.ended is not None:
            return None
        self._group.wait_until_idle()
        task = super().next()
        if self.exit_code is not None:
            self._group.broadcast(Instruction(self.exit_code, self._result))
        return task

    def _begin(self, assign: messages.Assign) -> GradientTask | None:
        self._group.broadcast(
            Instruction(assign, self._publish(assign.iteration), tuple(self._member.unapplied))
        )
        task = None
        try:
            task = super()._begin(assign)
        except ConnectionLost as error:
            self._member.lose(error)
        if task is None:
            self._group.wait_until_idle()
        return task

    def _send_fingerprint(self, message: messages.DataFingerprint) -> None:
        super()._send_fingerprint(message)
        self._compare_data(0, message)

    def _forward(self, message: messages.OwnBatches | messages.OwnExamples) -> None:
        with suppress(ConnectionLost):  # sending the gradient notices that
            self._member.send(message)

    def _compare_data(self, process: int, message: messages.DataFingerprint) -> None:
        remark = self._data_comparison.add(f"process {process} of worker {self._launch.rank}", message)
        if remark is not None and remark.reason not in self._data_warnings:
            self._data_warnings.add(remark.reason)
            self._member.notice(remark.reason, remark.fact, remark.remedy)

    def _load_final_parameters(self, iteration: int) -> bool:
        loaded = super()._load_final_parameters(iteration)
        if loaded:
            self._result = self._publish(iteration)
        return loaded

    def _publish(self, iteration: int) -> PublishedParameters:
        inbox = self._member.inbox
        memory = self._group.memory
        schema = self._flat.schema
        memory.moving.put(inbox.section("moving", iteration) or ())
        before = self._published
        self._published = (self._member.connections, schema.hash)
        if before == self._published:
            return PublishedParameters(None)
        memory.frozen.put(inbox.frozen() or ())
        return PublishedParameters(schema.entries)


def create_worker_loop(group: WorkerGroup | None, notice: Notice, *arguments: Any) -> WorkerLoop:
    """Create the loop of the leader, a follower or a single process, passing `arguments` on."""
    if isinstance(group, Leader):
        return LeaderLoop(group, notice, *arguments)
    if isinstance(group, Follower):
        return FollowerLoop(group, notice, *arguments)
    return WorkerLoop(*arguments)
