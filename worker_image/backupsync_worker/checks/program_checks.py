"""Runs all checks of the user's program at the right points: attach, loop start, push and close."""

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from backupsync.reasons import Notice
from backupsync.runtime.inherited_attributes import ASSIGNMENTS
from backupsync.runtime.tested_torch import untested_torch_warning
from backupsync.spec import JobSpec
from backupsync_worker.checks.ignored_methods import check_methods
from backupsync_worker.checks.ignored_training_code import IgnoredCodeCheck, install_torch_hooks
from backupsync_worker.checks.missing_join import MISSING_JOIN_CHECK
from backupsync_worker.checks.optimizer_methods import load_optimizer
from backupsync_worker.checks.program_arguments import STARTUP_OUTPUT, UnreadArgumentsCheck
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.tensors.model_checks import EvalModeCheck
from backupsync_worker.tensors.starting_weights import warn_of_compiled_keys


class ProgramChecks:
    """Checks the user's program for mistakes while it runs, and passes warnings to `notice`."""

    def __init__(self, spec: JobSpec, directory: str, notice: Notice) -> None:
        self._spec = spec
        self._notice = notice
        self.arguments = UnreadArgumentsCheck(spec, directory, notice)
        self.has_pushed = False
        self._ignored_code: IgnoredCodeCheck | None = None
        self._replaced_optimizers: list[Optimizer] = []
        self._optimizer: ProgramOptimizer | None = None

    def on_attach(self, model: nn.Module) -> None:
        """End the checks of the program's start, and begin those of its training code."""
        warn_of_compiled_keys(model, self._notice)
        if warning := untested_torch_warning(torch.__version__):
            NOTE_SENDER.send(warning.reason, warning.fact, warning.remedy)  # `notice` logs in every process
        MISSING_JOIN_CHECK.stop()
        STARTUP_OUTPUT.stop()
        self._eval_mode = EvalModeCheck(model, self._notice)
        install_torch_hooks()
        ASSIGNMENTS.report_to(self._notice)
        self._ignored_code = IgnoredCodeCheck(
            model, self._spec, self._notice, self._replaced_optimizers, self._optimizer
        )

    def load_optimizer(self, program: object, model: nn.Module) -> ProgramOptimizer | None:
        """Build and check a Program's own optimizer. Returns None if the job has the manifest's."""
        if self._spec.has_program_optimizer:
            self._optimizer = load_optimizer(program, model, self._spec.training)
        return self._optimizer

    def check_methods(self, program: object, model: nn.Module, dataset: object) -> None:
        """Raise ProgramError if a Program has code that the job would ignore, such as `collate_fn`."""
        self._replaced_optimizers = check_methods(
            program, model, dataset, self._spec.training, self._notice, self._optimizer
        )

    def between_steps(self) -> None:
        """Before a loop over the session and after each step, refuse code that the job has ignored."""
        assert self._ignored_code is not None
        self._ignored_code.check_between_steps()

    def on_push(self, loss: Tensor) -> Tensor:
        """Check a `session.push()`, and return its loss without any scaling by a GradScaler."""
        assert self._ignored_code is not None
        unscaled: torch.Tensor = self._ignored_code.check_loss(loss)
        self._eval_mode.check(unscaled)
        if not self.has_pushed:
            self.has_pushed = True
            self.arguments.check_at_first_step()
        return unscaled

    def close(self) -> None:
        """Stop checking for optimizer steps, since the program may train by itself after the job's loop."""
        if self._ignored_code is not None:
            self._ignored_code.close()
