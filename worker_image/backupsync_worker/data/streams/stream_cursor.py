"""Reads a stream's mini-batches in order, with the same random numbers in every process."""

import random
import re
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import chain, islice
from typing import Any, Final

from msgspec import Struct

from backupsync.runtime.signatures import signature_of
from backupsync_worker.data.example_copies import isolate
from backupsync_worker.data.streams.hugging_face import HuggingFaceThreads
from backupsync_worker.data.streams.stream_cache import StreamExamples
from backupsync_worker.data.streams.stream_seeds import StreamSeeds
from backupsync_worker.data.streams.system_shuffles import seeded_system_shuffles
from backupsync_worker.data.streams.webdataset_seeds import WebDatasetSeeds
from backupsync_worker.tensors.generator_search import find_generators
from backupsync_worker.tensors.generator_states import move_generator, state_digest
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import seed_everything, seed_kept_generators, stream_seed

_AUGMENTATION_PATH: Final = re.compile(r"(?<![a-z])(transforms?|augment(s|ers?|ations?)?)(?![a-z])")
"""The words in a generator's attribute path which say that a data shard augments with it. Any other seeded
generator may divide the data, for which it must be the same in all data shards."""


class StreamBatching(Struct, frozen=True):
    """The settings, such as seed and batch size, that decide how a stream is cut into mini-batches."""

    seed: int
    batch_size: int
    unit: int
    """An epoch's last mini-batch is cut to a multiple of this: `batchSize` with `dropLast`, and else 1."""
    rank: int | None  # of the data shard; None for the whole stream
    shards: int
    freezes_epoch: bool = False
    """Whether `set_epoch` always gets 0, as another epoch would change which examples the stream has."""


class Cursor:
    """Reads a stream's mini-batches in order, and keeps the position: the epoch and the next mini-batch."""

    def __init__(
        self, dataset: Any, batching: StreamBatching, epoch: int, number: int, micro_batch_size: int
    ) -> None:
        """Start at the beginning of `epoch`. `number` is its first mini-batch's index across all epochs."""
        self.dataset = dataset
        self.batching = batching
        self.epoch = epoch
        self.epoch_start = number
        self.number = number
        self.micro_batch_size = micro_batch_size
        """So many examples are copied at a time, as a DataLoader collates them and lets their memory go."""
        self.read_seconds = 0.0  # in the current epoch
        self.restored_state: bytes | None = None
        """The `state_dict` one mini-batch after a restore, until the next epoch's start has been checked."""
        self.error: Exception | None = None
        """What a read has raised. The iterator would now seem to have ended, so it must not be read on."""
        self.seeds = StreamSeeds()
        self.seeds_system_shuffles = batching.rank is None
        """A data shard has one reader, and may sample from the same data as the others."""
        self._webdataset = WebDatasetSeeds(batching.seed, epoch, batching.rank)
        self._threads = HuggingFaceThreads(dataset)
        self._iterator: Iterator[Any] | None = None
        self._augmenting: list[tuple[Any, str]] = []
        self._seed_labels = ("stream",) if batching.rank is None else ("stream", batching.rank)

    @property
    def is_in_pass(self) -> bool:
        """Whether the stream's iterator has begun, and has not ended."""
        return self._iterator is not None

    def state_dict(self) -> Any:
        """Return the stream's `state_dict()`."""
        if "num_samples_yielded" not in _parameters_of(self.dataset.state_dict):
            return self.dataset.state_dict()
        batch_size = self.batching.batch_size
        # litdata leaves counting the examples to its loader.
        count = (self.number - self.epoch_start) * batch_size
        return self.dataset.state_dict(num_samples_yielded=count, num_workers=1, batch_size=batch_size)

    def read(self) -> StreamExamples:
        """Read one mini-batch. At the end of an epoch, return no examples and move to the next epoch."""
        with self._reading(self.number):
            if self._iterator is None:
                self._set_epoch()
                examples = self._begin_and_take()
            else:
                examples = self._take()
        return self._advance(examples)

    def read_from(
        self, state: Any, number: int, seeded_as: int, *, ignores_seeds: bool = False
    ) -> StreamExamples:
        """Restore `state`, saved before mini-batch `number`, and read that with the seed of `seeded_as`."""
        self.number = number
        with self._reading(seeded_as, ignores_seeds=ignores_seeds):
            self._set_epoch()
            self.dataset.load_state_dict(state)
            examples = self._begin_and_take()
        return self._advance(examples)

    @contextmanager
    def _reading(self, seeded_as: int, *, ignores_seeds: bool = False) -> Iterator[None]:
        with (
            self.seeds.reading(partial(self._seed, seeded_as), ignores_seeds=ignores_seeds),
            self._webdataset.reading(),
            self._threads.reading(),
            seeded_system_shuffles() if self.seeds_system_shuffles else nullcontext(),
        ):
            yield

    def _seed(self, number: int) -> None:
        seed_everything(self.batching.seed, *self._seed_labels, number)
        self._seed_augmentation(number)

    def _seed_augmentation(self, number: int) -> None:
        for generator, key in self._augmenting:
            move_generator(
                generator, stream_seed(self.batching.seed, *self._seed_labels, number, key).to_bytes(8)
            )

    def _begin_and_take(self) -> StreamExamples:
        threads = set(threading.enumerate())
        self._iterator = self._begin_pass()
        examples = self._take()
        if not threads.issuperset(threading.enumerate()):  # they read ahead while a step is computed
            found = find_generators({"": self.dataset})
            KEPT_GENERATORS.seeded.leave_to_stream(generator for _, generator, _ in found)
        return examples

    def _set_epoch(self) -> None:
        """Data shards get equal generators until their first example, as those may divide the data."""
        if self.batching.rank is not None:
            seed_kept_generators(self.batching.seed, "pass", self.epoch)
        if callable(set_epoch := getattr(self.dataset, "set_epoch", None)):
            # This is the convention of torch's samplers and Hugging Face's streams.
            set_epoch(0 if self.batching.freezes_epoch else self.epoch)

    def _begin_pass(self) -> Iterator[Any]:
        iterator = _one_pass(iter(self.dataset))
        if self.batching.rank is None:
            return iterator
        first = list(islice(iterator, 1))
        KEPT_GENERATORS.forget_seeded()
        seed_kept_generators(self.batching.seed, *self._seed_labels, self.number)
        self._augmenting = _augmenting_generators(self.dataset)
        self._seed_augmentation(self.number)
        return chain(first, iterator)

    def _take(self) -> StreamExamples:
        assert self._iterator is not None
        began = time.monotonic()
        examples = StreamExamples()
        batch_size = self.batching.batch_size
        for first in range(0, batch_size, self.micro_batch_size):
            examples.extend(islice(self._iterator, min(self.micro_batch_size, batch_size - first)))
            isolate(examples, first)
        examples.epoch = self.epoch
        self.read_seconds += time.monotonic() - began
        KEPT_GENERATORS.forget_seeded()  # a seed that `__iter__` sets must last for the whole pass
        del examples[len(examples) - len(examples) % self.batching.unit :]
        return examples

    def _advance(self, examples: StreamExamples) -> StreamExamples:
        if examples:
            self.number += 1
        else:
            self.epoch += 1
            self.epoch_start = self.number
            self.read_seconds = 0.0
            self._iterator = None
            self.seeds.states = {}
            self._webdataset = WebDatasetSeeds(self.batching.seed, self.epoch, self.batching.rank)
        return examples


def _augmenting_generators(data_shard: Any) -> list[tuple[Any, str]]:
    """Return a data shard's seeded generators for augmentation, with keys that are equal if they are."""
    reseeded = set(map(id, KEPT_GENERATORS.reseeded()))
    first_paths: dict[bytes, str] = {}
    return [
        (generator, first_paths.setdefault(state_digest(generator), path))
        for path, generator, _ in find_generators({"": data_shard})
        if _AUGMENTATION_PATH.search(path.lower())
        and id(generator) not in reseeded
        and not isinstance(generator, random.SystemRandom)
    ]


def _one_pass(iterator: Iterator[Any]) -> Iterator[Any]:
    """Call only `next()`, as a DataLoader does. A stream may start over at `iter()`, or after its end."""
    while True:
        try:
            example = next(iterator)
        except StopIteration:
            return
        yield example


def _parameters_of(method: Callable[..., Any]) -> Collection[str]:
    try:
        return signature_of(method).parameters.keys()
    except ValueError:  # a compiled function may have no signature
        return ()
