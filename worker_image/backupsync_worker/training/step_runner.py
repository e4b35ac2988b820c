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

`Session` builds its loop on these calls. In short:

    while steps.begin_step() is not None:
        steps.backward(loss(model, steps.batch()))
        steps.end_step()
"""

import logging
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from backupsync.errors import ProgramError
from backupsync.protocol.batch_ranges import batch_index
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.spec import JobSpec
from backupsync_worker.connection.membership import Membership
from backupsync_worker.data.batches import EndOfData
from backupsync_worker.runtime.program_errors import trim_traceback
from backupsync_worker.telemetry.logged_values import LoggedValues
from backupsync_worker.tensors.accumulation import autocast_context
from backupsync_worker.tensors.device import describe_shapes, to_device
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.loss_scaling import free_graph
from backupsync_worker.tensors.seeding import save_rng_state
from backupsync_worker.training.gradient_task import GradientTask, TaskPhase
from backupsync_worker.training.iteration import Iteration
from backupsync_worker.training.iteration_methods import IterationMethods
from backupsync_worker.training.loss_weights import WeightValidator, loss_and_weight
from backupsync_worker.training.overlap_check import OverlapCheck
from backupsync_worker.training.worker_loop import LeftEarly, WorkerLoop

_log = logging.getLogger(__name__)


class StepRunner:
    """Runs the training steps of an attached model, each of which computes one micro-batch.

    `Session` creates it, and the training thread calls `begin_step`, `backward` and `end_step`, in that
    order. It takes its tasks from a `WorkerLoop`. A late gradient or a lost connection is never an error for
    the program: the step ends without a result, and the next one begins a newly assigned mini-batch.
    """

    def __init__(
        self,
        spec: JobSpec,
        member: Membership,
        flat: FlatModel,
        loop: WorkerLoop,
        logged: LoggedValues,
        methods: IterationMethods | None = None,
    ) -> None:
        assert flat.changes is not None
        self._spec = spec
        self._member = member
        self._loop = loop
        self._logged = logged
        self._methods = methods
        self._flat = flat
        self._changes = flat.changes
        self.step: Iteration | None = None
        """None between steps."""
        self.computed = False
        """Whether this process has sent at least one complete gradient."""
        self._task: GradientTask | None = None
        """The latest task. It is kept when the program leaves its loop, so that a later loop can resume
        it."""
        self._ticket_continues = False
        """Whether the last step ended normally, and its gradient has more micro-batches to compute."""
        self._is_reading = False
        self._autocast = ExitStack()
        self._overlap_guard = ExitStack()
        self._passes_weights: bool | None = None
        """None before the program's first loss."""
        self._weight_validator = WeightValidator()
        self._restore_random_state: Callable[[], None] | None = None
        """Set only for an epoch's short last mini-batch, whose step may be tried again."""

    # ---- One step

    def begin_step(self) -> Iteration | None:
        """Await the next micro-batch, load its parameters and enter autocast. None means the job's end."""
        task = self._task if self._ticket_continues else self._next_task()
        while task is not None and not self._loop.continue_task(task):
            self._send_ready(custom_loop=self._changes.custom_loop)
            task = self._next_task()
        if task is None:
            return None
        self._logged.begin_pass(first=not task.has_pushed)
        if self._methods is not None and not task.has_pushed:
            self._methods.run(task, self._loop.overlap)
        self._restore_random_state = save_rng_state() if task.is_short else None
        self._autocast.enter_context(self._autocast_context())
        if self._loop.overlap is not None:
            self._loop.overlap.guard(self._overlap_guard)
        self._task = task
        self._ticket_continues = False
        names_range = self._spec.training.min_batch_size or task.is_share
        index = batch_index(task.ticket) if names_range else task.ticket
        self.step = Iteration(
            task.assign.iteration, index, task.pushed, task.data_epoch, task.assign.progress
        )
        return self.step

    def batch(self, dataset: Any = None) -> Any:
        """Return the step's micro-batch. A given `dataset` is used for later ones too."""
        task = self.current_task("batch")
        self._is_reading = True
        try:
            self._loop.fetch(task, dataset)
        except EndOfData as error:
            raise ProgramError("batch(): the dataset is empty; check the source that it reads") from error
        finally:
            self._is_reading = False
        return task.take()

    def forward(self, loss_of: Callable[..., Any], *arguments: Any) -> Any:
        """Return `loss_of(*arguments)`. If the step checks `overlapForward`, an extra pass comes first."""
        check = self._overlap_check
        return loss_of(*arguments) if check is None else check.compare(loss_of, *arguments)

    @property
    def _overlap_check(self) -> OverlapCheck | None:
        return None if self._loop.overlap is None else self._loop.overlap.check

    @property
    def in_extra_pass(self) -> bool:
        """Whether the program's code runs only to check `overlapForward`, and must not affect the job."""
        return self._overlap_check is not None and self._overlap_check.in_extra_pass

    def backward(self, loss: Tensor | None, weight: float | Tensor | None = None) -> None:
        """Run backward, and send the gradient after the last micro-batch. See `Session.push`."""
        task = self.current_task("backward")
        self._logged.flush()
        if task.was_sent():
            raise ProgramError(
                "push() was called again after the gradient was sent; add up the losses and push their sum"
            )
        if self._loop.overlap is not None:
            self._loop.overlap.end_forward(self._overlap_guard, has_loss=loss is not None)
        if task.has_ended:
            self._flat.state.undo()  # the forward pass has gone on after the gradient was given up
            self._free_unused_graph(loss)
            return
        self._autocast.close()
        checked_weight = None if loss is None else self._check_weight(weight)
        task.push(loss, checked_weight, self._logged, done_with_parameters=not self._changes.custom_loop)
        if task.was_sent():
            self.computed = True
        elif task.has_ended:
            self._send_ready(custom_loop=self._changes.custom_loop)
            self._free_unused_graph(loss)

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
        """Resume an interrupted gradient, or wait for an assignment. None means that the worker is done."""
        self.leave_step()
        if not self._loop.finishing:
            self._changes.check_after_push()  # catches writes between two loops
            if self._task is not None and not self._task.has_ended and self._task.has_pushed:
                self._task.resume()
                return self._task
        self._abandon()
        return self._loop.next()

    def _check_weight(self, weight: float | Tensor | None) -> float | None:
        has_weight = weight is not None
        if self._passes_weights is None:
            self._passes_weights = has_weight
        if self._passes_weights is not has_weight:
            raise ProgramError(
                "push(): some losses come with a weight and others without; pass one with every loss or none"
            )
        return None if weight is None else self._weight_validator.take(weight)

    def _free_unused_graph(self, loss: Tensor | None) -> None:
        """Free the views of parameters in a loss that a script keeps, which would prevent an overlap."""
        if self._loop.overlap is not None and self._changes.custom_loop and isinstance(loss, Tensor):
            free_graph(loss)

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
        """Return the step's task, or outside a step raise a ProgramError that names the method `call`."""
        if self.step is None or self._task is None or self.in_extra_pass:
            raise outside_loop_error(call)
        return self._task

    def current_iteration(self) -> Iteration | None:
        """Return the step's or evaluation's iteration; None outside of those, and while data is read."""
        if (request := self._loop.evaluating) is not None:
            return Iteration(request.iteration, ticket=-1, epoch=None, progress=request.progress)
        if self._methods is not None and (assign := self._methods.running_for) is not None:
            return Iteration(assign.iteration, ticket=-1, epoch=None, progress=assign.progress)
        if self.step is None or self._task is None or self._is_reading:
            return None
        return self.step._replace(epoch=self._task.data_epoch)  # `batch` may have read a dataset since

    def _autocast_context(self) -> AbstractContextManager[Any]:
        return autocast_context(self._spec.training.autocast, self._flat.device)

    def leave_step(self) -> None:
        """Exit the step's autocast context, and finish loading any parameters that were still arriving."""
        self._autocast.close()
        self._overlap_guard.close()

    # ---- Leaving a step early

    def interrupt(self) -> None:
        """Leave the current step without ending it, as `break` in the training loop does.

        If some micro-batches of its gradient are done, the next `begin_step` resumes it. If none is, that
        call gives the mini-batch back to the aggregator.
        """
        task = self.current_task("interrupt")
        self._release(task)
        if task.has_ended or self._loop.finishing:  # otherwise the step raised, or the ticket is incomplete
            self._loop.report_loop_exit()

    def wait_for_end(self) -> None:
        """Abandon any unfinished gradient, and wait until the job ends or assigns this worker more work."""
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

    def give_up_share(self, error: Exception) -> bool:
        """Abandon a share and return True, since its unusual batch sizes may have caused `error`."""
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
        """Whether the latest gradient is of an epoch's short last mini-batch, and is unfinished or failed."""
        task = self._task
        return task is not None and task.is_short and task.phase in (TaskPhase.COMPUTING, TaskPhase.FAILED)

    def leave_out_if_too_short(self, error: Exception, loss_of: Callable[[Any], Any]) -> bool:
        """Skip an epoch's short last mini-batch and return True, if trials of `loss_of` blame its size."""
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
        """Try the loss on `batch` with the step's random numbers, without adding to the gradient."""
        assert self._restore_random_state is not None
        self._restore_random_state()
        self._member.enter("compute")
        with self._autocast_context():
            loss, _ = loss_and_weight(loss_of(to_device(batch, self._flat.device)))
        if with_backward:
            trained = [parameter for parameter in self._flat.trainable if parameter.requires_grad]
            torch.autograd.grad(loss, trained, allow_unused=True)

    @property
    def batch_shapes(self) -> str:
        """The shapes of the latest micro-batch for error messages, or "" once its task has ended."""
        task = self._task
        if task is None or task.phase not in (TaskPhase.COMPUTING, TaskPhase.FAILED):
            return ""
        return describe_shapes(task.latest_data)


def outside_loop_error(call: str) -> ProgramError:
    """Build the error for a call of the method named `call` outside a training step."""
    return ProgramError(f"{call}() was called outside the loop `for iteration in session`")
