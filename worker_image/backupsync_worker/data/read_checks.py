"""What `Batches` tells the checks of its data, which `checks/data_checks.py` implements."""

from typing import Any, Final, NamedTuple, Protocol

from backupsync.protocol.wire.messages import DataShard
from backupsync_worker.data.collate import Collated
from backupsync_worker.data.loader_pool import LoaderPool
from backupsync_worker.data.readers import MapReader, ReadTwice
from backupsync_worker.runtime.local_rank import LocalRank

COMPARED_EXAMPLES: Final = 8
"""How many examples every worker reads twice, to check that the dataset is the same in all workers.
Augmentation with unseeded randomness rarely leaves so many unchanged."""


class DataSource(NamedTuple):
    """The data that one worker process reads."""

    dataset: Any
    local_rank: LocalRank
    stream: Any = None
    """The stream or data shard that the worker reads; None for a map-style dataset."""
    data_shard: DataShard | None = None
    uses_state: bool = False


class ReadChecks(Protocol):
    """Looks for mistakes in the data while it is read."""

    def open(self, source: DataSource, *, has_loaders: bool) -> None:
        """Start checking a newly opened dataset or stream."""

    def after_read(self, number: int, epoch: int, part: Collated, data_shard: DataShard | None) -> None:
        """Run the due checks on the first micro-batch of mini-batch `number`, counted in any `data_shard`."""

    def check_examples(
        self, reader: MapReader, task: ReadTwice, pool: LoaderPool | None, *, compares_workers: bool
    ) -> bool:
        """Read a few examples twice, and return whether a loader process gets other values."""
