"""Stands in for the training DataLoader, and runs `prepare_data` once on each machine."""

import fcntl
import itertools
from collections.abc import Callable, Iterator
from typing import Any, Final

from torch.utils.data import DataLoader

from backupsync_worker import chief
from backupsync_worker.chief.distributed.collectives import main_process_first
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.process import run_directory

_PREPARATIONS: Final = itertools.count()


class ExampleBatches:
    """Replaces the training DataLoader, and repeats one placeholder batch to advance Lightning's loop.

    `example` returns that batch. The job draws the real training batches from the dataset of `loader`, from
    which all other attributes are read.
    """

    def __init__(self, loader: DataLoader[Any], example: Callable[[], Any]) -> None:
        self._loader = loader
        self._example = example
        self._length = TrainingData.of(loader).steps_per_epoch(chief.world_size(), accumulate=1)

    def __iter__(self) -> Iterator[Any]:
        return (self._example() for _ in itertools.islice(itertools.count(), self._length))

    def __len__(self) -> int:
        """The number of batches that one process gets under DDP."""
        if self._length is None:
            raise TypeError("the dataset has no length")
        return self._length

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)


def prepare_once(prepare_data: Callable[[], None]) -> None:
    """Call Lightning's `prepare_data` hook, unless another process of this run has done so on this host.

    On a cluster, the host is the pod. The chief, which acts as the script's rank 0, goes first, and the
    others wait. If a process dies, the next one takes over.
    """
    path = run_directory() / f"backupsync-{chief.job_uid()}-prepared"
    call = f"{next(_PREPARATIONS)}\n"
    with main_process_first(), path.open("a+", encoding="utf-8") as done:
        fcntl.flock(done, fcntl.LOCK_EX)
        done.seek(0)
        if call not in done.readlines():
            prepare_data()
            done.write(call)
