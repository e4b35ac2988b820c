"""Reads from a script's DataLoader which examples the job's tickets stand for."""

import copy
import operator
from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple, Self

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from backupsync.errors import ProgramError
from backupsync_worker.chief.loaders.wrappers import LoaderWrapper, unwrap
from backupsync_worker.chief.process import script_line
from backupsync_worker.data.readers import MapReader
from backupsync_worker.tensors.seeding import fork_rng, seed_everything

_EXAMPLES_TRIED: Final = 4
"""How many of a DataLoader's batches are read in search of one without NaN or infinity. The script's loop
gets that batch as a placeholder in steps in which its process computes no gradient."""
_ENDLESS_FACTOR: Final = 4
"""A sampler that yields this many times its length counts as endless, and is cut at its length. Below that,
its length counts as an estimate, and all its batches are used."""

Order = list[list[Any]]
"""The dataset indices of each batch in one pass over a DataLoader, as its batch sampler yields them."""


class TrainingData(NamedTuple):
    """The dataset and settings of the script's DataLoader, with which workers read its batches themselves."""

    dataset: Any
    batch_size: int
    """The DataLoader's batch size. For a custom batch sampler it is only nominal: the sampler's `batch_size`,
    or 1."""
    collate: Callable[[list[Any]], Any]
    shuffle: bool
    drop_last: bool
    workers: int
    worker_init_fn: Callable[[int], None] | None = None
    sampler: Any = None
    """The script's custom batch sampler, which only the process with the optimizer (the chief) runs, on
    behalf of all workers. None for torch's standard samplers, whose order every worker can compute by
    itself."""
    wrapper: LoaderWrapper | None = None

    @classmethod
    def of(cls, loader: Any) -> Self:
        """Extract the dataset and the settings from the script's DataLoader, or from a wrapper around one.

        Raises ProgramError if the job cannot reproduce the loader's batches.
        """
        loader, wrapper = unwrap(loader)
        dataset = loader.dataset
        batch_sampler = loader.batch_sampler
        collate = loader.collate_fn
        if batch_sampler is None:  # with batch_size=None, every item of the dataset is a mini-batch
            batch_sampler = BatchSampler(loader.sampler, 1, drop_last=False)
            collate = partial(_convert_item, collate)
        shuffle = False if isinstance(dataset, IterableDataset) else _shuffles(batch_sampler, dataset)
        if shuffle is None:
            _check_sampler(batch_sampler)
        size = getattr(batch_sampler, "batch_size", None)
        return cls(
            dataset=dataset,
            batch_size=size if isinstance(size, int) else 1,
            collate=collate,
            shuffle=bool(shuffle),
            drop_last=shuffle is not None and batch_sampler.drop_last,
            workers=loader.num_workers,
            worker_init_fn=loader.worker_init_fn,
            sampler=batch_sampler if shuffle is None else None,
            wrapper=wrapper,
        )

    @property
    def examples(self) -> int | None:
        """The number of examples in the dataset; None if it has no length."""
        return len(self.dataset) if isinstance(self.dataset, Sized) else None

    def steps_per_epoch(self, world_size: int, accumulate: int) -> int | None:
        """Return the optimizer steps in an epoch under DDP; None for a stream without a length.

        In each step, each of `world_size` processes accumulates the gradients of `accumulate` batches.
        """
        if self.sampler is not None:
            return -(-len(self.sampler) // (world_size * accumulate))
        if self.examples is None:
            return None
        examples_per_process = -(-self.examples // world_size)  # DistributedSampler pads the last round
        batches = (
            examples_per_process // self.batch_size
            if self.drop_last
            else -(-examples_per_process // self.batch_size)
        )
        return -(-batches // accumulate)

    def set_epoch(self, epoch: int) -> None:
        """Call `set_epoch` on the script's custom sampler and those inside it, as Accelerate's loaders do."""
        for sampler in _nested(self.sampler):
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(epoch)

    def sample(self, seed: int, epoch: int) -> Order:
        """Run the custom batch sampler for one epoch, and return the example indices of each batch.

        The global generators are seeded from `seed` and `epoch` meanwhile, so a resumed job gets the same
        order again.
        """
        length = len(self.sampler)
        limit = _ENDLESS_FACTOR * length
        with fork_rng():
            seed_everything(seed, "sampler", epoch)
            order = [list(map(_plain_index, batch)) for batch in islice(self.sampler, limit)]
        if not any(order):
            raise ProgramError(
                f"{script_line()}: the DataLoader's sampler yields no batch in epoch {epoch}; it must start "
                "over whenever it is iterated"
            )
        if len(order) == limit:
            order = order[:length]
        return [batch for batch in order if batch]

    def example(self, number: int = 0) -> Any:
        """Read one of the loader's first batches, if possible one without NaN or infinity.

        The script's loop gets it as a placeholder in steps in which its process computes no gradient. The
        search starts at batch `number`. The global random state is left alone.
        """
        with fork_rng():
            order = None if self.sampler is None else self._first_indices(number + _EXAMPLES_TRIED)
            for tried in range(number, number + _EXAMPLES_TRIED):
                batch = self._read(tried, order)
                if _is_intact(batch):
                    break
        return batch

    def _first_indices(self, batches: int) -> Order:
        sampler = self.sampler
        with suppress(TypeError, RuntimeError):  # a copy leaves the sampler's own generator alone
            sampler = copy.deepcopy(sampler, {id(self.dataset): self.dataset})
        return [list(batch) for batch in islice(sampler, batches)]

    def _read(self, number: int, order: Order | None) -> Any:
        size = self.batch_size
        initialize = self.worker_init_fn if self.workers else None  # it may open the dataset's files
        loader: Callable[..., Any] = partial(
            DataLoader,
            self.dataset,
            num_workers=1,
            collate_fn=self.collate,
            worker_init_fn=initialize,
            multiprocessing_context="fork",  # like the loader processes, whatever Python's default is
        )
        if isinstance(self.dataset, IterableDataset):
            if initialize:
                return next(iter(loader(size)))
            return self.collate(list(islice(self.dataset, size)))
        if not order:
            length = len(self.dataset)
            indices = [(number * size + index) % length for index in range(min(size, length))]
        else:
            indices = order[number % len(order)]
        if initialize:
            return next(iter(loader(batch_sampler=[indices])))
        return self.collate(MapReader(self.dataset, 0).read_together(0, tuple(indices)))


def _convert_item(convert: Callable[[Any], Any], items: list[Any]) -> Any:
    return convert(items[0])


def _plain_index(index: Any) -> Any:
    """Convert a sampler's index to `int` if it is a NumPy or torch integer.

    Any other index, such as a key, a tuple or a list, is returned unchanged.
    """
    if type(index) is not int and not getattr(index, "ndim", 0):
        with suppress(TypeError):
            return operator.index(index)
    return index


def _is_intact(batch: Any) -> bool:
    tensors = (leaf for leaf in tree_leaves(batch) if type(leaf) is torch.Tensor and leaf.is_floating_point())
    dense = (tensor for tensor in tensors if tensor.layout is torch.strided and not tensor.is_nested)
    return batch is not None and all(tensor.isfinite().all() for tensor in dense)


def _shuffles(batch_sampler: Any, dataset: Any) -> bool | None:
    """Return whether a batch sampler shuffles, if it is a standard one of torch over the whole dataset.

    Returns None for any other sampler.
    """
    if type(batch_sampler) is not BatchSampler or not isinstance(dataset, Sized):
        return None
    sampler: Any = batch_sampler.sampler
    kind = type(sampler)
    if kind is DistributedSampler:
        return bool(sampler.shuffle)
    if kind is SequentialSampler and len(sampler) == len(dataset):
        return False
    is_random = kind is RandomSampler or kind.__name__ == "SeedableRandomSampler"  # Accelerate's
    if is_random and not sampler.replacement and len(sampler) == len(dataset):
        return True
    return None


def _nested(sampler: Any) -> Iterator[Any]:
    """Yield a batch sampler and the samplers inside it."""
    seen: list[int] = []
    while sampler is not None and id(sampler) not in seen:
        seen.append(id(sampler))
        yield sampler
        sampler = getattr(sampler, "sampler", getattr(sampler, "batch_sampler", None))


def _check_sampler(batch_sampler: Any) -> None:
    for sampler in _nested(batch_sampler):
        for name in ("num_replicas", "world_size", "num_processes"):
            count = getattr(sampler, name, 1)
            if isinstance(count, int) and count > 1:
                raise ProgramError(
                    f"{script_line()}: the sampler {type(sampler).__name__} has {name}={count}, so it yields "
                    "only one process's share, but the job divides the batches between its workers itself; "
                    f"create it with {name}=1 and rank=0, or start the script with --ddp"
                )
    try:
        len(batch_sampler)
    except (TypeError, NotImplementedError):
        name = type(batch_sampler.sampler if type(batch_sampler) is BatchSampler else batch_sampler).__name__
        raise ProgramError(
            f"{script_line()}: the sampler {name} has no length, so the chief cannot know where an epoch "
            "ends; give it a __len__, or start the script with --ddp"
        ) from None
