"""Reads examples from map-style datasets by index, and from streams by mini-batch number.

Every worker reads the entire stream in the same order and uses only its assigned mini-batches, so none is
repeated or skipped when workers are late, lost or new. A slow stream should define `shard(rank, total)`.
"""

import copy
import inspect
import sys
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final, Literal, NamedTuple

from torch.utils.data import DataLoader

from backupsync.errors import ProgramError
from backupsync_worker.data.dataloader_advice import dataloader_advice
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import seed_everything, seed_kept_generators

BLOCK: Final = 8
"""Examples per block, the unit of seeding and of a loader process's work."""
CACHE_BYTES: Final = 256 << 20
"""Cache size for recently skipped examples, which may be reassigned from a late or lost worker."""
PROGRESS_SECONDS: Final = 5.0
"""Seconds after which a reader that has not reached its mini-batch returns to report progress."""
UNREADABLE_INDEX: Final = "backupsync_index"
"""The attribute of an exception that has the index of the example that raised it."""
_UNKNOWN_TYPE_BYTES: Final = 1 << 20
_TICKETS_AHEAD: Final = 2
"""Tickets per worker that are handed out but not yet trained on: its current one and the next."""
_REMEMBERED_TICKETS: Final = 4
"""The newest tickets whose mini-batches a worker can repeat, if their gradients are not applied."""


class Task(NamedTuple):
    """The examples to read for one block of a ticket."""

    ticket: int
    block: int
    indices: tuple[int, ...]
    needed: bool = True
    """False if only the worker's other processes need them; they are then read as None."""


@dataclass
class MapReader:
    """Reads one block of a map-style dataset, with the same result in the worker or a loader process."""

    dataset: Any
    seed: int

    def __call__(self, task: Task) -> list[Any]:
        """Return the examples of one block."""
        if not task.needed:
            return [None] * len(task.indices)
        seed_everything(self.seed, "data", task.ticket, task.block)
        get_items = getattr(self.dataset, "__getitems__", None)
        if get_items is None:
            return [_read_named(index, self.dataset.__getitem__, index) for index in task.indices]
        try:
            return list(get_items(list(task.indices)))
        except Exception:
            for index in task.indices:  # only to find the example at fault
                _read_named(index, get_items, [index])
            raise


def _read_named(index: int, read: Callable[[Any], Any], key: Any) -> Any:
    try:
        return read(key)
    except Exception as error:
        error.__dict__[UNREADABLE_INDEX] = index
        error.add_note(f"the error was raised by dataset[{index}]")
        raise


def length_of(dataset: Any) -> int:
    """Return the number of examples. Raises ProgramError for an unsupported or empty dataset."""
    indexed = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if not indexed or isinstance(dataset, Mapping) or _is_frame(dataset):
        raise ProgramError(
            f"dataset: is a {type(dataset).__name__}, but must have __len__ and __getitem__ (like a torch "
            f"Dataset or a list) or be a torch.utils.data.IterableDataset{_remedy(dataset)}"
        )
    if not len(dataset):
        raise ProgramError("dataset: has no examples; check the path or the split that dataset() reads")
    return len(dataset)


def _is_frame(dataset: Any) -> bool:
    return hasattr(dataset, "iloc") and hasattr(dataset, "columns")


def _remedy(dataset: Any) -> str:
    if isinstance(dataset, DataLoader):
        return f"; {dataloader_advice(dataset)}"
    if isinstance(dataset, Iterator):
        return (
            "; an iterator is exhausted after one epoch: return a list of its items, or a class with __iter__"
        )
    if _is_frame(dataset):
        return "; indexing a DataFrame returns columns: return frame.to_dict('records')"
    if isinstance(dataset, Mapping) and dataset:
        return f"; return one of its parts ({', '.join(map(str, list(dataset)[:5]))}), or a list of examples"
    return ""


def own_shard(dataset: Any, rank: int, total: int) -> Any:
    """Return this worker's shard of a stream, or None if every worker reads all of it.

    The `shard(num_shards, index)` of Hugging Face and TensorFlow is ignored: it divides by files, and there
    may be fewer files than workers.
    """
    if getattr(dataset, "_distributed", None) is not None:
        return dataset  # by `datasets.distributed.split_dataset_by_node`
    shard = getattr(dataset, "shard", None)
    if not callable(shard) or {"num_shards", "index"} <= inspect.signature(shard).parameters.keys():
        return None
    return shard(rank, total)


Reading = Literal["first", "again", "all"]
"""For a sharded stream: the shard's first reader, a replacement, or a reader of all shards."""


class ShardPosition:
    """Tracks a worker's position in its shard, where tickets do not identify mini-batches."""

    def __init__(self, total: int, *, unread: bool = False) -> None:
        """`unread` means that no worker had this shard before, so reading starts at its beginning."""
        self._total = total
        self._next: int | None = 0 if unread else None
        self._repeats: list[int] = []
        self._numbers_of_ticket: dict[int, list[int]] = {}

    def take(self, ticket: int, *, continues: bool = False) -> tuple[int, int]:
        """Return the number of the mini-batch for `ticket`, and the one that will come next.

        With `continues`, it is a further mini-batch of the gradient that `ticket` has begun.
        """
        if self._next is None:
            # A replacement can only estimate its predecessor's position.
            self._next = max(0, ticket // self._total - _TICKETS_AHEAD)
        if self._repeats:
            number = self._repeats.pop(0)
        else:
            number = self._next
            self._next += 1
        if continues:
            self._numbers_of_ticket.setdefault(ticket, []).append(number)
        else:
            earlier = list(self._numbers_of_ticket.items())[-(_REMEMBERED_TICKETS - 1) :]
            self._numbers_of_ticket = dict(earlier)
            self._numbers_of_ticket[ticket] = [number]
        next_number = self._repeats[0] if self._repeats else self._next
        return number, next_number

    def lost(self, tickets: Iterable[int]) -> None:
        """Repeat the mini-batches of these tickets."""
        for ticket in tickets:
            self._repeats += self._numbers_of_ticket.pop(ticket, ())


class StreamExamples(list[Any]):
    """The examples of a stream's mini-batch with their epoch, which only the reading process knows."""

    epoch = 0


class StreamReader:
    """Reads a stream `passes` times, with the same result in the worker or a loader process."""

    def __init__(
        self,
        dataset: Any,
        seed: int,
        batch_size: int,
        *,
        passes: int = 1,
        drop_last: bool = False,
        rank: int | None = None,
        steps: int = 1,
    ) -> None:
        """`rank` is set if `dataset` is that worker's shard. `batch_size` covers all local `steps`."""
        self._dataset = dataset
        self._seed = seed
        self._batch_size = batch_size
        self._passes = passes
        self._unit = batch_size // steps if drop_last else 1
        """The last mini-batch of an epoch is truncated to a multiple of this."""
        self._stream = ("stream",) if rank is None else ("stream", rank)
        self._is_shard = rank is not None
        self._epoch_starts = [0]
        """The first mini-batch of each epoch, as far as known."""
        self._end: int | None = None
        self._cursors: list[_Cursor] = []
        self._cache = _BatchCache()

    def __call__(self, number: int) -> list[Any] | None:
        """Return the examples of mini-batch `number`: [] past the end, None if it is not reached yet."""
        if (found := self._find(number)) is None:
            return None
        examples = StreamExamples(found)
        examples.epoch = bisect_right(self._epoch_starts, number) - 1
        return examples

    def _find(self, number: int) -> list[Any] | None:
        if (cached := self._cache.get(number)) is not None:
            return cached
        cursor = self._cursor_before(number)
        deadline = time.monotonic() + PROGRESS_SECONDS
        while self._end is None or number < self._end:
            examples = self._next(cursor)
            read_number = cursor.number - 1
            if examples:
                self._cache.add(read_number, examples)
                if read_number == number:
                    return self._cache.get(number) or examples
            if time.monotonic() > deadline:
                return None
        return []

    def _cursor_before(self, number: int) -> "_Cursor":
        """Return the nearest cursor at or before `number`, opening a second one to catch up if needed."""
        behind = [cursor for cursor in self._cursors if cursor.number <= number]
        if behind:
            return max(behind, key=lambda cursor: cursor.number)
        epoch = bisect_right(self._epoch_starts, number) - 1
        cursor = _Cursor(epoch, self._epoch_starts[epoch])
        if self._cursors:
            furthest = max(self._cursors, key=lambda cursor: cursor.number)
            self._cursors = [furthest]
        self._cursors.append(cursor)
        return cursor

    def _begin_pass(self, cursor: "_Cursor") -> Iterator[Any]:
        """Until a shard's first example, all workers' kept generators agree: they may divide the data."""
        if self._is_shard:
            seed_kept_generators(self._seed, "pass", cursor.epoch)
        if callable(set_epoch := getattr(self._dataset, "set_epoch", None)):
            set_epoch(cursor.epoch)  # the convention of torch's samplers and Hugging Face's streams
        iterator: Iterator[Any] = iter(self._dataset)
        if not self._is_shard:
            return iterator
        first = list(islice(iterator, 1))
        KEPT_GENERATORS.forget_seeded()
        seed_kept_generators(self._seed, *self._stream, cursor.number)
        return chain(first, iterator)

    def _next(self, cursor: "_Cursor") -> list[Any]:
        """Read one mini-batch; [] at the end of an epoch."""
        seed_everything(self._seed, *self._stream, cursor.number)
        if cursor.iterator is None:
            cursor.iterator = self._begin_pass(cursor)
        examples = list(islice(cursor.iterator, self._batch_size))
        KEPT_GENERATORS.forget_seeded()  # a seed that `__iter__` sets must last for the whole pass
        del examples[len(examples) - len(examples) % self._unit :]
        if examples:
            cursor.number += 1
            return examples
        empty = cursor.number == self._epoch_starts[cursor.epoch]
        cursor.epoch += 1
        cursor.iterator = None
        if cursor.epoch >= self._passes or empty:
            self._end = cursor.number
        elif cursor.epoch == len(self._epoch_starts):
            self._epoch_starts.append(cursor.number)
        return []


class _Cursor:
    """A position in the stream: the epoch and the next mini-batch."""

    def __init__(self, epoch: int, number: int) -> None:
        self.epoch = epoch
        self.number = number
        self.iterator: Iterator[Any] | None = None


class _BatchCache:
    """The most recently read mini-batches, up to `CACHE_BYTES`."""

    def __init__(self) -> None:
        self._batches: OrderedDict[int, tuple[int, list[Any]]] = OrderedDict()
        self._bytes = 0

    def get(self, number: int) -> list[Any] | None:
        """Return shallow copies of a mini-batch's examples, because `collate` may modify them."""
        if number not in self._batches:
            return None
        _, examples = self._batches[number]
        return [copy.copy(example) if isinstance(example, dict | list) else example for example in examples]

    def add(self, number: int, examples: list[Any]) -> None:
        """Add a mini-batch, evicting the oldest ones if needed."""
        if number in self._batches:
            return
        size = sum(map(size_of, examples))
        self._batches[number] = size, examples
        self._bytes += size
        while self._bytes > CACHE_BYTES:
            _, (size, _) = self._batches.popitem(last=False)
            self._bytes -= size


def size_of(example: Any) -> int:
    """Estimate an example's size in bytes; unknown types, such as images, count as large."""
    if isinstance(example, str | bytes | int | float | None):
        return sys.getsizeof(example)
    size = getattr(example, "nbytes", None)
    if isinstance(size, int):
        return size
    if isinstance(example, Mapping):
        return sum(map(size_of, example.values()))
    if isinstance(example, list | tuple):
        return sum(map(size_of, example))
    return _UNKNOWN_TYPE_BYTES
