"""The chief's side of a step: it publishes its parameters, and receives the mean as its gradients."""

import hashlib
import logging
import mmap
import time
import weakref
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
import numpy as np
import torch
from torch import nn

from backupsync import reasons
from backupsync.errors import Refused
from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.malloc_tuning import keep_freed_memory
from backupsync.spec import JobSpec
from backupsync.wire import chief_messages as chief
from backupsync.wire.messages import Region
from backupsync.wire.schema import Schema, Section, chunks
from backupsync.wire.shared_memory import map_writable
from backupsync.zmq_client import SLICE, ConnectionLost
from backupsync_worker.chief.chief_model import ChiefModel
from backupsync_worker.chief.connection import ChiefConnection
from backupsync_worker.chief.files.saved_files import SAVED_FILES
from backupsync_worker.chief.generators import GENERATORS
from backupsync_worker.chief.loaders.passes import Passes
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.process import notice, starts_over_error
from backupsync_worker.chief.state.sync import KEY, chief_state
from backupsync_worker.chief.step_history import LoopStep, Step
from backupsync_worker.chief.store import STORE
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.chief.training import Forward, SaveAndExit, StepResult, Training
from backupsync_worker.runtime.signals_and_restart import STOP
from backupsync_worker.telemetry.metric_validation import MAX_METRICS
from backupsync_worker.tensors.accumulation import Skip
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.model_layout import local_parameter_names, warn_of_rounding

_MAPPINGS_KEPT: Final = 6
"""How many regions of the aggregator's shared memory stay mapped in the process that runs the script's
optimizer. It keeps the most recently used ones, because the aggregator reuses them."""
_LONGEST_NAME: Final = 512
"""The most characters that the wire protocol allows in the name of a metric."""
_HOW_TO_RESUME: Final = (
    "save checkpoints in the script, load the newest one when it starts, and pass its number of completed "
    "steps to backupsync.backward(step=...)"
)

_log = logging.getLogger(__name__)


class ChiefTraining(Training):
    """The training step in the chief, the copy of the script that runs the optimizer for the workers.

    It receives the workers' mean in place of computing a gradient, and never calls `forward`. `start.py`
    creates one in the chief's process, and the script calls it on its training thread, directly or through an
    integration. The script's own optimizer steps, and the workers cannot begin the next iteration until the
    new parameters are published.
    """

    def __init__(
        self,
        launch: WorkerLaunch,
        spec: JobSpec,
        model: nn.Module,
        data: TrainingData | None,
        accumulate: int,
    ) -> None:
        super().__init__(model, data, accumulate)
        self._launch = launch
        self._spec = spec
        self._model = ChiefModel(
            model, spec.aggregation.wire.gradient_dtype, local_parameter_names(model, spec.training)
        )
        warn_of_rounding(model, spec, notice)
        self._connection = STORE.connection
        self._exit_code: Exit | None = None
        self._position: chief.DataPosition | None = None
        self.passes = Passes(
            spec.aggregation.workers, spec.worker.process_count, accumulate, torch.initial_seed()
        )
        self.loop: LoopStep | None = None
        """Where the script's own training loop is, and which batches it took before the next step, so that
        the workers can bring their copies of the script to the same point. None unless the script uses
        `prepare` and `backward`."""
        self._loss: float | None = None
        self._restart_at: int | None = None
        self._last_mean: chief.Mean | None = None
        """The aggregator's latest message with a mean gradient on this connection. It also says whether the
        next parameters go into shared memory, and whether the whole model must be sent again."""
        self._received: tuple[chief.Mean, Bytes, Bytes | None] | None = None
        """What the aggregator sent for the current step: its message, the flat mean gradient, and the model's
        buffers if any. It is kept until the step's last micro-batch, which puts it into the model."""
        self._shared_gradient: weakref.ref[Bytes] | None = None
        """A weak reference to the last mean gradient, if that is in the aggregator's shared memory. The
        aggregator must not reuse the memory while a `.grad` of the script still refers to it."""
        self._frozen_digest = b""
        self._mappings: dict[int, mmap.mmap] = {}
        self._report = chief.ChiefReport(0)
        """The script's latest progress (step, total steps, last checkpoint), which is sent again after a
        reconnection, because a new aggregator does not know it."""
        self._unsent: list[chief.ChiefReport] = []
        keep_freed_memory()

    @property
    def exit_code(self) -> Exit | None:
        """The exit code once the aggregator or SIGTERM has told this process to exit early; else None."""
        return self._exit_code

    def report(
        self,
        *,
        total_steps: int | None = None,
        checkpoint: int | None = None,
        evaluation: Mapping[str, Any] | None = None,
        metrics: Mapping[str, Any] | None = None,
    ) -> None:
        """Send the script's progress and metrics to the aggregator, for the job's status.

        `checkpoint` is the step of its latest checkpoint. `evaluation` has its validation metrics, and
        `metrics` its training metrics. Before the first step, or without a connection, they are queued and
        sent later.
        """
        progress = {"total_steps": total_steps, "checkpoint": checkpoint}
        given_progress = {name: max(0, int(value)) for name, value in progress.items() if value is not None}
        self._report = msgspec.structs.replace(self._report, iteration=self.steps_done, **given_progress)
        values = {"evaluation": _numbers(evaluation), "metrics": _numbers(metrics)}
        self._unsent.append(msgspec.structs.replace(self._report, **values))
        if self.stepped:  # until then, the aggregator does not know the chief's step
            with suppress(ConnectionLost):  # the next step reconnects
                self._send_reports()

    def start_epoch(self, epoch: int | None = None, steps_done: int | None = None) -> None:
        """Make the next step begin a new pass over the DataLoader.

        `epoch` is the number of the pass, and `steps_done` how many of its steps were done before a resume.
        """
        self.passes.begin(epoch)
        self.passes.skip(steps_done)

    def finish(self) -> None:
        """Tell the aggregator that the script has ended in this process, the one that runs the optimizer.

        Raises ProgramError instead if its optimizer has only ever stepped without gradients.
        """
        HOOKS.on_end()
        if self.stepped:
            report_end(self._connection, self._spec, self.steps_done, self._position_now(), self._unsent)
        else:
            report_end(self._connection, self._spec, reports=self._unsent)

    def _on_first_step(self) -> None:
        if self._launch.resume and not self.step_given:
            raise starts_over_error(_HOW_TO_RESUME, "does not pass step= to backupsync.backward()")
        if self._launch.resume and not self.steps_done:
            raise starts_over_error(SAVED_FILES.where_saved() + _HOW_TO_RESUME)
        if not self._launch.resume and self.steps_done:
            notice(
                reasons.STARTED_FROM_CHECKPOINT,
                f"this job is new, but its script began at step {self.steps_done}, from an earlier run's "
                "checkpoint",
                "if you meant to start over, delete that checkpoint or use another output directory",
            )
        STOP.fatal = False  # from now on there is something to save

    def _micro_step(self, forward: Forward | Skip, *, last: bool) -> StepResult:  # noqa: ARG002
        if self._received is None:
            HOOKS.on_step()
            GENERATORS.publish(self)
            self._record_step()
            self._received = self._exchange()
            self._loss = self._received[0].loss
        mean, gradient, buffers = self._received
        if last:
            self._received = None
            self._model.add_mean(gradient, mean.absent)
            HOOKS.on_mean(skipped=not mean.examples)
            if buffers is not None:
                self._model.set_buffers(buffers)
        self.logged_names.update(mean.logged)
        outputs = tuple((msgspec.msgpack.decode(data), weight) for data, weight in mean.outputs)
        return StepResult(mean.loss, mean.examples, outputs, mean.logged)

    def _record_step(self) -> None:
        """Choose where in the data the next step starts, and record the step for the workers.

        The record says where the script is in this process, which runs the optimizer, and which Python
        attributes it has changed. It is sent with the parameters, so that the workers' copies of the script
        can match it.
        """
        data = self.data
        passes = self.passes
        self._restart_at = passes.next_step(data, self.steps_done, self._position)
        sampled = data is not None and data.sampler is not None
        step = Step(self._loss, passes.number, passes.steps, passes.examples, sampled, self.loop)
        self.history.append(self.steps_done, step, self.published, step_given=self.step_given)
        if self.sends_attributes:
            self.published[KEY] = chief_state().publish(self.steps_done)

    def _exchange(self) -> tuple[chief.Mean, Bytes, Bytes | None]:
        """Send the parameters to the aggregator, and wait for the workers' mean gradient for them.

        Returns the aggregator's message, the flat gradient, and the model's buffers if any were sent. If the
        connection is lost, this reconnects and starts again.
        """
        connection = self._connection
        while True:
            try:
                self._exit_if_asked()
                if not connection.connected:
                    connection.connect(self._exit_if_asked)
                    self._last_mean = None
                    self._mappings = {}
                    self._unsent.insert(0, self._report)
                connection.poll()
                self._exit_if_asked()
                self._publish()
                self._send_reports()
                while connection.mean is None:
                    self._exit_if_asked()
                    connection.poll(SLICE)
                return self._take_mean(connection.mean)
            except ConnectionLost as error:
                connection.lose(error)

    def _exit_if_asked(self) -> None:
        """Raise SaveAndExit if the aggregator or SIGTERM has told this process to exit.

        This process runs the copy of the script that saves checkpoints. If it has been replaced, this raises
        SystemExit instead, because its successor may already write them.
        """
        leave = self._connection.leave
        if leave is None and not STOP.requested:
            return
        if leave is None:
            why = "the chief has received SIGTERM"
            self._exit_code = Exit.RESTART
        else:
            why = leave.detail or leave.why
            self._exit_code = Exit.RESTART if leave.why == "suspended" else Exit.FENCED
        if leave is not None and leave.why == "fenced":
            raise SystemExit(self._exit_code)  # its successor may already write checkpoints
        if not self.step_given and self._exit_code is Exit.RESTART:
            fact = "the script does not pass step= to backupsync.backward(), so the job cannot resume it"
            notice(reasons.CANNOT_RESUME, fact, _HOW_TO_RESUME)
        raise SaveAndExit(why)

    def _publish(self) -> None:
        model = self._model
        last_mean = self._last_mean
        connection = self._connection
        changed = model.update_roles()
        if changed or last_mean is None or last_mean.send_model:
            connection.send(
                chief.Model(
                    model.schema.entries,
                    self.steps_done,
                    self._position_now(),
                    connection.maps,
                    model.local_digest,
                )
            )
            frozen = model.section(model.schema.frozen)
            self._frozen_digest = hashlib.sha256(frozen).digest()
            model.watch_frozen()
            self._send_section("frozen", frozen)
            self._send_section("moving", model.section(model.schema.moving))
        elif last_mean.parameters is not None:
            model.write(
                model.schema.moving, torch.frombuffer(self._map(last_mean.parameters), dtype=torch.uint8)
            )
        else:
            self._send_section("moving", model.section(model.schema.moving))
        keeps_mean = self._shared_gradient is not None and self._shared_gradient() is not None
        connection.send(
            chief.Publish(
                self.steps_done,
                self._frozen_digest,
                HOOKS.learning_rate(),
                self.passes.tickets,
                keeps_mean,
                self.published or msgspec.UNSET,
                restart_at=self._restart_at,
            )
        )

    def _send_section(self, section: Section, data: memoryview) -> None:
        for offset, size in chunks(len(data), chief.CHUNK_BYTES):
            self._connection.send(chief.ParameterChunk(section, offset), data[offset : offset + size])

    def _send_reports(self) -> None:
        while self._unsent:
            self._connection.send(self._unsent[0])
            del self._unsent[0]

    def _take_mean(self, mean: chief.Mean) -> tuple[chief.Mean, Bytes, Bytes | None]:
        model = self._model
        connection = self._connection
        shared = None if mean.gradient is None else np.frombuffer(self._map(mean.gradient), np.uint8)
        received = connection.chunks
        connection.chunks = []
        connection.mean = None
        if mean.schema is not None:
            model.adopt(Schema(mean.schema))
        sizes = {
            "gradient": model.mean_bytes,
            "buffers": model.schema.section_bytes(model.schema.buffer_section),
        }
        flat: dict[str, Bytes] = {}
        for chunk, payload in received:
            if chunk.of not in flat:
                flat[chunk.of] = torch.empty(sizes[chunk.of], dtype=torch.uint8).numpy()
            data = np.frombuffer(payload, np.uint8)
            position = 0
            for offset, size in chunk.ranges:
                flat[chunk.of][offset : offset + size] = data[position : position + size]
                position += size
        self._last_mean = mean
        self._position = mean.position
        if shared is None:
            self._shared_gradient = None
            gradient = flat["gradient"]
        else:
            self._shared_gradient = weakref.ref(shared)  # every `.grad` references it
            gradient = shared
        return mean, gradient, flat.get("buffers")

    def _map(self, region: Region) -> mmap.mmap:
        """Map a region of the aggregator's shared memory into this process, or reuse an earlier mapping.

        Raises ConnectionLost if the aggregator is gone.
        """
        try:
            mapping = self._mappings.pop(region.number, None) or map_writable(region)
        except OSError as error:
            raise ConnectionLost(f"the aggregator's shared memory cannot be mapped: {error}") from error
        self._mappings[region.number] = mapping
        if len(self._mappings) > _MAPPINGS_KEPT:
            least_recently_used = next(iter(self._mappings))
            del self._mappings[least_recently_used]
        return mapping

    def _ticket_size(self) -> int:
        batch_size = 1 if self.data is None else self.data.batch_size
        return batch_size * self.accumulate * self._spec.worker.process_count

    def _position_now(self) -> chief.DataPosition:
        """Return how far the job is in its training data, as the aggregator last reported.

        Before the first report, that is estimated from the script's step.
        """
        examples = self.steps_done * self._spec.aggregation.workers * self._ticket_size()
        return self._position or chief.DataPosition(examples, self.passes.first_ticket, estimated=True)


def report_end(
    connection: ChiefConnection,
    spec: JobSpec,
    steps: int | None = None,
    position: chief.DataPosition | None = None,
    reports: list[chief.ChiefReport] | None = None,
) -> None:
    """Tell the aggregator that the copy of the script that runs the optimizer has ended; await its answer.

    `steps` and `position` say how far it got in training and in the data; None if it took no step. `reports`
    are its unsent progress reports, which go first. If no aggregator can be reached in time, this only logs a
    warning, and the job still succeeds.
    """
    deadline = time.monotonic() + spec.aggregation.wire.timeout_seconds

    def check() -> None:
        if time.monotonic() > deadline:
            raise TimeoutError

    try:
        while connection.leave is None:
            try:
                connection.connect(check)
                for message in (*(reports or ()), chief.ChiefFinished(steps, position)):
                    connection.send(message)
                while connection.leave is None:
                    check()
                    connection.poll(SLICE)
            except ConnectionLost as error:
                connection.lose(error)
    except (TimeoutError, Refused) as error:
        _log.warning("the chief could not tell the aggregator that its script has ended: %r", error)


def _numbers(values: Mapping[str, Any] | None) -> dict[str, float] | None:
    """Return those of the metrics in `values` that are single numbers, as floats; None if there are none.

    Their number and the length of their names are cut to what the aggregator accepts.
    """
    numbers = {}
    for name, value in (values or {}).items():
        if not isinstance(value, str | bytes):
            with suppress(TypeError, ValueError, RuntimeError):
                number = float(value.detach() if torch.is_tensor(value) else value)
                numbers[str(name)[:_LONGEST_NAME]] = number
    return dict(list(numbers.items())[:MAX_METRICS]) or None
