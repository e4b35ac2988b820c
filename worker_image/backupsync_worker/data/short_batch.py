"""Finds out whether the size of an epoch's short last mini-batch is the cause of an error in it.

The failed code runs on the same examples, repeated to the full size, and then once more on the short
mini-batch. A faulty example fails both times, and a transient error neither time.
"""

import copy
from bdb import BdbQuit
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass
from itertools import cycle, islice
from typing import Any, Final

import torch

from backupsync.errors import BackupSyncError, ProgramError
from backupsync.protocol.wire.messages import SHORT_BATCH
from backupsync_worker.data.loader_pool import LoaderDied

UNRELATED_TO_SIZE: Final = (BackupSyncError, MemoryError, torch.OutOfMemoryError, LoaderDied, BdbQuit)
"""The errors that a short mini-batch cannot cause, so that it is not retried at full size."""
_MAX_ERROR_LENGTH: Final = 1000
"""The most characters of an error that are quoted, as the text goes into the job's status."""


@dataclass(frozen=True)
class ShortBatch:
    """An epoch's last mini-batch, with `size` examples instead of `full_size`, that raised an error."""

    size: int
    full_size: int
    parts: list[list[Any]]  # this process's examples, by micro-batch
    full_part_size: int
    collate: Callable[[list[Any]], Any]
    is_whole_epoch: bool
    """Whether this is the epoch's only gradient, so that skipping it would leave nothing to train on."""

    def fails_only_if_short(self, part: list[Any], use: Callable[[Any], object] = lambda _: None) -> bool:
        """Whether `use` fails on the collated `part`, but works with its examples repeated to full size."""
        if len(part) >= self.full_part_size:
            return False
        filled = list(islice(cycle(part), self.full_part_size))
        return self._works(filled, use) and not self._works(part, use)

    def _works(self, examples: list[Any], use: Callable[[Any], object]) -> bool:
        # `collate` may modify its examples.
        copies = [copy.copy(item) if isinstance(item, MutableMapping | list) else item for item in examples]
        try:
            use(self.collate(copies))
        except Exception:  # the caller reports the first error
            return False
        return True

    def explain(self, error: Exception) -> str:
        """Return the message that the mini-batch is skipped, or raise ProgramError if no other is left."""
        cause = f"{type(error).__name__}: {error}"[:_MAX_ERROR_LENGTH]
        sizes = f"{self.size} of {self.full_size} examples"
        smallest_part = min(map(len, self.parts))
        if smallest_part < self.size:
            sizes += f", split into micro-batches of as few as {smallest_part}"
        fact = f"{SHORT_BATCH} ({sizes}), but not in a full one with the same examples ({cause})"
        if self.is_whole_epoch:
            raise ProgramError(
                f"spec.training.batchSize = {self.full_size}: {fact}; set spec.training.loader.dropLast to "
                "true, with a batchSize that is no larger than the dataset"
            ) from None  # the job's failure would show only the traceback
        return fact
