"""The hooks that time the start of each `DataLoader` and the wait for each of its batches."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from torch.utils.data import IterableDataset, dataloader

from backupsync.runtime.patches import Function
from backupsync_worker.ddp.balancing.global_batches import has_usable_sampler
from backupsync_worker.ddp.measurement.without_ddp import StepObserver, UnseenBackwardObserver
from backupsync_worker.ddp.reporter import Reporter
from backupsync_worker.ddp.training_data import TrainingData


class LoaderHooks:
    """Wraps the methods of DataLoader. Loaders inside a loader or in other threads are not timed."""

    def __init__(
        self,
        reporter: Reporter,
        steps: StepObserver,
        unseen_backward: UnseenBackwardObserver,
        training_data: TrainingData,
        balances: Callable[[], bool],
    ) -> None:
        self._balances = balances
        self._reporter = reporter
        self._host = reporter.host
        self._steps = steps
        self._training_data = training_data
        self._unseen_backward = unseen_backward
        self._can_balance: WeakKeyDictionary[dataloader._BaseDataLoaderIter, bool] = WeakKeyDictionary()
        self._workers_started_at: float | None = None

    def start(self, original: Function, loader: Any) -> Any:
        """Wrap `DataLoader.__iter__`, to time how long the loader takes to start."""
        self._host.fetched_at = time.monotonic()
        if self._host.in_loader or not self._reporter.is_timed():
            return original(loader)
        self._steps.before_loader_start()
        self._workers_started_at = None
        with self._reporter.loading():
            began = time.monotonic()
            iterator = original(loader)
        self._note_start(loader, began)
        return iterator

    def reset(self, original: Function, iterator: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wrap `_reset` of a loader's iterator, to note when the loader's processes have started."""
        if kwargs.get("first_iter"):
            self._workers_started_at = time.monotonic()
        return original(iterator, *args, **kwargs)

    def fetch(self, original: Function, iterator: Any) -> Any:
        """Wrap `__next__` of a loader's iterator, to count the batch and time the wait for it."""
        self._training_data.before_fetch(iterator)
        try:
            return self._timed_fetch(original, iterator)
        except StopIteration:
            self._training_data.after_last_batch(iterator)
            raise

    def _timed_fetch(self, original: Function, iterator: Any) -> Any:
        self._host.fetched_at = time.monotonic()
        dataset = getattr(iterator, "_dataset", None)
        batch_size = getattr(getattr(iterator, "_index_sampler", None), "batch_size", None)
        if isinstance(batch_size, int):
            self._reporter.loader_batch_sizes.add(batch_size)
        if self._host.in_loader or not self._reporter.is_timed():
            batch = original(iterator)
            if self._reporter.thread is None:  # nothing is timed before the first forward pass
                self._host.progress.count_batch(dataset)
            return batch
        self._steps.before_fetch()
        if iterator not in self._can_balance:
            self._can_balance[iterator] = not self._balances() and can_balance(iterator)
        self._host.can_balance[id(dataset)] = self._can_balance[iterator]
        try:
            with self._reporter.loading():
                self._reporter.load_data()
                batch = original(iterator)
        except StopIteration:
            self._host.loading.add_fetch(id(dataset), self._host.loader_seconds, has_ended=True)
            self._host.out_of_data |= self._host.loading.was_read_before(id(dataset))
            raise
        self._host.loading.add_fetch(id(dataset), self._host.loader_seconds, has_ended=False)
        self._host.progress.count_batch(dataset)
        self._steps.after_fetch(batch)
        self._unseen_backward.after_fetch(batch)
        return batch

    def _note_start(self, loader: Any, began: float) -> None:
        seconds = self._host.loader_seconds
        dataset = getattr(loader, "dataset", None)
        worker_seconds = 0.0
        new_workers = 0
        if self._workers_started_at is not None:
            worker_seconds = min(seconds, max(0.0, self._workers_started_at - began))
            # An iterable dataset may fill a buffer before its first batch, also in persistent workers.
            new_workers = 0 if isinstance(dataset, IterableDataset) else loader.num_workers
        self._host.loading.add_start(id(dataset), seconds, worker_seconds, new_workers)


def can_balance(iterator: Any) -> bool:
    """Whether to recommend `backupsync.ddp.balance` for this iterator's loader. It does not raise."""
    if type(iterator) not in (
        dataloader._SingleProcessDataLoaderIter,
        dataloader._MultiProcessingDataLoaderIter,
    ):
        return False  # a loader of another library, which `balance` refuses
    with suppress(AttributeError, TypeError):  # a sampler of another library
        return has_usable_sampler(iterator._index_sampler)
    return False
