"""Loader processes that are forks of the worker, like those of a DataLoader, for a script that has one.

They see the script's classes, lambdas and module settings, none of which could be pickled.
"""

import multiprocessing
import os
import signal
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import torch
from torch.utils.data._utils import worker as torch_worker

from backupsync_worker.data.loader_pool import Fetch, Finish, LoaderPool, LoaderProcess, serve

_STANDARD_STREAMS: Final = (0, 1, 2)


class ForkedLoaderPool(LoaderPool):
    """Loader processes that are forked from the worker, like the workers of a DataLoader.

    `get_worker_info()` works in each. Before its first read, each calls the constructor's `initialize` with
    its index, like a DataLoader's `worker_init_fn`.
    """

    is_forked = True

    def __init__(
        self,
        fetch: Fetch,
        processes: int,
        finish: Finish | None = None,
        *,
        dataset: Any,
        initialize: Callable[[int], None] | None,
    ) -> None:
        self._dataset = dataset
        self._initialize = initialize
        super().__init__(fetch, processes, finish)

    def renew(self, fetch: Fetch, finish: Finish | None = None) -> bool:
        """Replace the loader processes with new forks, so that they see what the script has changed.

        They read examples with `fetch`, and collate mini-batches with `finish`. Waits for running reads.
        Always returns True, which tells the caller that the data may have changed.
        """
        for child in [self._idle.get() for _ in self._children]:
            child.stop()
            child.join()
        self._children = self._start(fetch, finish, len(self._children))
        for child in self._children:
            self._idle.put(child)
        return True

    def _start(self, fetch: Fetch, finish: Finish | None, processes: int) -> list[LoaderProcess]:
        context = multiprocessing.get_context("fork")
        return [
            LoaderProcess(context, partial(self._serve, fetch, finish, index, processes))
            for index in range(processes)
        ]

    def _serve(self, fetch: Fetch, finish: Finish | None, index: int, count: int, pipe: Connection) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _release_sockets(keep=pipe.fileno())
        torch_worker._worker_info = torch_worker.WorkerInfo(
            id=index, num_workers=count, seed=torch.initial_seed() + index, dataset=self._dataset
        )
        pending = [] if self._initialize is None else [self._initialize]

        def initialize_and_fetch(task: Any) -> Any:  # so that an error in `initialize` reaches the worker
            if pending:
                pending[0](index)
                pending.clear()
            return fetch(task)

        serve(pipe, (initialize_and_fetch, finish))


def _release_sockets(keep: int) -> None:
    """In a forked loader process, release all inherited sockets except the descriptor `keep`.

    Otherwise, the aggregator would not notice when the worker closes its connections.
    """
    null = os.open(os.devnull, os.O_RDWR)
    for number in {int(entry.name) for entry in Path("/dev/fd").iterdir()} - {keep, *_STANDARD_STREAMS}:
        with suppress(OSError):  # the descriptor of the listing itself
            if stat.S_ISSOCK(os.fstat(number).st_mode):
                os.dup2(null, number)  # the number stays in use, because inherited objects may close it
    os.close(null)
