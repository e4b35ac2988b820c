"""Follows a pass over one of the program's own DataLoaders, and reports the examples of the first."""

import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

import numpy as np
from torch import Tensor
from torch.utils import data
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler, Subset

from backupsync.protocol.wire.messages import MAX_OWN_EXAMPLES, OwnExamples
from backupsync_worker.checks.dataset_digest import dataset_digest

_PLAIN_SAMPLERS: Final = (
    data.SequentialSampler,
    data.RandomSampler,
    data.SubsetRandomSampler,
    data.WeightedRandomSampler,
    data.DistributedSampler,
)


@dataclass(frozen=True, eq=False)
class LoaderPass:
    """One `iter(loader)`. It has no reference to the loader, which would keep its processes alive."""

    loader_id: int
    dataset: Any
    in_order: bool
    shuffles_all: bool
    batch_size: int | None  # None without torch's own batch sampler
    is_plain: bool
    """Whether the sampler is one of torch's, which ends with the epoch and does not pad whole batches."""
    has_length: bool
    has_one_batch: bool
    epoch: int | None
    """What `set_epoch` has told the sampler, if it keeps that as `DistributedSampler` does."""

    @classmethod
    def of(cls, loader: DataLoader[Any]) -> Self:
        """Describe the pass that `loader` is about to begin."""
        # With a custom batch sampler, torch still sets a sequential sampler that is never used.
        outer: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        is_batched = type(outer) is BatchSampler
        sampler = outer.sampler if is_batched else outer
        is_plain = type(sampler) in _PLAIN_SAMPLERS
        epoch = getattr(sampler, "epoch", getattr(getattr(sampler, "sampler", None), "epoch", None))
        return cls(
            loader_id=id(loader),
            dataset=loader.dataset,
            in_order=isinstance(sampler, SequentialSampler),
            shuffles_all=isinstance(sampler, data.RandomSampler),
            batch_size=outer.batch_size if is_batched else None,
            is_plain=is_plain,
            has_length=isinstance(sampler, Sized),
            has_one_batch=is_plain and _is_sized(loader.dataset) and len(outer) == 1,
            epoch=epoch if isinstance(epoch, int) else None,
        )


def _is_sized(dataset: Any) -> bool:
    return isinstance(dataset, Sized) and not isinstance(dataset, IterableDataset)


class _RecordingSampler:
    """Stands in for a loader's sampler, and keeps the indices of the mini-batches that are being loaded."""

    def __init__(self, sampler: Any) -> None:
        self._sampler = sampler
        self.loading: deque[list[int] | None] = deque()

    def __iter__(self) -> Iterator[Any]:
        self.loading.clear()
        return map(self._record, self._sampler)

    def __len__(self) -> int:
        return len(self._sampler)

    def _record(self, keys: Any) -> Any:
        self.loading.append(_as_indices(keys))
        return keys


def _as_indices(keys: Any) -> list[int] | None:
    listed = keys.tolist() if isinstance(keys, Tensor | np.ndarray) else keys
    batch: Iterable[Any] = listed if isinstance(listed, list | range) else [listed]
    try:
        return [operator.index(key) for key in batch]
    except TypeError:  # a dataset may have other keys
        return None


def iterate_with_indices(loader: DataLoader[Any], begin: Callable[[DataLoader[Any]], Any]) -> Any:
    """Return `begin(loader)`, an iterator whose indices an `ObservedIterator` can then see."""
    if not _is_sized(loader.dataset) or not getattr(loader, "in_order", True):
        return begin(loader)
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    sampler = getattr(loader, name)
    vars(loader)[name] = _RecordingSampler(sampler)  # a DataLoader refuses the assignment
    try:
        return begin(loader)
    finally:
        vars(loader)[name] = sampler


class ObservedIterator:
    """Wraps a DataLoader's iterator, and passes each mini-batch and its indices, if known, to `drew`."""

    def __init__(self, iterator: Iterator[Any], drew: Callable[[Any, list[int] | None], None]) -> None:
        self._iterator = iterator
        self._drew = drew
        # With persistent workers, the iterator keeps the sampler of the loader's first pass.
        sampler = getattr(iterator, "_index_sampler", None)
        self._loading = sampler.loading if isinstance(sampler, _RecordingSampler) else deque()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        try:
            batch = next(self._iterator)
        finally:  # a mini-batch that cannot be read uses up its indices too
            indices = self._loading.popleft() if self._loading else None
        self._drew(batch, indices)
        return batch

    def __len__(self) -> int:
        return len(self._iterator)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)


class DrawnExamples(NamedTuple):
    """The examples of one mini-batch, as `example_hashes` describes them."""

    indices: list[int]
    hashes: list[bytes]
    is_complete: bool


class FirstPass:
    """Reports a process's examples up to its share of an epoch, after which they rightly repeat."""

    def __init__(self, process: int, processes: int, send: Callable[[OwnExamples], None]) -> None:
        self._process = process
        self._processes = processes
        self._send = send
        self._pass: LoaderPass | None = None
        self._batches_of_pass = 0
        self._subsets: list[Sequence[int]] = []
        self._length = 0
        self._digest = b""
        self._reported: set[int] = set()
        self._examples_left = MAX_OWN_EXAMPLES // processes

    @property
    def is_done(self) -> bool:
        """Whether no further examples are reported."""
        return self._examples_left <= 0

    def trained(self, source: LoaderPass, drawn: DrawnExamples, began_at: int) -> None:
        """Report a mini-batch. Only processes with the same `began_at` are taken to be in the same epoch."""
        if source.has_one_batch:  # such a loader may be made for one ticket, which two workers can get
            return
        if self._pass is None:
            self._begin(source)
        if not self._follow(source, drawn.indices):
            self._examples_left = 0
        count = self._examples_left
        if count <= 0:
            return
        indices = drawn.indices[:count]
        self._examples_left -= len(drawn.indices)
        self._reported.update(indices)
        for subset in self._subsets:
            indices = [int(subset[index]) for index in indices]
        self._send(
            OwnExamples(
                process=self._process,
                began_at=began_at,
                sampler_epoch=source.epoch,
                dataset_length=self._length,
                dataset_digest=self._digest,
                padding=self._processes * (1 if source.is_plain else len(drawn.indices)),
                indices=tuple(index % self._length for index in indices),
                hashes=tuple(drawn.hashes[:count]),
                is_complete=drawn.is_complete,
            )
        )

    def _begin(self, source: LoaderPass) -> None:
        self._pass = source
        dataset = source.dataset
        while type(dataset) is Subset and _is_sized(dataset.dataset) and _are_distinct(dataset.indices):
            self._subsets.append(dataset.indices)
            dataset = dataset.dataset
        self._length = len(dataset)
        self._digest = dataset_digest(dataset)
        # A custom sampler may go on into the next epoch without ending its pass.
        epoch_length = self._length if source.is_plain else len(source.dataset)
        self._examples_left = min(self._examples_left, epoch_length // self._processes)

    def _follow(self, source: LoaderPass, indices: list[int]) -> bool:
        """Move on to the next mini-batch, and return whether it still belongs to the first epoch."""
        assert self._pass is not None
        if source is not self._pass:
            # `next(iter(loader))` begins a pass in every step, and no epoch ever ends.
            is_alike = source.is_plain and source.dataset is self._pass.dataset
            if not is_alike or self._batches_of_pass > 1:
                return False
            self._pass = source
            self._batches_of_pass = 0
        self._batches_of_pass += 1
        may_be_endless = not source.is_plain and not source.has_length
        return not may_be_endless or self._reported.isdisjoint(indices)


def _are_distinct(indices: Sequence[int]) -> bool:
    """Whether a Subset has each example once. Otherwise it repeats them on purpose."""
    return isinstance(indices, range) or len(np.unique(np.asarray(indices))) == len(indices)
