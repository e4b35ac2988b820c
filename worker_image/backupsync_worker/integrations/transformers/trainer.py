"""The methods that a Trainer has only in a job. They pass the work to its `TrainingLoop`."""

import functools
from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

import transformers

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch, replaced
from backupsync_worker import chief
from backupsync_worker.chief.start import current_training
from backupsync_worker.integrations.transformers.arguments import (
    as_single_process,
    check_accelerator,
    check_arguments,
)
from backupsync_worker.integrations.transformers.checkpoints import restore_callbacks
from backupsync_worker.integrations.transformers.data import Placeholder, share_of_process_zero
from backupsync_worker.integrations.transformers.loop import ChiefLoop, TrainingLoop, WorkerLoop
from backupsync_worker.integrations.transformers.micro_batch import factor_under_torchrun

if TYPE_CHECKING:
    from transformers import Trainer as _Base
else:
    _Base = object


@functools.cache
def class_in_job(kind: type) -> type:
    """Return a subclass of the user's Trainer class `kind`, with the overrides that a job needs."""
    if issubclass(kind, _Overrides):
        return kind
    if not issubclass(kind, transformers.Trainer):
        raise ProgramError(f"{kind.__name__} uses TrainerMixin, so it must inherit from transformers.Trainer")
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__, "__doc__": kind.__doc__}
    return type(kind.__name__, (_Overrides, kind, _JobTrainer), names)


class _JobTrainer(transformers.Trainer):  # type: ignore[misc]
    """The job's overrides of Trainer methods that come after the user's classes in the MRO.

    They therefore see the arguments that the user's own `train` passes on to `super()`.
    """

    _job_loop: TrainingLoop | None = None

    def train(self, resume_from_checkpoint: Any = None, *arguments: Any, **keywords: Any) -> Any:
        if current_training() is not None:
            raise ProgramError(
                "the script calls Trainer.train() a second time, but the workers cannot follow the chief out "
                "of the first call: run one job for each call"
            )
        check_arguments(self.args)
        loop_class = ChiefLoop if chief.is_chief() else WorkerLoop
        loop = loop_class(self, super(_Overrides, self))
        with replaced(self, "_job_loop", loop), loop.running():
            return super().train(loop.checkpoint(resume_from_checkpoint), *arguments, **keywords)

    def hyperparameter_search(self, *_: Any, **__: Any) -> Any:
        raise ProgramError(
            "Trainer.hyperparameter_search() cannot be used in a job, which trains one model: run one job "
            "for each trial"
        )

    def create_accelerator_and_postprocess(self) -> None:
        check_arguments(self.args)
        if getattr(self.args, "enable_jit_checkpoint", False):
            # The job saves on SIGTERM too. This handler would end training, and the job would succeed.
            self.args.enable_jit_checkpoint = False
        super().create_accelerator_and_postprocess()
        check_accelerator(self.accelerator)

    def compute_loss(
        self, model: Any, inputs: Any, return_outputs: bool = False, num_items_in_batch: Any = None
    ) -> Any:
        result = super().compute_loss(model, inputs, return_outputs, num_items_in_batch)
        if (factor := factor_under_torchrun(self, num_items_in_batch)) == 1:
            return result
        return (result[0] * factor, result[1]) if return_outputs else result * factor

    def is_local_process_zero(self) -> bool:
        return chief.is_chief()

    def _save_scaler(self, output_dir: str) -> None:
        """Save no GradScaler state: a job disables it, and its empty state could not be loaded elsewhere."""

    def _load_callback_state(self) -> None:
        super()._load_callback_state()
        loop = self._job_loop
        if (
            isinstance(loop, ChiefLoop)
            and loop.resumed
            and not self.args.restore_callback_states_from_checkpoint
        ):
            restore_callbacks(self)


class _Overrides(_Base):  # type: ignore[misc]
    """The job's overrides of Trainer methods that come before the user's classes in the MRO.

    In a job, the Trainer's loop iterates over empty dummy batches, and workers read the real ones separately.
    These methods intercept the dummies, so that the user's overrides see only real batches.
    """

    _job_loop: TrainingLoop | None

    def get_train_dataloader(self) -> Any:
        with Patch.TRAINER.replace(self.accelerator, "prepare_data_loader", lambda loader, *_, **__: loader):
            loader = super().get_train_dataloader()
        if self._job_loop is not None and self._job_loop.needs_loader:
            return self._job_loop.take_loader(loader)
        return share_of_process_zero(loader, self.args.device)

    def num_examples(self, dataloader: Any) -> Any:
        return super().num_examples(getattr(dataloader, "real_loader", dataloader))

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: Any) -> Any:
        if self._job_loop is None:
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        if self._job_loop.stop_if_finished():
            return [], None
        return list(islice(epoch_iterator, num_batches)), None

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:  # noqa: ARG002
        if self._job_loop is None or not isinstance(inputs, Placeholder):
            raise ProgramError(
                "the script calls Trainer.training_step() on a batch of its own, whose gradient would not "
                "reach the job: use the loop of Trainer.train(), or call backupsync.backward() in your own"
            )
        return self._job_loop.step(model)

    def floating_point_ops(self, inputs: Any) -> Any:
        return 0 if isinstance(inputs, Placeholder) else super().floating_point_ops(inputs)

    def evaluate(self, *arguments: Any, **keywords: Any) -> Any:
        with as_single_process():
            return super().evaluate(*arguments, **keywords)

    def predict(self, *arguments: Any, **keywords: Any) -> Any:
        with as_single_process():
            return super().predict(*arguments, **keywords)

    def _maybe_log_save_evaluate(self, *arguments: Any, **keywords: Any) -> None:
        super()._maybe_log_save_evaluate(*arguments, **keywords)
        if isinstance(self._job_loop, ChiefLoop):
            self._job_loop.commit_checkpoint()

    def _save_checkpoint(self, *arguments: Any, **keywords: Any) -> None:
        if isinstance(self._job_loop, ChiefLoop):
            with self._job_loop.checkpoints.saving():
                super()._save_checkpoint(*arguments, **keywords)
        elif chief.is_chief():
            super()._save_checkpoint(*arguments, **keywords)
