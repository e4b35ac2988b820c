"""Reads several data shards of a stream in turn, in the worker or in its one loader process."""

import pickle
import random
from collections.abc import Callable
from typing import Any, Self

import numpy as np
import torch

from backupsync.protocol.wire.messages import DataShard, DataShardBatch
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.module_settings import variables_read_by
from backupsync_worker.data.streams.state_encoding import example_bytes
from backupsync_worker.data.streams.stream_cache import BatchCache
from backupsync_worker.data.streams.stream_reader import Request, StreamReader
from backupsync_worker.data.streams.stream_restore import copy_of_stream, restore
from backupsync_worker.data.streams.stream_snapshots import Snapshot, UnusableStateError
from backupsync_worker.tensors.generator_search import find_generators
from backupsync_worker.tensors.generator_states import global_generators
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import fork_rng, seed_everything


class DataShardOpener:
    """Opens any data shard of a stream exactly as the worker of that rank does when it starts.

    A method `shard` may draw random numbers, shuffle the dataset's files in place, or return parts that share
    a position. So each call gets the random state and a copy of the dataset from before the first call. The
    copies share large arrays and the variables of modules and classes, so `shard` must not change those.
    """

    def __init__(self, dataset: Any) -> None:
        """Create it before `dataset.shard` is first called."""
        self._python_state = random.getstate()
        self._numpy_state = np.random.get_state()
        self._torch_state = torch.get_rng_state()
        self._digest = KEPT_GENERATORS.digest
        with fork_rng():  # copying a generator draws a seed
            self._dataset = copy_of_stream(dataset, shares_kept_generators=False)
        self._generator_names = KEPT_GENERATORS.own_names_in(dataset)
        self._shared_fingerprints = self._fingerprint_shared_data()

    def has_shared_data_changed(self) -> bool:
        """Whether data that the copies share and `shard` reads, such as a large array, has changed."""
        return self._fingerprint_shared_data() != self._shared_fingerprints

    def _fingerprint_shared_data(self) -> list[bytes]:
        variables = variables_read_by(self._dataset)
        found = (generator for _, generator, _ in find_generators({"": variables}))
        seeded = (generator for generator in found if not isinstance(generator, random.SystemRandom))
        states = [pickle.dumps(generator) for generator in seeded if generator not in global_generators()]
        return [*map(fingerprint, (self._dataset, *variables)), *states]

    def open(self, data_shard: DataShard) -> tuple[Any, dict[str, Any]]:
        """Call `shard` on a new copy. Return its stream, and the unseeded generators that only that uses."""
        with fork_rng():
            dataset = copy_of_stream(self._dataset, shares_kept_generators=False)
            seed_everything(0)  # in a new loader process, this also takes over NumPy's entropy
            KEPT_GENERATORS.seed(self._digest)
            random.setstate(self._python_state)
            np.random.set_state(self._numpy_state)
            torch.set_rng_state(self._torch_state)
            stream = dataset.shard(*data_shard)
        names = self._generator_names
        generators = {
            names[path]: generator for path, generator, _ in find_generators({"": dataset}) if path in names
        }
        with KEPT_GENERATORS.including(generators):
            KEPT_GENERATORS.collect(shard=stream)
        return stream, generators


class DataShardReaders:
    """The readers of a worker's data shards, each with its own position, which share one cache."""

    def __init__(
        self,
        own: DataShard,
        stream: Any,
        create_reader: Callable[..., StreamReader],
        opener: DataShardOpener | None,
    ) -> None:
        """Start with `stream`, the worker's `own` data shard. Without an `opener`, no other can be read."""
        self.opener = opener
        self._create_reader = create_reader
        self._readers = {own: self._reader_of(own, stream)}
        self._generators: dict[DataShard, dict[str, Any]] = {own: {}}

    def __call__(self, task: DataShardBatch | tuple[DataShard, Request] | Callable[[Self], Any]) -> Any:
        """Pass a task to its data shard's reader, or run a call of one of the methods below."""
        if callable(task):
            return task(self)
        data_shard, question = task
        reader = self.reader(data_shard)
        with KEPT_GENERATORS.including(self._generators[data_shard]):
            return reader(question)

    def reader(self, data_shard: DataShard) -> StreamReader:
        """Return the reader of one shard of the iterable dataset, and open that shard if necessary."""
        if data_shard not in self._readers:
            assert self.opener is not None
            stream, self._generators[data_shard] = self.opener.open(data_shard)
            self._readers[data_shard] = self._reader_of(data_shard, stream)
        return self._readers[data_shard]

    def _reader_of(self, data_shard: DataShard, stream: Any) -> StreamReader:
        return self._create_reader(stream, rank=data_shard.index, data_shards=data_shard.total)

    def keep_only(self, data_shards: tuple[DataShard, ...]) -> None:
        """Close all other data shards."""
        for data_shard in self._readers.keys() - data_shards:
            del self._readers[data_shard]
            del self._generators[data_shard]

    def repeats(self, data_shard: DataShard) -> bool:
        """Whether two new copies of a data shard begin with the same examples."""
        try:
            first, second = (self._first_mini_batch(data_shard) for _ in range(2))
        except Exception:  # the real read reports it
            return False
        return first == second

    def _first_mini_batch(self, data_shard: DataShard) -> bytes:
        assert self.opener is not None
        stream, generators = self.opener.open(data_shard)
        reader = self._create_reader(
            stream, rank=data_shard.index, data_shards=data_shard.total, cache=BatchCache()
        )
        with fork_rng(), KEPT_GENERATORS.including(generators):
            return example_bytes(reader(0))

    def restores_exactly(self, data_shard: DataShard, snapshot: Snapshot) -> bool:
        """Whether a new copy of a data shard, restored from `snapshot`, yields the original examples."""
        assert self.opener is not None
        stream, generators = self.opener.open(data_shard)
        micro_batch_size = self.reader(data_shard).micro_batch_size
        try:
            with fork_rng(), KEPT_GENERATORS.including(generators):
                restore(stream, snapshot, micro_batch_size, must_be_exact=True)
        except UnusableStateError:
            return False
        return True
