"""Has loader processes read mini-batches ahead, and a thread pin them."""

import functools
import logging
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final, TypeVar

import torch

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import DataShardBatch
from backupsync.runtime.cgroup import free_memory_bytes
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.collate import Collated, Collator, is_default_extended
from backupsync_worker.data.loader_pool import LoaderPool, UnpicklableResult
from backupsync_worker.data.readers import MapReader
from backupsync_worker.tensors.device import pinned

_MEMORY_PER_PREFETCHED: Final = 4
"""The free memory that each prefetched mini-batch needs, as a multiple of its size. A loader process holds it
three times for a moment: as examples, collated, and in shared memory. The rest is left for training."""

BatchKey = int | DataShardBatch
"""Identifies a mini-batch: its number in the data, or in one of a stream's data shards."""
_Result = TypeVar("_Result")

_log = logging.getLogger(__name__)


def number_of(key: BatchKey) -> int:
    """Return a mini-batch's number in the data, or in its data shard."""
    return key.number if isinstance(key, DataShardBatch) else key


class Prefetcher:
    """Starts the loader processes, and keeps the mini-batches that they read ahead.

    `tasks_of` divides a mini-batch into the tasks for `read`. Raises ProgramError if `read`, which holds the
    dataset, cannot be pickled.
    """

    def __init__(
        self,
        read: Callable[[Any], Any],
        collator: Collator,
        tasks_of: Callable[[BatchKey], list[Any]],
        loader: LoaderSpec,
        pin_for: torch.device | None,
    ) -> None:
        self._read = read
        self._collator = collator
        self._tasks_of = tasks_of
        self._workers = loader.workers
        self._pin_for = pin_for if pin_for and pin_for.type == "cuda" and loader.pin_memory else None
        self._pinning = ThreadPoolExecutor(1, thread_name_prefix="backupsync-pin-memory")
        self._tasks_per_batch = 1
        self._was_short_of_memory = False
        self.pending: dict[BatchKey, list[Future[Any]]] = {}
        is_stream = not isinstance(read, MapReader)
        self._loaders_collate = collator.collate is not None or is_stream or not is_default_extended()
        processes = 1 if is_stream else loader.workers  # a stream has one position
        self.pool = self._send_to_loaders(functools.partial(LoaderPool, read, processes))

    def get(self, key: BatchKey, next_keys: Sequence[BatchKey]) -> list[Collated] | None:
        """Wait for a mini-batch, and prefetch `next_keys`. None means that the call must be repeated."""
        self.drop([other for other in self.pending if other != key and other not in next_keys])
        futures = self.pending.pop(key, None) or self._submit(key, is_urgent=True)
        self.prefetch(next_keys)
        if not self._loaders_collate and not self._pins:
            return self._collator(number_of(key), [future.result() for future in futures])
        try:
            collated: list[Collated] | None = futures[-1].result()
        except UnpicklableResult as error:
            self._collate_in_worker(str(error))
            return None
        return collated

    def prefetch(self, keys: Sequence[BatchKey]) -> None:
        """Start to read those of the mini-batches that have not begun, as far as memory allows."""
        is_urgent = len(keys) < self._workers  # some processes would otherwise have no mini-batch
        for key in keys[: self._count_that_fit(keys)]:
            if key not in self.pending:
                self.pending[key] = self._submit(key, is_urgent=is_urgent)

    def drop(self, keys: Iterable[BatchKey]) -> None:
        """Cancel prefetched mini-batches."""
        for key in list(keys):
            for future in self.pending.pop(key):
                future.cancel()

    def renew(self) -> bool:
        """Send the loader processes the dataset if it may have changed, and return whether it was sent."""
        has_changed = self._send_to_loaders(functools.partial(self.pool.renew, self._read))
        if has_changed:
            self.drop(self.pending)
        return has_changed

    def close(self) -> None:
        """Stop the loader processes."""
        self.pool.close()
        self.drop(self.pending)

    def _send_to_loaders(self, send: Callable[[Collator | None], _Result]) -> _Result:
        if not self._loaders_collate:
            return send(None)
        try:
            return send(self._collator)
        except ProgramError as error:
            result = send(None)  # raises again if the dataset is the problem
            self._collate_in_worker(str(error.__context__))
            return result

    def _collate_in_worker(self, why: str) -> None:
        if self._collator.collate is not None:
            _log.warning(
                "the collate function runs in the worker's main process, because it cannot be sent to loader "
                "processes: %s",
                why,
            )
        self._loaders_collate = False
        self.drop(self.pending)

    def _count_that_fit(self, keys: Sequence[BatchKey]) -> int:
        free_bytes = free_memory_bytes() if len(keys) > 1 else None
        if free_bytes is None:
            return len(keys)
        batch_bytes = max(1, self.pool.task_bytes * self._tasks_per_batch)
        count = max(1, free_bytes // (_MEMORY_PER_PREFETCHED * batch_bytes))
        if count < len(keys) and not self._was_short_of_memory:
            self._was_short_of_memory = True
            _log.warning(
                "spec.training.loader.workers = %d: only %d of %d mini-batches of %d MiB are prefetched, "
                "because the container has %d MiB free; if the worker waits for data, raise its memory limit",
                *(self._workers, count, len(keys), batch_bytes >> 20, free_bytes >> 20),
            )
        return count

    def _submit(self, key: BatchKey, *, is_urgent: bool) -> list["Future[Any]"]:
        number = number_of(key)
        tasks = self._tasks_of(key)
        self._tasks_per_batch = max(self._tasks_per_batch, len(tasks))
        if self._loaders_collate:
            futures = self.pool.submit_whole(number, tasks, is_urgent=is_urgent)
        else:
            futures = list(map(self.pool.submit, tasks))
        if not self._pins:
            return futures
        return [*futures, self._pinning.submit(self._pin, number, futures, self._loaders_collate)]

    @property
    def _pins(self) -> bool:
        # A program's own collate function may draw random numbers, so it cannot run in the pinning thread.
        return self._pin_for is not None and (self._loaders_collate or self._collator.collate is None)

    def _pin(self, number: int, futures: list["Future[Any]"], is_collated: bool) -> list[Collated] | None:
        assert self._pin_for is not None
        parts: list[Collated] | None
        if is_collated:
            parts = futures[-1].result()
        else:
            parts = self._collator(number, [future.result() for future in futures])
        if parts is not None:  # otherwise a stream is behind
            # In place, as the future would otherwise keep the shared memory until the mini-batch's turn.
            parts[:] = [part._replace(data=pinned(part.data, self._pin_for)) for part in parts]
        return parts
