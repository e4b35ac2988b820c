"""Runs the `__iter__` of a DataLoader's subclass or wrapper on the batches that the job has read."""

from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager, suppress
from typing import Any, Final, Self

from torch.utils.data import DataLoader

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch, replaced
from backupsync_worker.checks.dataloader_seeding_and_checks import shared_loader_seed
from backupsync_worker.chief.process import script_line

_SAME_BATCHES: Final = ("torch.", "torchdata.stateful_dataloader", "accelerate.")
"""The modules whose DataLoader subclasses yield the same batches as a plain DataLoader, so that their
`__iter__` need not be run."""
_MAX_DEPTH: Final = 3
"""How many levels of wrapper objects are searched for the DataLoader inside the script's loader. A limit is
needed because they may form a cycle."""
_END: Final = object()


class LoaderWrapper:
    """Runs the custom `__iter__` of a DataLoader's subclass or wrapper on batches that the job has read.

    That code must yield exactly one batch for each that it gets. A worker does not know its next batch, so
    for a wrapper that fetches ahead, the inner DataLoader seems to end after every batch.
    """

    def __init__(self, outer: Any, inner: DataLoader[Any]) -> None:
        self._outer = outer
        self._inner = inner
        self._iterator: Iterator[Any] = iter(())
        self._feed = _Feed()

    def apply(self, read: Callable[[], Any]) -> Any:
        """Feed the batch that `read` returns through the loader's custom `__iter__`, and return the result.

        Raises ProgramError unless that yields exactly one batch for it.
        """
        with self._feeding():
            self._feed.pending.append(read)
            batch = next(self._iterator, _END)
            if batch is _END and self._feed.pending:
                self._feed = _Feed(read)
                self._iterator = iter(self._outer)
                batch = next(self._iterator, _END)
        if batch is _END or self._feed.pending:
            raise _refusal(self._outer)
        return batch

    def end_pass(self) -> None:
        """End the epoch for the loader's custom `__iter__`, so that any code after its loop runs."""
        with self._feeding():
            next(self._iterator, None)
        self._iterator = iter(())

    @contextmanager
    def _feeding(self) -> Iterator[None]:
        original = DataLoader._get_iterator

        def get_iterator(loader: DataLoader[Any]) -> Any:
            return self._feed if loader is self._inner else original(loader)

        with (
            Patch.OWN_LOADER.replace(DataLoader, "_get_iterator", get_iterator),
            replaced(self._inner, "persistent_workers", False),
            shared_loader_seed(),
        ):
            yield


class _Feed:
    """Stands in for a DataLoader's iterator.

    It yields the batches in `pending`, and ends once that is empty.
    """

    def __init__(self, *pending: Callable[[], Any]) -> None:
        self.pending = list(pending)
        self._ended = False

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        self._ended = self._ended or not self.pending
        if self._ended:
            raise StopIteration
        return self.pending.pop()()


def inner_loader(loader: Any) -> DataLoader[Any]:
    """Return the DataLoader that `loader` is or wraps. Raises ProgramError unless there is exactly one."""
    loaders = {id(inner): inner for inner in _loaders_in(loader, _MAX_DEPTH)}
    if len(loaders) != 1:
        raise ProgramError(
            f"{script_line()}: the training data is a {type(loader).__name__}, but the job can only divide a "
            "single torch.utils.data.DataLoader between its workers; use one, or start the script with --ddp"
        )
    return next(iter(loaders.values()))


def unwrap(loader: Any) -> tuple[DataLoader[Any], LoaderWrapper | None]:
    """Return the DataLoader that `loader` is or wraps, and a runner for its custom `__iter__`, if any.

    Raises ProgramError unless there is exactly one DataLoader, with the same length as `loader`.
    """
    loader = getattr(loader, "base_dataloader", loader)  # Accelerate's wrapper
    inner = inner_loader(loader)
    own_classes = (kind for kind in type(inner).__mro__ if not kind.__module__.startswith(_SAME_BATCHES))
    iterator_methods = {"__iter__", "_get_iterator"}
    if inner is loader and not any(iterator_methods & vars(kind).keys() for kind in own_classes):
        return inner, None
    with suppress(TypeError):  # a stream
        if isinstance(loader, Sized) and len(loader) != DataLoader.__len__(inner):
            raise _refusal(loader)
    return inner, LoaderWrapper(loader, inner)


def _loaders_in(value: Any, depth: int) -> Iterator[DataLoader[Any]]:
    if isinstance(value, DataLoader) and hasattr(value, "collate_fn"):
        yield getattr(value, "base_dataloader", value)
    elif depth and hasattr(value, "__iter__"):
        for member in getattr(value, "__dict__", {}).values():
            yield from _loaders_in(member, depth - 1)


def _refusal(loader: Any) -> ProgramError:
    return ProgramError(
        f"{script_line()}: {type(loader).__name__}.__iter__ does not yield one batch for each batch of its "
        "DataLoader, so the job cannot divide its batches between the workers; move that code into the "
        "dataset, the sampler or collate_fn, or start the script with --ddp"
    )
