"""Marks the Trainer's complete checkpoints with the job's UID, so that a restarted chief finds its own.

The output directory may also hold the checkpoints of an earlier run, and one that a killed chief left
incomplete.
"""

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import transformers.trainer

from backupsync.runtime.patches import Patch
from backupsync_worker import chief
from backupsync_worker.chief.files.saved_files import CheckpointList

MARKER: Final = "backupsync.json"


class _Marker(msgspec.Struct):
    """The content of `backupsync.json`, which marks a checkpoint directory as complete and as this job's."""

    job: str
    step: int
    finished: bool


class Checkpoint(NamedTuple):
    """A complete checkpoint that this job's Hugging Face Trainer has saved: its step and directory."""

    step: int
    path: Path
    finished: bool
    """Whether the Trainer had already decided to stop training when it saved this checkpoint."""


class Checkpoints:
    """Marks a Hugging Face Trainer's checkpoints as complete, and finds this job's newest to resume from."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._list = CheckpointList()
        self._unmarked: Checkpoint | None = None
        self._rotations: list[Callable[[], None]] = []

    def newest(self) -> Checkpoint | None:
        """Return this job's newest complete checkpoint, even from an earlier `output_dir`; else None."""
        checkpoints = []
        listed = filter(Path.exists, (Path(directory, MARKER) for directory in self._list.paths))
        for path in (*Path(self._trainer.args.output_dir).glob(f"checkpoint-*/{MARKER}"), *listed):
            try:
                marker = msgspec.json.decode(path.read_bytes(), type=_Marker)
            except msgspec.DecodeError:
                continue  # the chief was killed while it wrote the marker
            if marker.job == chief.job_uid():
                checkpoints.append(Checkpoint(marker.step, path.parent, marker.finished))
        return max(checkpoints, key=lambda checkpoint: checkpoint.step, default=None)

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Wrap the Trainer's saving of a checkpoint, and postpone its deletion of old ones.

        Those stay until `commit` has marked the new one as complete.
        """
        trainer = self._trainer
        step = trainer.state.global_step
        path = Path(trainer.args.output_dir) / f"checkpoint-{step}"
        (path / MARKER).unlink(missing_ok=True)
        if hasattr(trainer, "_rotate_checkpoints"):  # in Transformers 4
            owner = trainer
            name = "_rotate_checkpoints"
        else:
            owner = transformers.trainer
            name = "rotate_checkpoints"
        rotate = getattr(owner, name)

        def postpone(*arguments: Any, **keywords: Any) -> None:
            # By their numbers, the checkpoints of an earlier, longer run would displace this job's.
            self._rotations.append(functools.partial(rotate, *arguments, **keywords | {"use_mtime": True}))

        with Patch.TRAINER.replace(owner, name, postpone):
            yield
        if not trainer.args.save_only_model and (path / "trainer_state.json").exists():
            self._unmarked = Checkpoint(step, path, trainer.control.should_training_stop)

    def commit(self) -> Checkpoint | None:
        """Mark the checkpoint that was just saved as complete, delete old ones, and return the new one.

        Returns None if no checkpoint that can be resumed from has been saved since the last call. Call this
        after the callbacks' `on_save`.
        """
        saved = self._unmarked
        self._unmarked = None
        if saved is not None and saved.path.is_dir():
            for file in filter(Path.is_file, saved.path.rglob("*")):
                _sync(file)
            with suppress(OSError):  # in a read-only directory, the marker must do
                self._list.add(str(saved.path))
            marker = _Marker(chief.job_uid(), saved.step, saved.finished)
            (saved.path / MARKER).write_bytes(msgspec.json.encode(marker))
            _sync(saved.path / MARKER)
        while self._rotations:
            self._rotations.pop()()
        return saved


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())


def restore_callbacks(trainer: Any) -> None:
    """Restore the state of a Hugging Face Trainer's callbacks, such as the counter of early stopping.

    This sets the checkpoint's attributes on the existing callbacks. The Trainer's own option
    `restore_callback_states_from_checkpoint` would replace those objects, to which the script may refer.
    """
    for name, saved in trainer.state.stateful_callbacks.items():
        callbacks = [
            callback for callback in trainer.callback_handler.callbacks if type(callback).__name__ == name
        ]
        # For several callbacks of one class, the Trainer appends their states at every checkpoint.
        states = saved if isinstance(saved, list) else [saved]
        for callback, state in zip(reversed(callbacks), reversed(states), strict=False):
            for attribute, value in state.get("attributes", {}).items():
                setattr(callback, attribute, value)
