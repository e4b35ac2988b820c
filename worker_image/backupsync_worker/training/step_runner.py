"""A worker's training loop: it takes a ticket, computes that mini-batch's gradient, and sends it.

This is the worker's side of Chen et al., "Revisiting Distributed Synchronous SGD" (algorithm 3). A ticket
names a mini-batch, and its `GradientTask` takes one step for each micro-batch. A step is three calls:

1. `begin_step` continues the current ticket, or waits for a new one and loads its parameters. The program
   then reads its `batch` and runs the forward pass.
2. `backward` adds to the gradient. In a ticket's last step, it sends the gradient in chunks while backward
   is still running.
3. `end_step` checks that the program has called `backward`, and has not changed its parameters since.

The task's `TaskPhase` says how the ticket ended. If the aggregator already has its N gradients, the task is
abandoned without an error: `backward` returns early, and the next `begin_step` waits for a new ticket. The
same happens when the connection is lost. A task that has failed raises its error again in `end_step`.

`Session` builds its loop on these calls. A framework that owns the training loop can make them directly:

    while steps.begin_step() is not None:
        steps.backward(loss(model, steps.batch()))
        steps.end_step()
"""

import logging
import traceback
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from backupsync.batch_ranges import batch_index
from backupsync.errors import ProgramError
from backupsync.spec import JobSpec
from backupsync.wire.messages import WEIGHTS
from backupsync.zmq_client import ConnectionLost
from backupsync_worker.connection.membership import Membership
from backupsync_worker.data.batches import EndOfData, MicroBatch
from backupsync_worker.runtime.program_errors import trim_traceback
from backupsync_worker.telemetry.logged_values import LoggedValues
from backupsync_worker.tensors.accumulation import Skip
from backupsync_worker.tensors.device import describe_shapes, to_device
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.seeding import save_rng_state
from backupsync_worker.training.gradient_task import GradientTask, TaskPhase
from backupsync_worker.training.iteration import Iteration
from backupsync_worker.training.loss_weights import WeightValidator, loss_and_weight
from backupsync_worker.training.worker_loop import LeftEarly, WorkerLoop

_log = logging.getLogger(__name__)


class StepRunner:
    """Runs training steps for an attached model. One step computes one micro-batch."""

    def __init__(
        self, spec: JobSpec, member: Membership, flat: FlatModel, loop: WorkerLoop, logged: LoggedValues
    ) -> None:
        assert flat.changes is not None
        self._spec = spec
        self._member = member
        self._loop = loop
        self._logged = logged
        self._flat = flat
        self._changes = flat.changes
        self.step: Iteration | None = None
        """The step that has begun and not ended."""
        self.computed = False
        """Whether a complete gradient has been sent."""
        self._task: GradientTask | None = None
        """The newest ticket's task, which outlives an interrupted loop."""
        self._ticket_continues = False
        """The last step ended normally, and its ticket has more micro-batches."""
        self._is_reading = False
        self._autocast = ExitStack()
        self._overlap_guard = ExitStack()
        self._passes_weights: bool | None = None
        """Whether the program passes weights with its losses; None before its first loss."""
        self._weight_validator = WeightValidator()
        self._restore_random_state: Callable[[], None] | None = None
        """In a short mini-batch, returns the random generators to the beginning of the step."""

    # ---- One step

    def begin_step(self) -> Iteration | None:
        """Wait for the next micro-batch, load its parameters and enter autocast; None once the job ends."""
        task = self._task if self._ticket_continues else self._next_task()
        while task is not None and not self._loop.continue_task(task):
            self._send_ready(custom_loop=self._changes.custom_loop)
            task = self._next_task()
        if task is None:
            return None
        self._restore_random_state = save_rng_state() if task.is_short else None
        self._autocast.enter_context(self._loop.setup.autocast())
        if self._loop.overlap is not None:
            self._loop.overlap.guard(self._overlap_guard)
        self._task = task
        self._ticket_continues = False
        self._logged.begin_pass(first=not task.has_pushed)
        names_range = self._spec.training.min_batch_size or task.is_share
        index = batch_index(task.ticket) if names_range else task.ticket
        self.step = Iteration(task.assign.iteration, index, task.pushed, task.data_epoch)
        return self.step

    def batch(self, dataset: Any = None) -> Any:
        """Return the data of the current step."""
        self.batches(dataset)
        return self.current_task("batch").take()

    def backward(
        self, loss: Tensor | Skip, weight: float | Tensor | None = None, output: bytes | None = None
    ) -> None:
        """Run backward. A ticket's last step also sends the gradient; a late gradient is abandoned.

        `output` reaches the job's chief if the gradient is accepted.
        """
        task = self.current_task("backward")
        self._logged.output = output
        self._logged.flush()
        if task.phase is TaskPhase.SENT:
            raise ProgramError(
                "push() was called again after the gradient was sent; add up the losses and push their sum"
            )
        if self._loop.overlap is not None:
            self._loop.overlap.end_forward(self._overlap_guard)
        if task.phase is TaskPhase.REPEAT_REQUESTED:
            self._send_ready(custom_loop=False)
        if task.has_ended:
            return
        self.exit_autocast()
        checked_weight = None if isinstance(loss, Skip) else self._check_weight(weight)
        was_sent = task.push(
            loss, checked_weight, self._logged, done_with_parameters=not self._changes.custom_loop
        )
        if was_sent:
            self.computed = True
        elif task.has_ended:
            self._send_ready(custom_loop=self._changes.custom_loop)

    def end_step(self) -> None:
        """End the step. Raises ProgramError if it had no backward, or changed the model afterwards."""
        task = self.current_task("end_step")
        assert self.step is not None
        self.leave_step()
        try:
            if task.phase is TaskPhase.FAILED:
                assert task.error is not None
                raise task.error
            if task.has_ended:
                self._changes.check_after_push()
            elif task.pushed > self.step.micro_batch:
                self._ticket_continues = True
            elif self._loop.finishing:
                self._abandon()
            else:
                raise ProgramError(
                    "an iteration of the training loop ended without session.push(loss); call it once in "
                    "every iteration"
                )
        finally:
            self.step = None
            if not self._ticket_continues:
                self._release(task)

    # ---- The parts of a step

    def _next_task(self) -> GradientTask | None:
        """Resume a ticket that was interrupted halfway, or wait for a new one."""
        self.leave_step()
        if not self._loop.finishing:
            self._changes.check_after_push()  # catches writes between two loops
            if self._task is not None and not self._task.has_ended and self._task.has_pushed:
                self._task.resume()
                return self._task
        self._abandon()
        return self._loop.next()

    def batches(self, dataset: Any = None) -> list[MicroBatch]:
        """Return all micro-batches of the current ticket."""
        task = self.current_task("batch")
        self._is_reading = True
        try:
            self._loop.fetch(task, dataset)
        except EndOfData as error:
            raise ProgramError("batch(): the dataset is empty; check the source that it reads") from error
        finally:
            self._is_reading = False
        assert task.batches is not None
        return task.batches

    def _check_weight(self, weight: float | Tensor | None) -> float | None:
        has_weight = weight is not None
        if self._passes_weights is None:
            self._passes_weights = has_weight
            if has_weight and self._member.protocol < WEIGHTS and self._spec.aggregation.workers > 1:
                _log.warning(
                    "this job's aggregator runs an older version: it weights gradients by their number of "
                    "examples and ignores the weights that the program passes with its losses"
                )
        if self._passes_weights is not has_weight:
            raise ProgramError(
                "push(): some losses come with a weight and others without; pass one with every loss or none"
            )
        return None if weight is None else self._weight_validator.take(weight)

    def _send_ready(self, *, custom_loop: bool) -> None:
        if self._member.joined:
            try:
                self._member.ready_after_abandon(custom_loop=custom_loop)
            except ConnectionLost as error:
                self._member.lose(error)

    def _release(self, task: GradientTask) -> None:
        self.leave_step()
        self._logged.end_pass()
        self.step = None
        task.leave()

    def current_task(self, call: str) -> GradientTask:
        """Return the current step's task. Outside a step, raise a ProgramError that names `call`."""
        if self.step is None or self._task is None:
            raise outside_loop_error(call)
        return self._task

    def current_iteration(self) -> Iteration | None:
        """Return what is being computed or evaluated; None at other times, and while data is read."""
        if self._loop.evaluated_iteration is not None:
            return Iteration(self._loop.evaluated_iteration, ticket=-1, epoch=None)
        if self.step is None or self._task is None or self._is_reading:
            return None
        return Iteration(*self.step, epoch=self._task.data_epoch)  # `batch` may have read a dataset since

    def exit_autocast(self) -> None:
        """Leave the step's autocast context, if it is still active."""
        self._autocast.close()

    def leave_step(self) -> None:
        """Leave all contexts of the step. The model then has all its parameters."""
        self.exit_autocast()
        self._overlap_guard.close()

    # ---- Leaving a step early

    def end_if_late(self) -> bool:
        """End the step that has begun if its gradient would be late by now; return whether it has ended."""
        task = self.current_task("end_if_late")
        if task.is_needed():
            return False
        self._send_ready(custom_loop=False)
        self._release(task)
        return True

    def interrupt(self) -> None:
        """Leave the current step without ending it, as `break` does.

        The next `begin_step` resumes a partly pushed ticket, and returns an untouched one to the aggregator.
        """
        task = self.current_task("interrupt")
        self._release(task)
        if task.has_ended or self._loop.finishing:  # otherwise the step raised, or the ticket is incomplete
            self._loop.report_loop_exit()

    def wait_for_end(self) -> None:
        """Abandon any unfinished ticket, and wait for the job to end unless it has more work."""
        self.leave_step()
        self._abandon()
        with suppress(LeftEarly):
            self._loop.wait_for_end()

    def _abandon(self) -> None:
        self._ticket_continues = False
        if self._task is not None and not self._task.has_ended:
            self._task.abandon()
            self._member.inbox.allow_reassignment()
            self._send_ready(custom_loop=False)

    # ---- Recovery from errors

    @property
    def may_have_read_early(self) -> bool:
        """Whether the newest ticket's forward pass began on incomplete parameters, and has not ended."""
        task = self._task
        if task is None or task.has_ended:
            return False
        return task.began_with_overlap and not task.has_pushed

    def repeat_without_overlap(self) -> None:
        """Give up the current step, whose ticket then comes again."""
        self.leave_step()
        self.current_task("repeat").repeat()
        self._send_ready(custom_loop=False)

    def give_up_share(self, error: Exception) -> bool:
        """Give up the ticket if it is a share, whose form may have caused `error`; return whether it is."""
        task = self.current_task("give_up_share")
        if not task.is_share or task.phase not in (TaskPhase.COMPUTING, TaskPhase.FAILED):
            return False
        self.leave_step()
        if not self._loop.give_up_share(task, error):
            return False
        self._logged.flush()
        self._logged.pushed(None)
        self._send_ready(custom_loop=False)
        return True

    @property
    def in_short_batch(self) -> bool:
        """Whether the newest ticket has an epoch's short last mini-batch, and is unfinished or has failed."""
        task = self._task
        return task is not None and task.is_short and task.phase in (TaskPhase.COMPUTING, TaskPhase.FAILED)

    def leave_out_if_too_short(self, error: Exception, loss_of: Callable[[Any], Any]) -> bool:
        """Give up the ticket if the size of its mini-batch has caused `error`; return whether it has."""
        task = self.current_task("leave_out_if_too_short")
        if not task.is_short:
            return False
        self._loop.before_tolerating(error)
        short = self._loop.short_batch(error)
        if short is None:
            return False
        assert self.step is not None
        self.leave_step()
        traceback.clear_frames(error.__traceback__)  # they hold the failed pass's activations
        try_step = partial(self._try_step, loss_of, with_backward=task.phase is TaskPhase.FAILED)
        if not short.fails_only_if_short(short.parts[self.step.micro_batch], try_step):
            return False
        why = short.explain(error)
        _log.info("mini-batch %d: %s", self.step.ticket, why, exc_info=trim_traceback(error))
        self._logged.flush()
        self._logged.pushed(None)
        task.leave_out(why)
        self._send_ready(custom_loop=False)
        return True

    def _try_step(self, loss_of: Callable[[Any], Any], batch: Any, *, with_backward: bool) -> None:
        """Repeat the current step on another batch, without adding to the gradient."""
        assert self._restore_random_state is not None
        self._restore_random_state()
        self._member.enter("compute")
        with self._loop.setup.autocast():
            loss, _ = loss_and_weight(loss_of(to_device(batch, self._flat.device)))
        if with_backward:
            trained = [parameter for parameter in self._flat.trainable if parameter.requires_grad]
            torch.autograd.grad(loss, trained, allow_unused=True)

    @property
    def batch_shapes(self) -> str:
        """The shapes of the micro-batch that was being computed last; empty if the job has not loaded it."""
        task = self._task
        if task is None or task.phase not in (TaskPhase.COMPUTING, TaskPhase.FAILED):
            return ""
        return describe_shapes(task.latest_data)


def outside_loop_error(call: str) -> ProgramError:
    """Build the error for a call that needs a step in progress."""
    return ProgramError(f"{call}() was called outside the loop `for iteration in session`")
