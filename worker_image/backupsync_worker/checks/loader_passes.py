"""Follows a pass over one of the program's own DataLoaders, and the indices of its mini-batches."""

import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sized
from dataclasses import dataclass
from typing import Any, Final, Self

import numpy as np
from torch import Tensor
from torch.utils import data
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, SequentialSampler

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
    batch_size: int | None
    """None if the loader has a custom batch sampler, or does not batch."""
    is_plain: bool
    """Whether the sampler is one of torch's, which ends with the epoch and does not pad whole batches."""
    has_length: bool
    """Whether the sampler has a length."""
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
            has_one_batch=is_plain and is_sized(loader.dataset) and len(outer) == 1,
            epoch=epoch if isinstance(epoch, int) else None,
        )


def is_sized(dataset: Any) -> bool:
    """Whether a dataset is map-style and has a length."""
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
    if not is_sized(loader.dataset) or not getattr(loader, "in_order", True):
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
