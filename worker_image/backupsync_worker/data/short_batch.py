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
from backupsync.wire.messages import SHORT_BATCH
from backupsync_worker.data.loader_pool import LoaderDied

UNRELATED_TO_SIZE: Final = (BackupSyncError, MemoryError, torch.OutOfMemoryError, LoaderDied, BdbQuit)
"""The errors that a short last mini-batch cannot be the cause of. After one of these, the program's code is
not retried with a full-sized mini-batch."""
_MAX_ERROR_LENGTH: Final = 1000
"""The most characters of an error in a short mini-batch that are quoted, as the text goes into the job's
status."""


@dataclass(frozen=True)
class ShortBatch:
    """An epoch's short last mini-batch, with `size` examples instead of `full_size`, that raised an error.

    It is used to test whether the size is the cause.
    """

    size: int
    full_size: int
    parts: list[list[Any]]
    """The examples of an epoch's short last mini-batch that this process computes, as one list per
    micro-batch."""
    full_part_size: int
    collate: Callable[[list[Any]], Any]
    is_whole_epoch: bool
    """Whether the gradient with this short mini-batch is the only one in an epoch, so that skipping it would
    leave nothing to train on."""

    def fails_only_if_short(self, part: list[Any], use: Callable[[Any], object] = lambda _: None) -> bool:
        """Whether the micro-batch `part` raises an error only because it has too few examples.

        It is collated and passed to `use` twice: with its examples repeated to the full size, which must
        work, and as it is, which must fail.
        """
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
        """Return the message that an epoch's last mini-batch is skipped, as its short size causes `error`.

        Raises ProgramError if nothing would be left to train on.
        """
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
