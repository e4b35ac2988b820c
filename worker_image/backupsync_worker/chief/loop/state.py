"""The state that `prepare` leaves for its loader and for `backward`.

A process joins the job only at its first batch. Until then the script may still move, cast or freeze the
model, seed torch, and create its GradScaler or Accelerator.
"""

import sys
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import DataLoader

from backupsync.errors import ProgramError
from backupsync_worker.chief.loop.checks import WorkerChecks
from backupsync_worker.chief.loop.tracking import ChiefTracker, Pass, WorkerTracker
from backupsync_worker.chief.process import is_chief
from backupsync_worker.chief.start import start_training
from backupsync_worker.chief.training import Training


class LoopState:
    """The state that `prepare`, its loader and `backward` share in a script with its own training loop."""

    def __init__(self) -> None:
        self.model: nn.Module | None = None
        """The script's model; None outside a job, and before `prepare`."""
        self.loader: DataLoader[Any] | None = None
        """The script's original DataLoader that it trains on now: the first that it passed to `prepare`, and
        later the one it last began to iterate over. None if it has prepared none."""
        self.given_accumulate: int | None = None
        self.training: Training | None = None
        self.checks: WorkerChecks | None = None
        """The checks for mistakes in the script's training loop; None except on a worker."""
        self.tracker: ChiefTracker | WorkerTracker | None = None
        self.current: Pass | None = None
        """The script's pass (epoch) over the loader from `prepare` that gave it its current batch; None
        before the first."""
        self.backward_calls = 0
        self.logged: Mapping[str, Any] = {}

    @property
    def accumulate(self) -> int:
        """The number of `backward` calls per optimizer step.

        Raises ProgramError if `prepare` and Accelerate were given different numbers.
        """
        given = self.given_accumulate
        state = sys.modules.get("accelerate.state")
        accelerator_steps = 1
        if state and state.GradientState._shared_state:
            accelerator_steps = int(state.GradientState().num_steps)
        if given is not None and accelerator_steps not in (1, given):
            raise ProgramError(
                f"prepare(accumulate={given}): the Accelerator has "
                f"gradient_accumulation_steps={accelerator_steps}; omit accumulate, which then follows the "
                "Accelerator"
            )
        return given or accelerator_steps

    def join(self) -> Training:
        """Connect this process to the job, with the model and the loader that the script gave to `prepare`.

        Returns the `Training` that runs this process's steps. A later call only switches to the current
        loader. Raises ProgramError if the model or the loader cannot be used.
        """
        assert self.model is not None
        is_first = self.training is None
        training = start_training(self.model, self.loader, accumulate=self.accumulate)
        self.training = training
        training.script_holds_batch = True
        tracker_class: Any = ChiefTracker if is_chief() else WorkerTracker
        self.tracker = self.tracker or tracker_class(training)
        if is_first and self.logged:
            training.report(metrics=self.logged)
        return training

    def join_if_prepared(self) -> None:
        """Connect this process to the job now, if the script has called `prepare` and is not connected yet.

        Otherwise that happens only at the script's first batch.
        """
        if self.model is not None and self.training is None:
            self.join()

    def log(self, metrics: dict[str, Any]) -> None:
        """Store the metrics of a `backupsync.log()` call made outside a job or before the first batch.

        They are kept in `logged` for `logged_metrics()`, and are reported once the process joins a job.
        """
        values = {
            name: value.detach() if torch.is_tensor(value) else value for name, value in metrics.items()
        }
        self.logged = {**self.logged, **values}


LOOP: Final = LoopState()
