"""The worker loops of the leader process and its followers."""

from typing import Any

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.runtime.exit_codes import Exit
from backupsync.wire.data_comparison import DataComparison
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import Abandoned, Assign, DataFingerprint, Exhausted, FromWorker
from backupsync.wire.schema import Schema
from backupsync.zmq_client import ConnectionLost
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
    """A follower's membership. It never connects, and sends its messages to the leader instead."""

    def __init__(self, group: Follower, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group

    def join(self, model: ModelInfo) -> None:
        """Stop detecting hangs in this process; the leader does that from now on."""
        model.frozen = b""
        self._model = model

    def notice(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        """Queue a warning for the leader to report."""
        self._group.message.notices.append((reason, fact, remedy))

    def send(self, message: FromWorker, payload: Buffer | None = None) -> None:  # noqa: ARG002
        """Forward the reason for returning a ticket. The leader learns everything else from all-gathers."""
        if isinstance(message, Abandoned | Exhausted):
            self._group.message.returned = message

    def check_stop(self) -> None:
        """Do nothing: the leader decides when the worker stops."""

    def poll(self) -> None:
        """Do nothing: a follower receives only replies."""


class FollowerLoop(WorkerLoop):
    """The loop of a follower process, which computes its share of the leader's tickets."""

    def __init__(self, group: Follower, notice: Notice, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group
        self._local_rank = group.local_rank
        combiner = GradientCombiner(group, self._flat, notice, lambda: self.batches_per_epoch)
        self._create_task = task_factory(combiner, self._steps, self._optimizer_state)
        self._schema = self._flat.schema
        """The layout of the parameters in shared memory."""

    def finish(self, why: str) -> None:
        """Ask the leader to end the job."""
        if not self.finishing:
            self._group.message.finish = why
        super().finish(why)

    def next(self) -> GradientTask | None:
        """Wait for the leader's next ticket. Returns None when the worker is done."""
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

    def _send_fingerprint(self, message: DataFingerprint) -> None:
        self._group.message.fingerprints.append(message)

    def _load_published(self, published: PublishedParameters) -> None:
        if published.entries is not None:
            self._schema = Schema(published.entries)
        schema = self._schema
        memory = self._group.memory
        layout_changed = schema.hash != self._flat.schema.hash
        if layout_changed:
            self.setup.adopt(schema)
        if (layout_changed or published.entries is not None) and schema.frozen:
            self.setup.load("frozen", [memory.frozen.view(schema.section_bytes(schema.frozen))])
        self.setup.load("moving", [memory.moving.view(schema.section_bytes(schema.moving))])


class LeaderLoop(WorkerLoop):
    """The loop of process 0, which also forwards tickets, parameters and the exit code to the followers."""

    def __init__(self, group: Leader, notice: Notice, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._group = group
        self._local_rank = group.local_rank
        group.notice = notice
        group.finish = self.finish
        group.reading = self._on_reading
        group.compare_data = self._compare_data
        self._data_comparison = DataComparison()
        self._data_warnings: set[str] = set()
        combiner = GradientCombiner(group, self._flat, notice, lambda: self.batches_per_epoch)
        self._create_task = task_factory(combiner, self._steps, self._optimizer_state)
        self._published: tuple[int, bytes] | None = None
        """The connection and layout whose frozen parameters the followers have."""
        self._result: PublishedParameters | None = None

    def next(self) -> GradientTask | None:
        """Wait for the next ticket. When the worker is done, tell the followers to exit."""
        if self._group.ended is not None:
            return None
        self._group.wait_until_idle()
        task = super().next()
        if self.exit_code is not None:
            self._group.broadcast(Instruction(self.exit_code, self._result))
        return task

    def _begin(self, assign: Assign) -> GradientTask | None:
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

    def _send_fingerprint(self, message: DataFingerprint) -> None:
        super()._send_fingerprint(message)
        self._compare_data(0, message)

    def _compare_data(self, process: int, message: DataFingerprint) -> None:
        """Compare the processes of this worker, each of which reads its own copy of the data."""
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
        """Copy the loaded parameters to shared memory. The followers must be idle."""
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
    """Create the loop for this process: a leader's, a follower's or a single-process worker's."""
    if isinstance(group, Leader):
        return LeaderLoop(group, notice, *arguments)
    if isinstance(group, Follower):
        return FollowerLoop(group, notice, *arguments)
    return WorkerLoop(*arguments)
