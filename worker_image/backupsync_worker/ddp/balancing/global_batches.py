"""Computes the global batches of a loader in every rank, and says which loaders do not allow that."""

import copy
import hashlib
import os
import random
from collections.abc import Iterable, Iterator, Sized
from contextlib import contextmanager
from itertools import chain
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from backupsync.analysis.balancing import GUIDE
from backupsync.errors import BackupSyncError

_SAMPLER_LOSS: Final = (
    "a DistributedSampler can be balanced, but would lose this sampler's choice and order of examples, such "
    "as class weights, repeats or grouping by length"
)


class Order(NamedTuple):
    """The order in which all ranks together read the dataset's examples in one epoch."""

    indices: Iterable[int]
    name: str
    """It is equal in ranks that have computed the same order from datasets of the same length."""


def checked_batch_sampler(loader: Any) -> BatchSampler:
    """Raise BackupSyncError unless every rank can compute which examples all the others read."""
    if not iterates_as(loader, DataLoader):
        raise _refusal(
            "loader",
            loader,
            "it does not iterate as a plain DataLoader does",
            "a plain DataLoader can be balanced, but would lose what this one adds, such as resuming within "
            f"an epoch, setting the epoch or moving batches to the device ({GUIDE} has the steps for "
            "Accelerate and the Trainer)",
        )
    if isinstance(loader.dataset, IterableDataset):
        loss = "a dataset with __getitem__ and __len__ can be balanced, but would lose sequential reading"
        raise _refusal("loader.dataset", loader.dataset, "a rank cannot read another rank's stream", loss)
    batches: BatchSampler = loader.batch_sampler
    if not iterates_as(batches, BatchSampler):
        loss = "a loader with batch_size can be balanced, but would lose this loader's grouping of examples"
        raise _refusal("loader.batch_sampler", batches, "its batches have no fixed size", loss)
    if not getattr(loader, "in_order", True):
        raise BackupSyncError(
            "loader.in_order = False: balance() needs the batches in order; set it to True, with which a "
            "slow batch delays the later ones"
        )
    _check_sampler(batches.sampler)
    return batches


def has_usable_sampler(batches: Any) -> bool:
    """Whether a loader with this batch sampler could use `balance()` without losing any behavior.

    None of the sampler's code is run, so the answer for a custom sampler is False. Torch's default samplers
    count if a framework has wrapped their batch sampler to divide it among the ranks, because a
    DistributedSampler can replace them.
    """
    wrapped = getattr(batches, "batch_sampler", None)
    plain = batches if wrapped is None else wrapped
    if not iterates_as(plain, BatchSampler) or plain.batch_size < 2:
        return False
    if wrapped is not None:
        return _reads_each_example_once(plain.sampler)
    return iterates_as(plain.sampler, DistributedSampler) and plain.sampler.num_replicas == world_size()


def global_order(sampler: Any) -> Order:
    """Return an epoch's example indices for all ranks, interleaved: each rank's first, then second, etc."""
    if iterates_as(sampler, DistributedSampler):
        whole = copy.copy(sampler)
        whole.rank = 0
        whole.num_replicas = 1
        whole.num_samples = whole.total_size
        seed = sampler.seed + sampler.epoch if sampler.shuffle else None
        return Order(whole, f"{whole.total_size}-{seed}")
    orders = [list(_for_rank(sampler, rank)) for rank in range(sampler.num_replicas)]
    if len(set(map(len, orders))) > 1:
        raise _sampler_refusal(sampler, "it gives the ranks different numbers of examples")
    digest = hashlib.sha256(repr(orders).encode()).hexdigest()
    # The script's own sampler runs too, because it may keep its position for a checkpoint.
    parts = [sampler if rank == sampler.rank else order for rank, order in enumerate(orders)]
    return Order(chain.from_iterable(zip(*parts, strict=True)), digest)


def shuffles(sampler: Any) -> bool:
    """Whether the sampler is meant to give each epoch another order."""
    return bool(getattr(sampler, "shuffle", hasattr(sampler, "set_epoch")))


def _check_sampler(sampler: Any) -> None:
    if iterates_as(sampler, DistributedSampler):
        return
    if iterates_as(sampler, RandomSampler, SequentialSampler) and world_size() == 1:
        return
    if iterates_as(sampler, RandomSampler, SequentialSampler) and _reads_each_example_once(sampler):
        raise BackupSyncError(
            f"loader.sampler = {type(sampler).__name__}: cannot be balanced, because it does not divide the "
            "dataset among the ranks; if all ranks have the same dataset, pass sampler=DistributedSampler("
            f"dataset, shuffle={isinstance(sampler, RandomSampler)}) instead of shuffle. Each rank then "
            "reads only its share of an epoch, and you lose reshuffling unless loader.set_epoch(epoch) is "
            f"called. {GUIDE} has the steps for Accelerate, the Trainer and Lightning"
        )
    attributes = getattr(sampler, "__dict__", {})  # a property could not be set in a copy
    if not all(isinstance(attributes.get(name), int) for name in ("rank", "num_replicas")):
        raise _sampler_refusal(sampler, "it has no rank and num_replicas to compute other ranks' examples")
    if not isinstance(sampler, Sized):
        raise _sampler_refusal(sampler, "it has no length")
    trial: Any = copy.copy(sampler)
    with restored_random_state():
        first_order = list(trial)
        second_order = list(trial)
        if first_order != second_order:
            raise _sampler_refusal(sampler, "it draws another order each time, which no other rank can know")


def _for_rank(sampler: Any, rank: int) -> Any:
    other = copy.copy(sampler)
    other.rank = rank
    return other


def _reads_each_example_once(sampler: Any) -> bool:
    if isinstance(sampler, RandomSampler):
        return not sampler.replacement and sampler.num_samples == len(sampler.data_source)
    return isinstance(sampler, SequentialSampler)


def iterates_as(value: object, *kinds: Any) -> bool:
    """Whether `value` has the `__iter__` of one of these classes, and so yields what that one would."""
    return any(getattr(type(value), "__iter__", None) is kind.__iter__ for kind in kinds)


def world_size() -> int:
    """Return the number of ranks, also before the script has formed its process group."""
    return dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", "1"))


@contextmanager
def restored_random_state() -> Iterator[None]:
    """Restore the generators of Python, NumPy and torch, which a sampler may draw from or seed."""
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)


def _sampler_refusal(sampler: object, cause: str) -> BackupSyncError:
    return _refusal("loader.sampler", sampler, cause, _SAMPLER_LOSS)


def _refusal(name: str, value: object, cause: str, alternative: str) -> BackupSyncError:
    kind = "None" if value is None else type(value).__name__
    return BackupSyncError(
        f"{name} = {kind}: cannot be balanced, because {cause}. To keep it, train without balance(), and use "
        f"backup workers against slow ranks; {alternative}"
    )
