"""Reads a stream by mini-batch number.

Every worker reads the entire stream in the same order and uses only its assigned mini-batches, so none is
repeated or skipped when workers are late, lost or new. A slow stream should define `shard(rank, total)`.
"""

import time
from bisect import bisect_right
from collections.abc import Iterator
from itertools import chain, islice
from typing import Any, Final

from backupsync_worker.data.stream_cache import BatchCache, StreamExamples
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import seed_everything, seed_kept_generators

PROGRESS_SECONDS: Final = 5.0
"""Seconds after which a reader that has not reached its mini-batch returns to report progress."""


class StreamReader:
    """Reads a stream `passes` times, with the same result in the worker or a loader process."""

    def __init__(
        self,
        dataset: Any,
        seed: int,
        batch_size: int,
        *,
        passes: int = 1,
        drop_last: bool = False,
        rank: int | None = None,
        steps: int = 1,
    ) -> None:
        """`rank` is set if `dataset` is that worker's shard. `batch_size` covers all local `steps`."""
        self._dataset = dataset
        self._seed = seed
        self._batch_size = batch_size
        self._passes = passes
        self._unit = batch_size // steps if drop_last else 1
        """The last mini-batch of an epoch is truncated to a multiple of this."""
        self._stream = ("stream",) if rank is None else ("stream", rank)
        self._is_shard = rank is not None
        self._epoch_starts = [0]
        """The first mini-batch of each epoch, as far as known."""
        self._end: int | None = None
        self._cursors: list[_Cursor] = []
        self._cache = BatchCache()

    def __call__(self, number: int) -> list[Any] | None:
        """Return the examples of mini-batch `number`: [] past the end, None if it is not reached yet."""
        if (cached := self._cache.get(number)) is not None:
            return cached
        cursor = self._cursor_before(number)
        deadline = time.monotonic() + PROGRESS_SECONDS
        while self._end is None or number < self._end:
            examples = StreamExamples(self._next(cursor))
            examples.epoch = cursor.epoch
            read_number = cursor.number - 1
            if examples:
                self._cache.add(read_number, examples)
                if read_number == number:
                    return examples.copied()
            if time.monotonic() > deadline:
                return None
        return []

    def _cursor_before(self, number: int) -> "_Cursor":
        """Return the nearest cursor at or before `number`, opening a second one to catch up if needed."""
        behind = [cursor for cursor in self._cursors if cursor.number <= number]
        if behind:
            return max(behind, key=lambda cursor: cursor.number)
        epoch = bisect_right(self._epoch_starts, number) - 1
        cursor = _Cursor(epoch, self._epoch_starts[epoch])
        if self._cursors:
            furthest = max(self._cursors, key=lambda cursor: cursor.number)
            self._cursors = [furthest]
        self._cursors.append(cursor)
        return cursor

    def _begin_pass(self, cursor: "_Cursor") -> Iterator[Any]:
        """Until a shard's first example, all workers' kept generators agree: they may divide the data."""
        if self._is_shard:
            seed_kept_generators(self._seed, "pass", cursor.epoch)
        if callable(set_epoch := getattr(self._dataset, "set_epoch", None)):
            set_epoch(cursor.epoch)  # the convention of torch's samplers and Hugging Face's streams
        iterator: Iterator[Any] = iter(self._dataset)
        if not self._is_shard:
            return iterator
        first = list(islice(iterator, 1))
        KEPT_GENERATORS.forget_seeded()
        seed_kept_generators(self._seed, *self._stream, cursor.number)
        return chain(first, iterator)

    def _next(self, cursor: "_Cursor") -> list[Any]:
        """Read one mini-batch; [] at the end of an epoch."""
        seed_everything(self._seed, *self._stream, cursor.number)
        if cursor.iterator is None:
            cursor.iterator = self._begin_pass(cursor)
        examples = list(islice(cursor.iterator, self._batch_size))
        KEPT_GENERATORS.forget_seeded()  # a seed that `__iter__` sets must last for the whole pass
        del examples[len(examples) - len(examples) % self._unit :]
        if examples:
            cursor.number += 1
            return examples
        empty = cursor.number == self._epoch_starts[cursor.epoch]
        cursor.epoch += 1
        cursor.iterator = None
        if cursor.epoch >= self._passes or empty:
            self._end = cursor.number
        elif cursor.epoch == len(self._epoch_starts):
            self._epoch_starts.append(cursor.number)
        return []


class _Cursor:
    """A position in the stream: the epoch and the next mini-batch."""

    def __init__(self, epoch: int, number: int) -> None:
        self.epoch = epoch
        self.number = number
        self.iterator: Iterator[Any] | None = None
