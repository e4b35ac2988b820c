"""The training step that the chief and the workers both call, each at the same place in the script."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.runtime.exit_codes import Exit
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.process import script_line, world_size
from backupsync_worker.chief.step_history import StepHistory
from backupsync_worker.tensors.accumulation import Skip


class Loss(NamedTuple):
    """The result of a worker's forward pass: a micro-batch's loss, its weight, and an optional output.

    The output is sent to the chief, the copy of the script that runs the optimizer.
    """

    value: Tensor
    """The mean loss of the micro-batch."""
    weight: float | Tensor | None = None
    """The number of items that the loss averages over, such as labelled tokens; by default the number of
    examples in the micro-batch."""
    output: Any = None
    """An optional value that the worker sends with its gradient to the chief, the process that runs the
    optimizer. msgpack must be able to encode it."""


Forward = Callable[[Any], Tensor | Loss | None]
"""A function that takes a micro-batch, runs the forward pass and returns the loss, or None to skip that
micro-batch."""


class StepResult(NamedTuple):
    """The outcome of one optimizer step across all workers, as it is returned to the script.

    Only the chief, the process that runs the optimizer, gets all fields. A worker gets just the loss, which
    is the previous step's until the step is complete.
    """

    loss: float
    """The weighted mean of the loss over all micro-batches whose gradients went into the step."""
    examples: int = 0
    """The number of examples whose gradients went into the step; 0 if all micro-batches were skipped. In that
    case `loss` is their loss if it was not finite, or else the previous step's."""
    outputs: tuple[tuple[Any, float], ...] = ()
    """For each micro-batch whose gradient went into the step, the value that its worker sent to the chief
    (`Loss.output`) and its weight. Micro-batches without such a value are left out."""
    logged: Mapping[str, float] = {}
    """By name, the mean of the values that the workers passed to `backupsync.log()` in this step."""


class SaveAndExit(KeyboardInterrupt):
    """Raised in the chief, the process that runs the optimizer, when the job is suspended or stopped.

    It is raised before a step changes anything. Catch it, or KeyboardInterrupt, to save a checkpoint. The job
    does not succeed, even if the script then runs to its end.
    """


class Training(ABC):
    """The training step that every copy of the user's script calls at the same place.

    A worker computes a gradient in it. The chief, the one copy that runs the optimizer, receives the workers'
    mean. Get it from `start_training`.
    """

    def __init__(self, model: nn.Module, data: TrainingData | None, accumulate: int) -> None:
        self.model = model
        self.data = data
        self.accumulate = accumulate
        self.steps_done = 0
        """The number of optimizer steps that this process's script has completed, including those before a
        resume."""
        self.micro_batch = 0
        """How many micro-batches of the current optimizer step the script has been through; 0 between
        steps."""
        self.stepped = False
        """Whether this process's script has begun its first training step."""
        self.step_given = False
        """Whether the script has said which step it begins at, as it must in order to resume."""
        self.script_holds_batch = False
        """Whether the script takes each batch from the loader itself, as with `prepare` and `backward`. The
        forward function then ignores the batch that it is passed."""
        self.logged_names: set[str] = set()
        """The metric names that the workers have passed to `backupsync.log()` in any step. Only the chief,
        the process that runs the optimizer, collects them."""
        self.published: dict[str, bytes] = {}
        """Small named values that the chief, which runs the optimizer, sends to the workers with every step's
        parameters. On a worker, these are the ones that came with its current mini-batch."""
        self.sends_attributes = True
        """Whether each step also sends the workers the Python attributes that the script has changed in the
        chief, the process that runs the optimizer. False if a framework's integration does that itself, at
        another moment."""
        self.history = StepHistory()
        self.in_forward = False
        """Whether a worker is reading data, or is in its forward or backward pass."""
        self.failure: Skip | BaseException | None = None
        """The exception from a worker's last forward or backward pass, if any. It is a `Skip` instead if the
        script may catch the error and go on without that micro-batch."""

    @property
    @abstractmethod
    def exit_code(self) -> Exit | None:
        """The exit code once this process must exit, such as when the job has ended; else None."""

    @property
    def steps_per_epoch(self) -> int | None:
        """The number of optimizer steps in an epoch, as under DDP.

        It is None without a loader, or for a stream without a length.
        """
        return None if self.data is None else self.data.steps_per_epoch(world_size(), self.accumulate)

    def example_batch(self, number: int = 0) -> Any:
        """Read one of the loader's first batches, for a loop that needs a batch but only counts steps.

        The search starts at batch `number`, and prefers a batch without NaN or infinity.
        """
        assert self.data is not None, "there is no example batch without a DataLoader"
        return self._wrapped(self.data.example(number))

    @abstractmethod
    def start_epoch(self, epoch: int | None = None, steps_done: int | None = None) -> None:
        """Begin a new pass over the loader, which uses the dataset and sampler as they are at its first step.

        Args:
            epoch: Its number. By default, the passes are counted.
            steps_done: How many steps of this pass were completed before a resume. By default, all earlier
                passes are taken to be complete.
        """

    def chief_ended_epoch(self) -> bool:
        """On a worker, return whether the step that was just completed was the last of its epoch.

        The chief, the copy of the script that runs the optimizer, decides that by beginning a new pass over
        its loader. On the chief this is False, because it has not recorded its next step yet.
        """
        last = self.history.step(self.steps_done - 1)
        following = self.history.step(self.steps_done)
        return last is not None and following is not None and last.pass_number != following.pass_number

    def ticket_batch(self, micro_batch: int) -> Any:  # noqa: ARG002
        """Return one micro-batch of the mini-batch that the aggregator has assigned to this worker.

        The chief runs the optimizer and computes no gradient, so it gets a placeholder batch.
        """
        return self.example_batch()

    def chief_step(self) -> int:
        """Return how many steps the chief, the copy of the script that runs the optimizer, has completed.

        A worker waits for its next mini-batch to learn that.
        """
        return self.steps_done

    def step(self, forward: Forward, step: int | None = None) -> StepResult:
        """Run one optimizer step's forward and backward passes, for all `accumulate` micro-batches.

        A worker calls `forward` with each micro-batch, whose tensors are on the CPU, or computes nothing if
        the other workers have already completed the step. It returns only once the chief, the copy of the
        script that runs the optimizer, has begun a later step, and exits when the job ends.

        The chief publishes its parameters, waits, adds the mean gradient to `.grad` and sets the buffers.

        Args:
            forward: Returns a micro-batch's mean loss.
            step: The steps that a resumed script has already completed. Only the first call reads it.

        Returns:
            The step's mean loss, and on the chief also the workers' other results.

        Raises:
            SaveAndExit: The chief must save a checkpoint and exit.
            ProgramError: A restarted chief is at step 0, or the model or the loss is invalid.
        """
        for _ in range(self.accumulate - 1):
            self.micro_step(forward, step)
        return self.micro_step(forward, step)

    def micro_step(self, forward: Forward | Skip, step: int | None = None) -> StepResult:
        """Handle one of an optimizer step's `accumulate` micro-batches, for a loop with a call for each.

        A worker runs `forward` and the backward pass, or leaves the micro-batch out if it is passed a `Skip`.
        On the chief, the process that runs the optimizer, the step's last call fills `.grad` with the
        workers' mean, and returns the step's loss and other results. `step` is the number of steps that a
        resumed script has already completed; only the first call reads it.
        """
        self.skip_if_failed()
        if self.in_forward:
            raise ProgramError("a training step was started inside the forward pass of another")
        if not self.stepped:
            if step is not None and (isinstance(step, bool) or int(step) != step or step < 0):
                raise ProgramError(f"step={step!r}: must be the number of completed steps, 0 or more")
            self.steps_done = int(step or 0)
            self.stepped = True
            self.step_given = step is not None
            self._on_first_step()
        last = self.micro_batch == self.accumulate - 1
        result = self._micro_step(forward, last=last)
        if last:
            self.micro_batch = 0
            self.steps_done += 1
        else:
            self.micro_batch += 1
        return result

    def skip_micro_step(self, step: int | None = None) -> StepResult:
        """Advance the step like `micro_step`, but compute nothing for this micro-batch.

        It is for a batch that a worker's loop passed over without `backward()`, which is left out of the mean
        gradient. `step`, the number of steps that a resumed script has already completed, is passed to
        `micro_step`, whose result is returned.
        """
        return self.micro_step(Skip(f"the loop went on without calling backward() ({script_line()})"), step)

    def skip_if_failed(self) -> None:
        """If the script has caught an error of the last forward or backward pass, skip that micro-batch.

        If training cannot go on after that error, this method raises it again instead.
        """
        failure = self.failure
        if isinstance(failure, BaseException):
            raise failure
        if failure is not None:
            self.failure = None
            self.micro_step(failure)

    def retry_if_failed(self) -> bool:
        """If the script has caught an error of the last micro-batch, let the next `micro_step` repeat it.

        Returns whether it will be repeated: False if there was no error, or training cannot go on after it.
        """
        if not isinstance(self.failure, Skip):
            return False
        self.failure = None
        return True

    def report(  # noqa: B027 -- a worker has nothing to report
        self,
        *,
        total_steps: int | None = None,
        checkpoint: int | None = None,
        evaluation: Mapping[str, Any] | None = None,
        metrics: Mapping[str, Any] | None = None,
    ) -> None:
        """Show values in the job's status, its report and Prometheus. On a worker this does nothing.

        Args:
            total_steps: The step at which training will end.
            checkpoint: The step of a checkpoint that has just been written.
            evaluation: The metrics of an evaluation of the current parameters.
            metrics: Other values. Here and in `evaluation`, those that are not numbers are ignored.
        """

    def use(self, data: TrainingData | None) -> None:
        """Train on another DataLoader's `data` from now on.

        Raises ProgramError if the script switches between training with a loader and without one (None).
        """
        if (data is None) != (self.data is None):
            raise ProgramError(
                "the script trains both with and without a prepared loader; pass the loader of every phase "
                "to prepare(), or of none"
            )
        self.data = data

    def _wrapped(self, batch: Any) -> Any:
        """Pass a batch through the custom `__iter__` of the script's DataLoader subclass or wrapper, if any.

        If the script iterates over a loader from `prepare`, that loader does this, so the batch is returned
        unchanged.
        """
        if self.data is None or self.data.wrapper is None or self.script_holds_batch:
            return batch
        return self.data.wrapper.apply(lambda: batch)

    @abstractmethod
    def _on_first_step(self) -> None:
        """Check that the script begins at a valid step, such as from a checkpoint after a restart.

        This is called at its first training step, once `steps_done` is known.
        """

    @abstractmethod
    def _micro_step(self, forward: Forward | Skip, *, last: bool) -> StepResult:
        """Do this process's work for one micro-batch; `last` marks the last one of the optimizer step.

        A worker computes its gradient. The chief, which runs the optimizer, receives the step's mean
        gradient. Returns the loss and other results that the script gets from `micro_step`.
        """
