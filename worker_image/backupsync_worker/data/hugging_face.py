"""Inspects the streams of Hugging Face's `datasets`, which are chains of steps."""

from collections.abc import Iterator
from types import ModuleType
from typing import Any, NamedTuple

from backupsync_worker.tensors.references import attributes_of, reachable


class NodeSplit(NamedTuple):
    """The arguments of `datasets.distributed.split_dataset_by_node`."""

    rank: int
    world_size: int


def node_split(dataset: Any) -> NodeSplit | None:
    """Return the arguments with which `split_dataset_by_node` has split a stream; None if it has not."""
    split = getattr(dataset, "_distributed", None)
    if not (hasattr(split, "rank") and hasattr(split, "world_size")):
        return None
    assert split is not None
    return NodeSplit(split.rank, split.world_size)


def has_shuffle_buffer(dataset: Any) -> bool:
    """Whether a Hugging Face stream has a shuffle buffer anywhere in its chain of transformations."""
    steps = _steps(getattr(dataset, "_ex_iterable", None))
    return any("Shuffled" in type(step).__name__ and getattr(step, "buffer_size", 1) > 1 for step in steps)


def epoch_changes_examples(dataset: Any) -> bool:
    """Whether `set_epoch` would change which examples a stream has, or a stream inside it.

    That is so if it selects examples by their position, and the epoch changes those positions.
    """
    if not callable(getattr(dataset, "set_epoch", None)):
        return False
    parts = reachable({"dataset": dataset}, ends=(type, ModuleType))
    last_steps = (attributes_of(part.value).get("_ex_iterable") for part in parts)
    return any(_selects_by_changing_position(step) for last in last_steps for step in _steps(last))


def _selects_by_changing_position(step: Any) -> bool:
    kind = type(step).__name__
    if kind.startswith(("Skip", "Take")):  # they keep the order of the files, but not a random one
        return any(
            hasattr(earlier, "shift_rngs") or "Shuffled" in type(earlier).__name__ for earlier in _steps(step)
        )
    if kind.startswith("Filtered"):  # every epoch has its own order of the files
        return any(getattr(earlier, "with_indices", False) for earlier in _steps(step))
    return False


def _steps(last: Any) -> Iterator[Any]:
    """Yield one transformation of a Hugging Face stream (an `_ex_iterable`), and all that feed into it."""
    if last is None:
        return
    yield last
    for source in (getattr(last, "ex_iterable", None), *getattr(last, "ex_iterables", ())):
        yield from _steps(source)
