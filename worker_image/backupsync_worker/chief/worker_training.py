"""A worker's side of a step: it computes the script's current step if that is the job's, and else skips it.

The worker waits for its next ticket inside the step, so the script never gets ahead of the chief, and never
reaches the code after its last step.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

import msgspec
import torch
from torch import nn

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import JobSpec
from backupsync_worker.chief.distributed.broadcast_history import RECEIVED
from backupsync_worker.chief.loaders.ticket_batches import TicketReader, reads_same
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.process import notice, script_line
from backupsync_worker.chief.state.sync import KEY, worker_state
from backupsync_worker.chief.step_history import UNKNOWN_LOSS, Step
from backupsync_worker.chief.store import STORE
from backupsync_worker.chief.training import Forward, Loss, StepResult, Training
from backupsync_worker.connection.membership import RestartRequired
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.session import Session, register
from backupsync_worker.tensors.accumulation import Skip
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.model_checks import EvalModeCheck
from backupsync_worker.tensors.seeding import stream_seed
from backupsync_worker.training.gradient_task import JOB_ERRORS, GradientTask
from backupsync_worker.training.ticket_setup import DeferredSetup
from backupsync_worker.training.worker_loop import WorkerLoop

_MAX_OUTPUT_BYTES: Final = 1 << 16
"""The largest encoded size of the values (`Loss.output`) that a worker sends with one micro-batch to the
chief, the copy of the script that runs the optimizer. Those of a whole step must fit into one message
header."""
_LONGEST_CAUSE: Final = 400
"""The most characters of the text that says why a micro-batch was skipped. It must fit into the field
`Commit.skipped` of the message to the aggregator."""


class _ScriptSession(Session):
    """A worker's connection to a job whose script runs its own optimizer.

    Its batch size, gradient accumulation and loader come from that script, and not from the manifest.
    """

    def connect(self, model: nn.Module, settings: dict[str, Any]) -> WorkerLoop:
        """Join the job with the model, and return the worker's loop.

        `settings` replace fields of `spec.training`, such as the batch size, with the script's own values.
        """
        training = self._spec.training.model_copy(update=settings)
        self._spec = self._spec.model_copy(update={"training": training})
        self.custom_loop = False  # the chief's parameters replace whatever the script writes between steps
        loop = self._create_loop(model, None, None)
        STORE.on_wait = self._record_progress
        self._join()
        NOTE_SENDER.flush()
        return loop

    def _create_setup(self, flat: FlatModel) -> DeferredSetup:
        self.setup = DeferredSetup(self._spec, flat)
        return self.setup

    def set_step(self, step: int) -> None:
        """Record the script's current step, and count that as progress, so the worker does not seem hung."""
        self.setup.script_step = step
        self._record_progress()

    def _record_progress(self) -> None:
        self._member.progress += 1


class WorkerTraining(Training):
    """The training step on a worker, in a job whose script runs its own optimizer in another process.

    `start.py` creates one in each worker's process, and the script calls it on its training thread, directly
    or through an integration. It computes only the step for which the aggregator has assigned it a
    mini-batch, and skips those that the job has passed. The script's optimizer never steps, because the
    parameters come from that other process, the chief.
    """

    def __init__(
        self,
        launch: WorkerLaunch,
        spec: JobSpec,
        model: nn.Module,
        data: TrainingData | None,
        accumulate: int,
        *,
        loss_scaling: bool,
    ) -> None:
        super().__init__(model, data, accumulate)
        seed = script_seed(spec.training.seed, torch.initial_seed())
        settings = {
            "seed": seed,
            "accumulate": accumulate,
            "batch_size": (data.batch_size if data else 1) * accumulate * spec.worker.process_count,
            "autocast": "float16" if loss_scaling else "None",
        }
        session = _ScriptSession(launch)
        self._session = session
        register(session)
        self._eval_mode = EvalModeCheck(model, notice)
        self._device = next(parameter.device for parameter in model.parameters() if parameter.requires_grad)
        self._computing = False
        self._checked_pass = -1
        self._task: GradientTask | None = None
        self._not_finite_at: int | None = None
        """The last step in which this worker's gradient was not finite; None if there was none. It is set
        only with an older aggregator, which refuses such a gradient and asks for another mini-batch."""
        self._loss = UNKNOWN_LOSS
        with self._running_user_code():
            self._reader = TicketReader(session.connect(model, settings), session.steps, accumulate)

    @property
    def exit_code(self) -> Exit | None:
        """The code with which the worker must exit, once the job has ended or replaced it; else None."""
        return self._session.exit_code

    def chief_step(self) -> int:
        """Wait until this worker is assigned a mini-batch, and return the training step that it is for.

        That is the step of the chief, the copy of the script that runs the optimizer.
        """
        return self._ticket().assign.iteration

    def script_record(self) -> Step | None:
        """Return what the chief has recorded about the training step that this worker's script is at.

        The chief is the copy of the script that runs the optimizer, and whose loop the workers follow.
        Returns None if there is no record, or if a script that may resume from a checkpoint has not yet said
        which step it is at.
        """
        self.skip_if_failed()
        self._session.set_step(self.steps_done)
        return self.history.step(self.steps_done) if self._await_known_step() else None

    def skip_micro_step(self, step: int | None = None) -> StepResult:
        """Advance the training step by one micro-batch, but leave that micro-batch out of the mean gradient.

        `step` is the number of steps that a resumed script has already completed. This does nothing while a
        script that may resume from a checkpoint has not yet given that number. The result holds only the
        job's loss, which is the previous step's until this one is complete.
        """
        if step is None and not self._await_known_step():
            return StepResult(self._loss)
        return super().skip_micro_step(step)

    def read_ticket(self) -> bool:
        """Wait until the aggregator assigns a mini-batch, and load it if the script can compute it now.

        Returns False, and loads nothing, if the mini-batch is for another step or loader than the script is
        at.
        """
        while True:
            task = self._ticket()
            if task.assign.iteration != self.steps_done and self._await_known_step():
                return False
            step = self.history.step(task.assign.iteration)
            if not self._await_known_step() and step and self.data and not reads_same(step, self.data):
                return False
            if not self.micro_batch:
                self._apply_attributes(task.assign.iteration)
            if self._read(task):
                return True

    def ticket_batch(self, micro_batch: int) -> Any:
        """Wait until the aggregator assigns a mini-batch, and return its micro-batch with this index.

        If the mini-batch has too few micro-batches, the last one is returned.
        """
        while not self._read(self._ticket()):
            pass
        batches = self._session.steps.batches()
        return self._wrapped(batches[min(micro_batch, len(batches) - 1)].data)

    def example_batch(self, number: int = 0) -> Any:
        """Read one of the loader's first batches, to give the script in a step that this worker skips.

        The search starts at batch `number`, and prefers a batch without NaN or infinity.
        """
        with self._running_user_code():
            return super().example_batch(number)

    def start_epoch(self, epoch: int | None = None, steps_done: int | None = None) -> None:  # noqa: ARG002
        """Read the next mini-batch with new loader processes, which see changes to the dataset.

        The arguments are ignored, because the batches of each epoch are chosen by the chief, the copy of the
        script that runs the optimizer.
        """
        self._reader.outdated = True
        if self.data is not None and self.data.wrapper is not None and not self.script_holds_batch:
            self.data.wrapper.end_pass()

    def _await_known_step(self) -> bool:
        """Wait until this worker has a mini-batch, and return whether `steps_done` is valid yet.

        A script that resumes from a checkpoint says which step it is at only in its first training step.
        """
        return not self.chief_step() or self.stepped or not self.history.may_resume

    def _apply_attributes(self, step: int) -> None:
        """Update this worker's Python attributes, such as the model's, to their values at step `step`.

        They come from the chief, the copy of the script that runs the optimizer. DataLoader worker processes
        see a changed dataset only in the next pass over the loader.
        """
        changed = worker_state().apply(self.published.get(KEY, b""), step, only_data=step != self.steps_done)
        self._reader.outdated |= changed and self.data is not None and not self.data.workers

    def _read(self, task: GradientTask) -> bool:
        """Load the mini-batch that was assigned to this worker, and return whether that succeeded.

        If it did not, the mini-batch is given back to the aggregator.
        """
        if self.data is None or self._reader.has_read(task, self.data):
            return True
        with self._running_user_code():
            return self._reader.read(task, self.data, self.history.step(task.assign.iteration))

    def _on_first_step(self) -> None:
        if (step := self.chief_step()) < self.steps_done:
            raise ProgramError(
                f"the script begins at step {self.steps_done} on this worker, but the chief is at step "
                f"{step}; make every process start from step 0 or from one of this job's checkpoints"
            )
        if self.script_holds_batch and self.steps_done:
            RECEIVED.check_resumed(self.steps_done)

    def _micro_step(self, forward: Forward | Skip, *, last: bool) -> StepResult:
        self._session.set_step(self.steps_done)
        if isinstance(forward, Skip) and self.script_holds_batch:
            worker_state().variables.has_skipped = True
        if not (self.micro_batch or self._computing):  # after an error, its ticket has already begun
            self._computing = self._begin()
        if self._computing:
            self._computing = self._compute(forward)
        if last:
            while self._computing or self._begin():  # another ticket follows a refusal or a reconnection
                self._computing = self._compute(forward)
            self._session.set_step(self.steps_done + 1)
        loss = self.history.loss(self.steps_done)
        return StepResult(self._loss if loss is None else loss)

    def _ticket(self) -> GradientTask:
        """Return this worker's current assignment of a mini-batch, or wait for the next from the aggregator.

        Raises SystemExit when the job has ended.
        """
        steps = self._session.steps
        if steps.step is None:
            with self._running_user_code():
                if steps.begin_step() is None:
                    raise SystemExit(self._session.exit_code)
        task = steps.current_task("backward")
        if task is self._task:
            return task
        self._task = task
        if isinstance(task.assign.chief, int):
            STORE.follow(task.assign.chief)
        self.published = task.assign.state or {}
        self.history.update(self.published)
        if isinstance(task.assign.loss, float):
            self._loss = task.assign.loss
        return task

    def _begin(self) -> bool:
        """Wait for a mini-batch, and load it and the parameters if it is for the step that the script is at.

        Returns False if the job is at another step, so that the script's step computes nothing.
        """
        while True:
            task = self._ticket()
            if task.assign.iteration != self.steps_done:
                return False
            if self.script_holds_batch and self._not_finite_at == self.steps_done:
                raise RestartRequired(
                    f"this worker's gradient for step {self.steps_done} was not finite, and its script "
                    "cannot go back to take another mini-batch, so the worker restarts"
                )
            if self.script_holds_batch and self.micro_batch:
                raise RestartRequired(
                    f"step {self.steps_done} must be computed again, and this worker's script cannot go back "
                    "to its first micro-batch, so the worker restarts"
                )
            if self.script_holds_batch:
                message = self.published.get(KEY, b"")
                worker_state().apply_after_batch(message, self.steps_done, self.history.first_step)
            elif self.sends_attributes:
                self._apply_attributes(self.steps_done)
            if not self._session.steps.end_if_late() and self._read(task):
                self._check_length()
                self._session.setup.start(task)
                return True

    def _check_length(self) -> None:
        step = self.history.step(self.steps_done)
        if step is not None and step.pass_number != self._checked_pass and self.data is not None:
            self._checked_pass = step.pass_number
            if step.examples != self.data.examples:
                notice(
                    reasons.DATA_DIFFERS,
                    f"a worker's dataset has {self.data.examples} examples, the chief's {step.examples}",
                    "give every process the same data, in the same order",
                )

    def _compute(self, forward: Forward | Skip) -> bool:
        """Run forward and backward for one micro-batch; return whether its mini-batch has more of them.

        If `forward` is a `Skip`, the micro-batch is left out of the mean gradient instead.
        """
        steps = self._session.steps
        task = self._ticket()
        with self._allowing_skip(task), self._running_user_code():
            loss = forward if isinstance(forward, Skip) else self._forward(forward, task)
            if isinstance(loss, Loss):
                self._eval_mode.check(loss.value)
                device_type = self._device.type
                with (
                    torch.autocast(device_type, enabled=False)
                    if torch.is_autocast_enabled(device_type)
                    else nullcontext()
                ):
                    steps.backward(loss.value, loss.weight, _encode(loss.output))
            elif task.can_skip:
                steps.backward(loss)
            else:
                raise ProgramError(
                    f"a mini-batch was skipped because {loss.cause}, which this job's older aggregator does "
                    "not support; use the same version for aggregator and workers"
                )
            steps.end_step()
        if not (task.result_is_finite or task.can_skip):
            self._not_finite_at = self.steps_done
        return not task.has_ended

    def _forward(self, forward: Forward, task: GradientTask) -> Loss | Skip:
        if task.backward_failed:  # part of its gradient may have been sent
            return Skip(f"its backward pass failed, and cannot be repeated ({script_line()})")
        result = forward(None if self.data is None else self._wrapped(self._session.steps.batch()))
        if result is None:
            task.undo_forward()
            return Skip("the training step returned None")
        return result if isinstance(result, Loss) else Loss(result)

    @contextmanager
    def _allowing_skip(self, task: GradientTask) -> Iterator[None]:
        """Let the script's loop catch an error from the enclosed code, and skip or retry the micro-batch.

        The worker keeps its mini-batch, and records only the error's text, so that the error's tensors can be
        freed.
        """
        try:
            yield
        except Exception as error:
            if self.script_holds_batch and not task.has_ended and not isinstance(error, JOB_ERRORS):
                task.undo_forward()
                cause = f"the script caught an error from {script_line()}: {error!r}"
                self.failure = Skip(cause[:_LONGEST_CAUSE])
                self._computing = True
            raise

    @contextmanager
    def _running_user_code(self) -> Iterator[None]:
        """Mark the enclosed code as the user's data loading or forward pass, by setting `in_forward`.

        Such code is exempt from the restrictions on a worker's script, so that the dataset can, for example,
        cache a file with `torch.save`. An error that it raises is recorded in `failure`.
        """
        was_in_forward = self.in_forward
        self.in_forward = True
        try:
            yield
        except BaseException as error:
            self.failure = None if was_in_forward else error
            raise
        finally:
            self.in_forward = was_in_forward


def script_seed(job_seed: int, torch_seed: int) -> int:
    """Return the seed for the data order and each mini-batch's random numbers.

    It combines the job's seed with the one that the script gave to `torch.manual_seed`.
    """
    return stream_seed(job_seed, "chief", torch_seed)


def _encode(output: Any) -> bytes | None:
    if output is None:
        return None
    encoded = msgspec.msgpack.encode(output)
    if len(encoded) > _MAX_OUTPUT_BYTES:
        raise ProgramError(
            f"the values that a micro-batch passes to the chief have {len(encoded)} bytes, but at most "
            f"{_MAX_OUTPUT_BYTES} are allowed; log fewer or smaller values"
        )
    return encoded
