"""Reads a stream's mini-batches in order, with the same random numbers in every process."""

import inspect
import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from itertools import chain, islice
from typing import Any

from msgspec import Struct

from backupsync_worker.data.example_copies import isolate
from backupsync_worker.data.stream_cache import StreamExamples
from backupsync_worker.data.stream_seeds import StreamSeeds
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import seed_everything, seed_kept_generators


class StreamBatching(Struct, frozen=True):
    """What decides, besides the stream itself, which examples a mini-batch's number stands for."""

    seed: int
    batch_size: int
    unit: int
    """The last mini-batch of an epoch is truncated to a multiple of this."""
    rank: int | None
    """Set if the stream is that worker's shard."""
    shards: int
    keeps_seeds: bool = False
    """Whether a seed that the stream gives a global generator lasts. Older checkpoints lack this field."""
    freezes_epoch: bool = False
    """Whether `set_epoch` always gets 0, because another epoch would have other examples."""


class Cursor:
    """A position in a stream: the epoch and the next mini-batch."""

    def __init__(
        self, dataset: Any, batching: StreamBatching, epoch: int, number: int, micro_batch_size: int
    ) -> None:
        """`number` is the first mini-batch of `epoch`."""
        self.dataset = dataset
        self.batching = batching
        self.epoch = epoch
        self.epoch_start = number
        self.number = number
        self.micro_batch_size = micro_batch_size
        """After this many examples a DataLoader would collate, so the stream may reuse their memory."""
        self.read_seconds = 0.0
        """How long it has taken to read this epoch so far."""
        self.restored_state: bytes | None = None
        """If the latest pass began at a loaded state, the state one mini-batch later."""
        self.seeds = StreamSeeds(lasts=batching.keeps_seeds)
        self._iterator: Iterator[Any] | None = None
        self._stream = ("stream",) if batching.rank is None else ("stream", batching.rank)

    @property
    def is_in_pass(self) -> bool:
        """Whether the stream's iterator has begun, and has not ended."""
        return self._iterator is not None

    def state_dict(self) -> Any:
        """Return the stream's state. litdata's streams leave it to their loader to count the examples."""
        if "num_samples_yielded" not in _parameters_of(self.dataset.state_dict):
            return self.dataset.state_dict()
        batch_size = self.batching.batch_size
        count = (self.number - self.epoch_start) * batch_size
        return self.dataset.state_dict(num_samples_yielded=count, num_workers=1, batch_size=batch_size)

    def read(self) -> StreamExamples:
        """Read one mini-batch. At the end of an epoch, return no examples and move to the next epoch."""
        with self.seeds.reading(partial(self._seed, self.number)):
            if self._iterator is None:
                self._set_epoch()
                self._iterator = self._begin_pass()
            examples = self._take()
        return self._advance(examples)

    def read_from(
        self, state: Any, number: int, seeded_as: int, *, ignores_seeds: bool = False
    ) -> StreamExamples:
        """Load the state before mini-batch `number`, and read it with the random numbers of `seeded_as`."""
        self.number = number
        with self.seeds.reading(partial(self._seed, seeded_as), ignores_seeds=ignores_seeds):
            self._set_epoch()
            self.dataset.load_state_dict(state)
            self._iterator = self._begin_pass()
            examples = self._take()
        return self._advance(examples)

    def _seed(self, number: int) -> None:
        seed_everything(self.batching.seed, *self._stream, number)

    def _set_epoch(self) -> None:
        """Until a shard's first example, all workers' kept generators agree: they may divide the data."""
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
        seed_kept_generators(self.batching.seed, *self._stream, self.number)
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
        return examples


def _one_pass(iterator: Iterator[Any]) -> Iterator[Any]:
    """Yield examples as a DataLoader reads them: with `next()` alone, up to the first StopIteration.

    A stream that is its own iterator may start over at another `iter()`, or at a `next()` after its end.
    """
    while True:
        try:
            example = next(iterator)
        except StopIteration:
            return
        yield example


def _parameters_of(method: Callable[..., Any]) -> Collection[str]:
    try:
        return inspect.signature(method).parameters.keys()
    except ValueError:  # a compiled function may have no signature
        return ()
