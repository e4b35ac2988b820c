"""Keeps the parameters of a running evaluation beside the checkpoints, so that a resumed job repeats it.

With backup workers, training continues during an evaluation, so a checkpoint has newer parameters.
"""

import logging
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from backupsync.checkpoints.layout import EVALUATING, ITERATION_KEY
from backupsync.checkpoints.model_metadata import iteration_in
from backupsync.errors import CheckpointError
from backupsync.protocol.wire.schema import Schema, is_program_state
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.model_files import HEAD_BYTES, HeldModel
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.tensor_files import write_tensors

_log = logging.getLogger(__name__)


def write_evaluated_model(held: HeldModel, folder: Path) -> list[str]:
    """Write the parameters that are being evaluated into `folder`, and return the file's name."""
    write_tensors(folder / EVALUATING, held.evaluated(), {"format": "pt", ITERATION_KEY: str(held.iteration)})
    return [EVALUATING]


class EvaluatedModelFile:
    """The file, which exists only while the newest checkpoint needs it. Its failures end no job."""

    def __init__(self, directory: CheckpointDirectory | CheckpointStore) -> None:
        self._directory = directory

    def holds(self, iteration: int) -> bool:
        """Whether the parameters of this iteration are saved in the file for unfinished evaluations."""
        return iteration_in(self._head()) == iteration

    def delete(self) -> bool:
        """Delete the file, and return whether there was one."""
        if not self._head():
            return False
        try:
            self._directory.delete((EVALUATING,))
        except CheckpointError as error:
            _log.warning("%s could not be deleted: %s", EVALUATING, error)
        return True

    def load(self, iteration: int, schema: Schema) -> dict[str, torch.Tensor] | None:
        """Return the memory-mapped `state_dict` of `iteration`; None if the file does not hold it intact."""
        if not self.holds(iteration):
            return None
        try:
            with self._directory.local_file(EVALUATING) as file:
                tensors = load_file(file)
        except (CheckpointError, OSError, SafetensorError) as error:
            _log.warning("%s cannot be read: %s", EVALUATING, error)
            return None
        shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
        # Program state may have been added to the schema since.
        entries = (entry for entry in schema.entries if not is_program_state(entry.name))
        return tensors if all(shapes.get(entry.name) == entry.shape for entry in entries) else None

    def _head(self) -> bytes:
        try:
            return self._directory.head(EVALUATING, HEAD_BYTES)
        except CheckpointError as error:
            _log.warning("%s cannot be read: %s", EVALUATING, error)
            return b""
