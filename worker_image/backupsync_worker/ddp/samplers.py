"""Says whether a loader's sampler gives a rank a random part of all data, which makes its skips fair."""

import copy
import sys
from collections.abc import Hashable, Iterator, MutableMapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils import data
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.weak import WeakIdKeyDictionary

from backupsync_worker.ddp.balancing.global_batches import iterates_as, restored_random_state, world_size

_ACCELERATE: Final = ("accelerate.data_loader",)
_LIGHTNING: Final = ("lightning.fabric.utilities.distributed", "lightning_fabric.utilities.distributed")
_tried: Final[MutableMapping[object, bool]] = WeakIdKeyDictionary()
"""The result of `_draws_at_random` for each sampler, as a trial takes as long as drawing two epochs."""


class Sampling(NamedTuple):
    """How a loader chooses this rank's examples in one epoch."""

    flaw: str = ""
    """Why they may not be a random part of all data, as a clause; empty if they are one."""
    size: int = 0  # of the dataset that is divided among all ranks, if any
    order: Hashable = None
    """What the order of the examples follows from, such as a seed; None if they are not shuffled."""
    part: int | None = None
    """The `rank` of a `DistributedSampler` that has one part for each rank; else None."""


def sampling_of(dataset: object, index_sampler: object, *, may_try: bool) -> Sampling:
    """Describe the epoch that a loader begins now. `may_try` allows a trial of an unknown sampler."""
    if isinstance(dataset, data.IterableDataset):
        return Sampling(f"the training data is a stream ({type(dataset).__name__}), which has no sampler")
    *wrappers, sampler = _layers(index_sampler)
    shards = _classes(_ACCELERATE, "BatchSamplerShard")
    if isinstance(sampler, data.DistributedSampler):
        sampling = _distributed(sampler, may_try=may_try)
    elif any(iterates_as(layer, *shards) and layer.num_processes == world_size() for layer in wrappers):
        sampling = _divided_by_accelerate(sampler, dataset)
    else:
        return _flawed(sampler, "is not known to shuffle one dataset across the ranks")
    for layer in wrappers:
        if not iterates_as(layer, data.BatchSampler, *shards, *_classes(_ACCELERATE, "SkipBatchSampler")):
            return sampling._replace(flaw=_flawed(layer, "chooses the batches in its own way").flaw)
    return sampling


def _layers(sampler: object) -> list[Any]:
    layers = [sampler]
    while not isinstance(layers[-1], data.DistributedSampler):
        attributes = getattr(layers[-1], "__dict__", {})
        inner = attributes.get("batch_sampler", attributes.get("sampler"))
        if inner is None or any(inner is layer for layer in layers):
            break
        layers.append(inner)
    return layers


def _distributed(sampler: Any, *, may_try: bool) -> Sampling:
    if sampler.num_replicas != world_size():
        return _flawed(sampler, f"has num_replicas = {sampler.num_replicas}, which is not the world size")
    sampling = Sampling(size=len(sampler.dataset), part=sampler.rank)
    if not getattr(sampler, "shuffle", True):
        return sampling._replace(flaw=_flawed(sampler, "has shuffle = False").flaw)
    sampling = sampling._replace(order=(getattr(sampler, "seed", 0), sampler.epoch))
    if iterates_as(sampler, data.DistributedSampler, *_classes(_LIGHTNING, "DistributedSamplerWrapper")):
        return sampling
    if may_try and sampler not in _tried:
        _tried[sampler] = _draws_at_random(sampler)
    if _tried.get(sampler):
        return sampling
    return sampling._replace(flaw=_flawed(sampler, "was not found to shuffle across the ranks").flaw)


def _divided_by_accelerate(sampler: Any, dataset: Any) -> Sampling:
    if iterates_as(sampler, *_classes(_ACCELERATE, "SeedableRandomSampler")):
        return Sampling(size=len(dataset), order=(sampler.initial_seed, sampler.epoch))
    if not iterates_as(sampler, data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler):
        return _flawed(sampler, "does not draw the examples in a purely random order")
    if sampler.generator is None:
        return Sampling(size=len(dataset))
    return Sampling(size=len(dataset), order=hash(tuple(sampler.generator.get_state().tolist())))


def _draws_at_random(sampler: Any) -> bool:
    """Whether this rank's examples change from epoch to epoch, and are not runs of neighbours.

    By chance, one in `num_replicas` of them is in the next epoch too, or follows another one in the dataset.
    With a fixed part or with whole files, nearly all are. The limit is halfway between the two.
    """
    try:
        # The trial must change neither the sampler, nor its dataset, nor the script's random numbers.
        trial = copy.deepcopy(sampler, {id(dataset): _stand_in(dataset) for dataset in _datasets_of(sampler)})
        with restored_random_state(), _WithoutCollectives():  # type: ignore[no-untyped-call]
            first = _draw_next_epoch(trial)
            second = _draw_next_epoch(trial)
    except Exception:  # the script's code may need the real dataset
        return False
    successors = {index + 1 for index in first}
    limit = len(first) * (1 + 1 / sampler.num_replicas) / 2
    return bool(len(first & second) < limit and len(first & successors) < limit)


class _WithoutCollectives(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Ends a trial before it communicates, because the other ranks may be in another collective."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # otherwise torch imports its compiler, which takes seconds

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if "c10d" in func.namespace:
            raise RuntimeError(f"the sampler calls {func}")
        return func(*args, **(kwargs or {}))


def _datasets_of(sampler: Any) -> Iterator[Any]:
    """Yield a sampler's dataset and others that it holds, such as its parts, which are too large to copy."""
    yield sampler.dataset
    for value in vars(sampler).values():
        held = list(value.values()) if isinstance(value, dict) else value
        held = held if isinstance(held, list | tuple) else [held]
        yield from (item for item in held if isinstance(item, data.Dataset))


def _draw_next_epoch(sampler: Any) -> set[int]:
    sampler.epoch += 1
    drawn = islice(sampler, len(sampler.dataset) // sampler.num_replicas)  # it may be endless
    batches = (item if isinstance(item, list | tuple) else [item] for item in drawn)
    return {int(index) for batch in batches for index in batch}


def _stand_in(dataset: Any) -> Sequence[Any]:
    """Return a copy of a list or vector, which may hold lengths to sort by; else only the length matters."""
    if isinstance(dataset, np.ndarray | Tensor) and dataset.ndim == 1:
        return list(dataset.tolist())
    return list(dataset) if isinstance(dataset, list) else range(len(dataset))


def _classes(modules: tuple[str, ...], name: str) -> list[type]:
    return [kind for module in modules if (kind := getattr(sys.modules.get(module), name, None))]


def _flawed(sampler: object, flaw: str) -> Sampling:
    return Sampling(f"the training loader's {type(sampler).__name__} {flaw}")
