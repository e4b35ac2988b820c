"""The strategy, which passes Lightning's calls on to the chief's or the worker's part of `fit()`."""

import inspect
import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from torch import Tensor

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch
from backupsync_worker import chief
from backupsync_worker.chief.distributed import collectives
from backupsync_worker.integrations.lightning.checks import check_trainer
from backupsync_worker.integrations.lightning.data import prepare_once
from backupsync_worker.integrations.lightning.fit import ChiefFit, WorkerFit

if TYPE_CHECKING:
    _Base: Any
else:
    _Base = object


class StrategyMixin(_Base):  # type: ignore[misc]
    """The Lightning strategy that trains with a BackupSync job's workers.

    Outside a job, it trains in this process on one device.
    """

    strategy_name = "backupsync"
    _lightning: ClassVar[ModuleType]
    _has_fitted: ClassVar[bool] = False

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._role = chief.role()
        self._fit: ChiefFit | WorkerFit | None = None
        # Lightning sets these three from the Trainer's arguments.
        self.parallel_devices: list[torch.device] = []
        self.num_nodes = 1
        self._layer_sync: Any = None

    def set_world_ranks(self) -> None:
        """Choose the device and, in a job, make Lightning see DDP with N nodes.

        Rank 0 is the chief, the copy of the script that runs the optimizer. Every worker has rank 1.
        """
        self._root_device = self.parallel_devices[0]
        self.num_nodes = 1
        if self._role is None:
            return
        if self._root_device.type == "cuda" and torch.cuda.current_device():
            self._root_device = torch.device("cuda", torch.cuda.current_device())  # This process's own GPU.
        self.world_size = chief.world_size()
        self.num_nodes = self.world_size
        self.global_rank = 0 if self._role == "chief" else 1
        self._lightning.utilities.rank_zero_only.rank = self.global_rank
        self._launcher = _Launcher(self._launch)

    @property
    def is_global_zero(self) -> bool:
        """Whether this process logs and saves, like rank 0: it does unless it is one of a job's workers."""
        return self._role != "worker"

    def _launch(self, function: Callable[..., Any], arguments: tuple[Any, ...], trainer: Any) -> Any:
        """Run the Trainer's `fit()`, `validate()`, `test()` or `predict()` (`function`) in a job.

        Meanwhile `prepare_data` runs only once per machine, and Lightning installs no signal handlers.
        """
        data = trainer._data_connector
        with (
            Patch.LIGHTNING.replace(data, "prepare_data", partial(prepare_once, data.prepare_data)),
            # Lightning would exit after SIGTERM without saving, and with the code of a finished script.
            Patch.LIGHTNING.replace(trainer._signal_connector, "register_signal_handlers", lambda: None),
        ):
            if trainer.state.fn != "fit":
                return function(*arguments)
            return self._run_fit(function, inspect.signature(function).bind(*arguments).arguments, trainer)

    def _run_fit(self, function: Callable[..., Any], arguments: dict[str, Any], trainer: Any) -> None:
        if StrategyMixin._has_fitted:
            raise ProgramError(
                "Trainer.fit() was called a second time, but the workers stay in the first call; run one job "
                "for each call, or change the training in on_train_epoch_start"
            )
        StrategyMixin._has_fitted = True
        fit_class = ChiefFit if self._role == "chief" else WorkerFit
        self._fit = fit_class(self._lightning, trainer)
        ckpt_path = arguments.get("ckpt_path")
        try:
            self._fit.run(lambda path: function(**arguments | {"ckpt_path": path}), ckpt_path)
        finally:
            self._fit = None

    def setup_environment(self) -> None:
        """Before any data is prepared, raise ProgramError for Trainer features that a job cannot run.

        On a resume, the process that runs the optimizer also restores the directories of its ModelCheckpoint
        callbacks.
        """
        super().setup_environment()
        if self._fit is not None:
            check_trainer(self.lightning_module.trainer)
        if isinstance(self._fit, ChiefFit):
            self._fit.checkpoints.restore_directories()

    def load_checkpoint(self, checkpoint_path: Any, *arguments: Any, **keywords: Any) -> Any:
        """Load the Lightning checkpoint at this path.

        On a resume, the process that runs the optimizer has read its checkpoint earlier, and returns that
        one.
        """
        if isinstance(self._fit, ChiefFit):
            self._fit.watch_attributes()
            resumed = self._fit.checkpoints.resumed
            self._fit.checkpoints.resumed = {}
            if resumed:
                return resumed
        return super().load_checkpoint(checkpoint_path, *arguments, **keywords)

    def setup(self, trainer: Any) -> None:
        """Move the model to its device and create the optimizer."""
        if self._layer_sync is not None and self._fit is not None and self.world_size > 1:
            chief.notice(
                reasons.SYNC_BATCH_NORM_IS_LOCAL,
                "Trainer(sync_batchnorm=True) has no effect: each worker normalizes over its own batch",
                "no action is needed if the batch is large enough, because running statistics are averaged",
            )
        super().setup(trainer)
        if self._fit is not None:
            self._fit.watch_attributes()
        if isinstance(self._fit, ChiefFit):
            self._fit.checkpoints.restore_training_state()

    def process_dataloader(self, dataloader: Any) -> Any:
        """Take the training DataLoader for the workers to read, and give Lightning one with dummy batches.

        Other loaders, and all loaders outside a job, are returned unchanged.
        """
        trainer = self.lightning_module.trainer
        if self._fit is None or trainer.evaluating or trainer.sanity_checking:
            return dataloader
        return self._fit.replace_loader(dataloader)

    def on_train_start(self) -> None:
        """Connect this process to the BackupSync job as Lightning begins to train.

        A worker then computes gradients in this call until the job ends.
        """
        if self._fit is not None:
            self._fit.on_train_start()

    def batch_to_device(self, batch: Any, device: Any = None, dataloader_idx: int = 0) -> Any:
        """Move a batch to the device.

        For a training batch, the process that runs the optimizer first stores its Trainer's state for the
        workers. That is done here because this is the first thing that Lightning calls for a training batch.
        """
        if isinstance(self._fit, ChiefFit) and self._fit.loop and self.lightning_module.trainer.training:
            self._fit.before_batch_hooks()
        return super().batch_to_device(batch, device, dataloader_idx)

    def on_train_batch_start(self, *_: Any) -> None:
        """Stop ignoring writes to the model, now that the user's `on_train_batch_start` hooks have run.

        After a resume, the process that runs the optimizer repeats these hooks for the interrupted batch. It
        ignores their writes then, because the checkpoint already has them.
        """
        if isinstance(self._fit, ChiefFit):
            self._fit.after_batch_hooks()

    def training_step(self, *arguments: Any, **keywords: Any) -> Any:
        """Run the LightningModule's `training_step`, on a worker or outside a job.

        The chief, which runs the optimizer, instead waits for the workers and returns their loss and outputs.
        """
        if isinstance(self._fit, ChiefFit):
            return self._fit.training_step()
        return super().training_step(*arguments, **keywords)

    def backward(self, closure_loss: Tensor, optimizer: Any, *arguments: Any, **keywords: Any) -> Any:
        """In the process that runs the optimizer, put the workers' mean gradient into `.grad`.

        It runs no backward pass, but still calls the hooks `on_before_backward` and `on_after_backward`.
        Outside a job, this is Lightning's own backward pass.
        """
        if not isinstance(self._fit, ChiefFit) or self._fit.loop is None:
            return super().backward(closure_loss, optimizer, *arguments, **keywords)
        self.precision_plugin.pre_backward(closure_loss, self.lightning_module)
        self._fit.loop.backward()
        return self.precision_plugin.post_backward(closure_loss, self.lightning_module)

    def on_validation_end(self) -> None:
        """Show the metrics of a validation during `fit()` in the job's status.

        Only the process that runs the optimizer does this.
        """
        if isinstance(self._fit, ChiefFit):
            self._fit.on_validation_end()

    def barrier(self, name: str | None = None) -> None:
        """Make a worker wait until the chief has made the same call, or has begun to train.

        The chief is the copy of the script that runs the optimizer, and acts as rank 0.
        """
        collectives.barrier(name)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return, in every process, the `obj` of the one that runs the optimizer and acts as rank 0.

        Lightning's own calls, except the one for `log_dir`, get `obj` back unchanged: they decide on logs and
        saving, which workers skip.
        """
        caller = sys._getframe(1)
        package = caller.f_globals.get("__name__", "").partition(".")[0]
        if package not in ("lightning", "pytorch_lightning"):
            return collectives.broadcast_object(obj, src)
        return collectives.broadcast_if_made(obj) if caller.f_code.co_name == "log_dir" else obj

    def all_gather(self, tensor: Tensor, *_: Any, **__: Any) -> Tensor:
        """Return `tensor` with a leading dimension of size 1, as if gathered from one DDP process.

        There is nothing else to gather, because the one process that runs the optimizer evaluates on all the
        data. With a world size of 1, `tensor` is returned unchanged. Otherwise this raises ProgramError in a
        worker's `training_step`.
        """
        if self.world_size == 1:
            return tensor
        if isinstance(self._fit, WorkerFit) and self.lightning_module._current_fx_name == "training_step":
            raise ProgramError(
                "training_step calls self.all_gather(), but no worker waits for another; compute the loss "
                "from the worker's own batch"
            )
        return tensor.unsqueeze(0)

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a Lightning checkpoint. A job's workers skip this, like DDP ranks other than 0."""
        if isinstance(self._fit, ChiefFit):
            self._fit.save_checkpoint(checkpoint, str(filepath), storage_options)
        else:
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def remove_checkpoint(self, filepath: Any) -> None:
        """Delete a Lightning checkpoint. A job's workers skip this, like DDP ranks other than 0."""
        super().remove_checkpoint(filepath)
        if isinstance(self._fit, ChiefFit):
            self._fit.checkpoints.forget(str(filepath))


class _Launcher:
    """A Lightning launcher that starts no process, and only lets the strategy wrap `fit()` and the like."""

    is_interactive_compatible = True

    def __init__(self, launch: Callable[[Callable[..., Any], tuple[Any, ...], Any], Any]) -> None:
        self._launch = launch

    def launch(self, function: Callable[..., Any], *arguments: Any, trainer: Any) -> Any:
        return self._launch(function, arguments, trainer)
