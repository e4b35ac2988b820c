"""Prepares a worker's model for each ticket. A session chooses one of the two classes for its kind of job."""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from backupsync.spec import JobSpec
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import Assign
from backupsync.wire.schema import Schema, Section
from backupsync_worker.connection.membership import RestartRequired
from backupsync_worker.tensors.accumulation import autocast_context
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.training.gradient_task import GradientTask


class TicketSetup:
    """Prepares the model for a gradient as soon as its mini-batch is assigned.

    It serves jobs in which the aggregator runs the optimizer. A job whose script runs its own optimizer, in a
    process called the chief, uses `DeferredSetup`.
    """

    def __init__(self, spec: JobSpec, flat: FlatModel) -> None:
        self._flat = flat
        self._autocast = spec.training.autocast
        self.batch_device = flat.device if spec.aggregation.steps == 1 else None
        self.epochs = spec.training.epochs or 1

    def check(self, assign: Assign) -> None:
        """Check that the worker can compute the mini-batch that the aggregator has assigned.

        This base class accepts every assignment.
        """

    def adopt(self, schema: Schema) -> None:
        """Switch the worker's model to the job's `schema`: the tensors, with their shapes and roles."""
        self._flat.adopt(schema)

    def load(self, section: Section, chunks: Sequence[Buffer]) -> None:
        """Load received parameters into the worker's model.

        `section` says which they are: the frozen tensors, or all the others ("moving").
        """
        self._flat.load(section, *chunks)

    def begin(self, task: GradientTask) -> None:
        """Prepare the model for the first forward pass of `task`, the computation of one gradient.

        This also checks for parameters that only this worker has frozen.
        """
        assert self._flat.changes is not None
        self._flat.changes.before_ticket()
        task.begin(self._flat)

    def autocast(self) -> AbstractContextManager[Any]:
        """Return the autocast context for a forward pass, as `spec.training.autocast` sets it."""
        return autocast_context(self._autocast, self._flat.device)


class DeferredSetup(TicketSetup):
    """Prepares the model for a gradient only when the user's script reaches that training step.

    It serves jobs with a chief, the process that runs the script's own optimizer. There, the next mini-batch
    is assigned before the script has finished its previous step.
    """

    def __init__(self, spec: JobSpec, flat: FlatModel) -> None:
        super().__init__(spec, flat)
        self.batch_device = None  # the script moves its batches itself
        self.epochs = sys.maxsize  # the script counts the epochs itself
        self.script_step = 0
        self._unloaded: dict[Section, Sequence[Buffer]] = {}

    def check(self, assign: Assign) -> None:
        """Raise RestartRequired if the aggregator assigns an iteration that the user's script has passed.

        The script's training loop cannot go back, so the worker must restart.
        """
        if assign.iteration < self.script_step:
            raise RestartRequired(
                f"the chief has resumed from step {assign.iteration}, but this worker's script is at "
                f"step {self.script_step}, so the worker restarts"
            )

    def adopt(self, schema: Schema) -> None:
        """Switch to the job's new tensor layout, and discard received parameters that have the old one."""
        super().adopt(schema)
        self._unloaded.clear()

    def load(self, section: Section, chunks: Sequence[Buffer]) -> None:
        """Keep received parameters out of the model for now; `start` loads them at the script's next step."""
        self._unloaded[section] = chunks

    def begin(self, task: GradientTask) -> None:
        """Do nothing when a mini-batch is assigned: `start` prepares the model once the script gets to it.

        The base class also checks here for parameters that only one worker has frozen. That is not needed,
        because a worker's script also runs the code of the steps for which it computes no gradient.
        """

    def start(self, task: GradientTask) -> None:
        """Load the received parameters and prepare the model for `task`, the computation of one gradient.

        Call this once the user's script has reached the training step that the task belongs to.
        """
        for section in sorted(self._unloaded):
            super().load(section, self._unloaded.pop(section))
        task.begin(self._flat)

    def autocast(self) -> AbstractContextManager[Any]:
        """Return a context that does nothing, because the script applies autocast itself."""
        return nullcontext()
