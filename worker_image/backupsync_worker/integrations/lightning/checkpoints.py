"""Keeps track of this job's checkpoints, so that a restarted chief resumes from the newest one.

Lightning gives every run a new directory, and other runs may write to the same ones. A list in the working
directory therefore names the files, and each file is marked with the job's UID.
"""

import inspect
import logging
import warnings
from typing import Any, Final

from backupsync_worker import chief
from backupsync_worker.chief.files.saved_files import CheckpointList

_MARK: Final = "backupsync"

_log = logging.getLogger(__name__)


class Checkpoints:
    """Saves Lightning's checkpoints during `fit()`, and finds the newest complete one to resume from.

    It is used on the chief, the copy of the script that runs the optimizer.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._list = CheckpointList()
        self._suspended = False
        self.resumed_path: str | None = None
        self.resumed: dict[str, Any] = {}
        """The contents of the checkpoint from which the script resumes after a restart. Empty if there is
        none, and once it has been handed to Lightning."""
        self._resumed_mark: dict[str, Any] = {}

    def load_newest(self) -> None:
        """Read this job's newest intact checkpoint, if any, into `resumed`, for Lightning to restore."""
        load = self._trainer.strategy.checkpoint_io.load_checkpoint
        trusted = {"weights_only": False} if "weights_only" in inspect.signature(load).parameters else {}
        for path in reversed(self._list.paths):
            try:
                checkpoint = load(path, **trusted)
            except Exception as error:  # A truncated file raises any of a dozen errors.
                _log.warning("the checkpoint %s cannot be read, and is skipped: %s", path, error)
                continue
            if checkpoint.get(_MARK, {}).get("job") == chief.job_uid():
                self.resumed_path = path
                self.resumed = checkpoint
                self._resumed_mark = checkpoint[_MARK]
                return

    def restore_directories(self) -> None:
        """On a resume, point each ModelCheckpoint at the directory that it used before.

        In a new directory it would forget its best models.
        """
        for callback in self._trainer.checkpoint_callbacks:
            saved_state = self.resumed.get("callbacks", {}).get(callback.state_key, {})
            if directory := saved_state.get("dirpath"):
                callback.dirpath = directory

    def restore_training_state(self) -> None:
        """On a resume, restore what Lightning itself does not save in a checkpoint.

        That is which parameters are frozen, and whether the Trainer had decided to stop early.
        """
        mark = self._resumed_mark
        if not mark:
            return
        trainer = self._trainer
        frozen = set(mark["frozen"])
        trainer.should_stop = mark["should_stop"]
        for name, parameter in trainer.lightning_module.named_parameters():
            parameter.requires_grad = name not in frozen
        # Lightning warns that the loader would repeat batches, but the job chooses them.
        warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before the epoch")

    @property
    def resumes_suspension(self) -> bool:
        """Whether `fit()` resumes from a checkpoint that was saved because the job was suspended."""
        return bool(self._resumed_mark.get("suspended"))

    def save(self, checkpoint: dict[str, Any], path: str, storage_options: Any) -> bool:
        """Write a Lightning checkpoint, and return whether the job can resume from it after a restart.

        It cannot if the checkpoint lacks the optimizer state, or the Trainer was interrupted.
        """
        trainer = self._trainer
        resumable = "optimizer_states" in checkpoint and not trainer.interrupted
        if resumable:
            parameters = trainer.lightning_module.named_parameters()
            checkpoint[_MARK] = {
                "job": chief.job_uid(),
                "frozen": [name for name, parameter in parameters if not parameter.requires_grad],
                "should_stop": bool(trainer.should_stop),
                "suspended": self._suspended,
            }
        trainer.strategy.checkpoint_io.save_checkpoint(checkpoint, path, storage_options=storage_options)
        if resumable:
            self._list.add(path)
        return resumable

    def forget(self, path: str) -> None:
        """Remove a deleted checkpoint from the list of those that the job can resume from."""
        self._list.forget(path)

    def save_for_suspension(self) -> None:
        """Save a checkpoint because the job is being suspended or stopped.

        It has the state before the current batch, which has begun but has changed nothing.
        """
        loop = self._trainer.fit_loop.epoch_loop
        loop.batch_progress.is_last_batch = False
        for progress in (loop.batch_progress, loop.automatic_optimization.optim_progress.optimizer.step):
            progress.total.reset_on_restart()
            progress.current.reset_on_restart()
        self._suspended = True
        self._trainer.save_checkpoint(self._suspension_path())

    def remove_outdated(self) -> None:
        """Delete the checkpoint that was saved when the job was suspended, if there is a newer one by now."""
        path = self._suspension_path()
        if self._list.is_outdated(path):
            self._trainer.strategy.remove_checkpoint(path)

    def _suspension_path(self) -> str:
        directory = getattr(self._trainer.checkpoint_callback, "dirpath", None)
        return f"{directory or self._trainer.default_root_dir}/suspended-{chief.job_uid()[:8]}.ckpt"
