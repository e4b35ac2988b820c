"""Replaces the seeds that WebDataset takes from the clock and the process ID, while the job reads a stream.

The library creates a `random.Random` for each pass. Its constructor is the one place that also covers a
pipeline which is built, or even imported, in the stream's `__iter__`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import stream_seed


class WebDatasetSeeds:
    """Seeds the shuffles and the resampling of one pass, in the same way in every process."""

    def __init__(self, seed: int, epoch: int, data_shard: int | None) -> None:
        self._seed = seed
        self._epoch = epoch
        self._data_shard = data_shard or 0
        self._count = 0

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Choose the seeds within the block."""
        before = KEPT_GENERATORS.library_seed
        KEPT_GENERATORS.library_seed = self._seed_for
        try:
            yield
        finally:
            KEPT_GENERATORS.library_seed = before

    def _seed_for(self, creator: FrameType) -> int | None:
        function = f"{creator.f_globals.get('__name__')}:{creator.f_code.co_qualname}"
        if function == "webdataset.filters:_shuffle" and creator.f_locals.get("seed") is None:
            return self._next_seed(0)  # data shards may divide the shuffled order
        if function == "webdataset.shardlists:ResampledShards.__iter__":
            return None if creator.f_locals["self"].deterministic else self._next_seed(self._data_shard)
        return None

    def _next_seed(self, data_shard: int) -> int:
        self._count += 1
        return stream_seed(self._seed, "webdataset", self._epoch, data_shard, self._count)
