"""Inspects the streams of Hugging Face's `datasets`, which are chains of steps, and reads them in order."""

import re
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from backupsync.runtime.patches import Patch
from backupsync_worker.data.module_settings import names_used_by
from backupsync_worker.tensors.references import attributes_of, reachable

_MODULE: Final = "datasets.iterable_dataset"
_RANDOM_NAME: Final = re.compile(r"(?<![a-z])(rand|rng|uniform|choice|bernoulli)", re.IGNORECASE)
"""A name which suggests that code draws random numbers. Other streams keep their threads, for speed."""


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
    steps = _steps_of(dataset)
    return any("Shuffled" in type(step).__name__ and getattr(step, "buffer_size", 1) > 1 for step in steps)


def epoch_changes_examples(dataset: Any) -> bool:
    """Whether the stream, or one inside it, selects examples by positions that `set_epoch` changes."""
    if not callable(getattr(dataset, "set_epoch", None)):
        return False
    streams = streams_in(dataset)
    return any(_selects_by_changing_position(step) for stream in streams for step in _steps_of(stream))


def streams_in(dataset: Any) -> list[Any]:
    """Return the Hugging Face streams that a dataset is or holds."""
    parts = reachable({"dataset": dataset}, ends=(type, ModuleType))
    return [part.value for part in parts if "_ex_iterable" in attributes_of(part.value)]


def shares_shuffle_buffer(whole: list[Any], parts: list[Any]) -> bool:
    """Whether a data shard picks its examples from a shuffled stream that all data shards read.

    They then complement each other only while all have the same order. `whole` are the streams in the
    dataset, and `parts` those in the data shard.
    """
    file_counts = {_count_files(stream) for stream in whole}
    return any(
        has_shuffle_buffer(part)
        and not _is_split_by_files(part)
        and (node_split(part) is not None or _count_files(part) in file_counts)
        for part in parts
    )


def divides_skip_or_take(whole: list[Any], parts: list[Any]) -> bool:
    """Whether a split by files has divided the count of a `skip` or `take` among the data shards.

    Each then counts in its own files, so together they have other examples than the whole stream.
    """
    for part in parts:
        split = node_split(part)
        if split is not None and split.world_size > 1 and _is_split_by_files(part) and _counts([part]):
            return True
    return bool(_counts(whole) and _counts(parts) - _counts(whole))  # as after the stream's own `shard`


def _is_split_by_files(stream: Any) -> bool:
    split = node_split(stream)
    if split is None:
        return False
    strategy = getattr(stream._distributed, "strategy", "auto")
    return strategy == "shards" or (strategy == "auto" and _count_files(stream) % split.world_size == 0)


def _count_files(stream: Any) -> int:
    count: int = stream._ex_iterable.num_shards
    return count


def _counts(streams: list[Any]) -> set[int]:
    steps = (step for stream in streams for step in _steps_of(stream))
    return {step.n for step in steps if getattr(step, "split_when_sharding", False) and step.n}


def _steps_of(stream: Any) -> Iterator[Any]:
    return _steps(getattr(stream, "_ex_iterable", None))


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


class _SourcesInTurn(ThreadPoolExecutor):
    def submit(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> "Future[Any]":
        if getattr(function, "__name__", "") != "fetch_next_sample":
            return super().submit(function, *arguments, **keywords)
        future: Future[Any] = Future()
        future.set_result(function(*arguments, **keywords))
        return future


class HuggingFaceThreads:
    """Keeps a Hugging Face stream from reading in threads, if the dataset's code may draw random numbers.

    `shuffle` and `interleave_datasets` read their sources in threads, which would draw in no fixed order.
    """

    def __init__(self, dataset: Any) -> None:
        names = names_used_by(dataset)
        self._may_draw = any(map(_RANDOM_NAME.search, names))
        if self._may_draw and "load_dataset" in names:  # `__iter__` may import it, which would be too late
            with suppress(ImportError):
                import_module(_MODULE)

    def reading(self) -> AbstractContextManager[Any]:
        """Return the context in which to read the dataset."""
        if not self._may_draw or _MODULE not in sys.modules:
            return nullcontext()
        concurrent = SimpleNamespace(futures=SimpleNamespace(ThreadPoolExecutor=_SourcesInTurn))
        return Patch.STREAM_THREADS.replace(sys.modules[_MODULE], "concurrent", concurrent)
