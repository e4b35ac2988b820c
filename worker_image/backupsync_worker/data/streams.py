"""Streams, read by ticket: the number of a mini-batch, counted over all passes.

Every worker reads the whole stream, in the same order, and keeps the mini-batches that it is handed. So none
is computed twice and none is left out, however many workers there are, whoever is late, lost or new. The
price is reading: a stream that is slow to read had better divide itself, by a method `shard(rank, total)`.
"""

import copy
import inspect
import sys
import time
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Literal

from backupsync_worker.tensors.seeding import seed_everything

KEPT_BYTES: Final = 256 << 20
"""Examples passed by lately, which may be asked for yet: another worker was late or lost with them."""
PATIENCE: Final = 5.0
"""Seconds after which a reader that has yet to come to a mini-batch says so."""
_UNKNOWN: Final = 1 << 20


def own_share(dataset: Any, rank: int, total: int) -> Any:
    """Return the part of a stream that is this worker's alone; None for one that all of them read.

    `shard(num_shards, index)`, as Hugging Face and TensorFlow have it, divides by files, of which there may
    be fewer than workers: that is not what is meant here.
    """
    if getattr(dataset, "_distributed", None) is not None:
        return dataset  # by `datasets.distributed.split_dataset_by_node`
    shard = getattr(dataset, "shard", None)
    if not callable(shard) or {"num_shards", "index"} <= inspect.signature(shard).parameters.keys():
        return None
    return shard(rank, total)


Reading = Literal["first", "again", "all"]
"""Of a stream that divides itself: the first to read its share, a successor, or a reader of all shares."""


class Share:
    """Which mini-batch of its own share a worker reads next: a ticket names none of them."""

    def __init__(self, total: int, *, unread: bool = False) -> None:
        """`unread`: nobody had this share before, so it is read from its beginning however late that is."""
        self._total = total
        self._next: int | None = 0 if unread else None
        self._again: list[int] = []
        self._given: dict[int, int] = {}

    def take(self, ticket: int) -> tuple[int, int]:
        """Return the number of the mini-batch for `ticket`, and the one that will come next."""
        if self._next is None:
            # A successor goes on about where its predecessor was; the first tickets run ahead.
            self._next = max(0, ticket // self._total - 2)
        if self._again:
            number = self._again.pop(0)
        else:
            number, self._next = self._next, self._next + 1
        self._given = {**dict(list(self._given.items())[-3:]), ticket: number}
        return number, self._again[0] if self._again else self._next

    def lost(self, tickets: Iterable[int]) -> None:
        """Take their mini-batches again."""
        numbers = [self._given.pop(ticket, None) for ticket in tickets]
        self._again += [number for number in numbers if number is not None]


class StreamReader:
    """Reads a stream `passes` times; runs here or in a loader process, to the same numbers."""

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
        """`rank` is that of the worker whose own share `dataset` is; `batch_size` covers local `steps`."""
        self._dataset, self._seed, self._batch_size = dataset, seed, batch_size
        self._passes = passes
        self._unit = batch_size // steps if drop_last else 1
        """What is left over of so many examples at the end of a pass is dropped."""
        self._stream = ("stream",) if rank is None else ("stream", rank)
        self._begins = [0]
        """The first mini-batch of each pass, as far as is known."""
        self._end: int | None = None
        self._cursors: list[_Cursor] = []
        self._kept = _Kept()

    def __call__(self, number: int) -> list[Any] | None:
        """Return the examples of mini-batch `number`: none past the end, None while it is still to come."""
        if (kept := self._kept.get(number)) is not None:
            return kept
        cursor = self._cursor_before(number)
        deadline = time.monotonic() + PATIENCE
        while self._end is None or number < self._end:
            examples, at = self._next(cursor), cursor.number - 1
            if examples:
                self._kept.add(at, examples)
                if at == number:
                    return self._kept.get(number) or examples
            if time.monotonic() > deadline:
                return None
        return []

    def _cursor_before(self, number: int) -> "_Cursor":
        """The nearest place to read on from: the foremost, or a second that makes up for what was missed."""
        behind = [cursor for cursor in self._cursors if cursor.number <= number]
        if behind:
            return max(behind, key=lambda cursor: cursor.number)
        which = bisect_right(self._begins, number) - 1
        cursor = _Cursor(which, self._begins[which])
        self._cursors = [*sorted(self._cursors, key=lambda c: -c.number)[:1], cursor]
        return cursor

    def _next(self, cursor: "_Cursor") -> list[Any]:
        """Read one mini-batch; none at the end of a pass, of which the last is the end of all."""
        seed_everything(self._seed, *self._stream, cursor.number)
        if cursor.iterator is None:
            if callable(set_epoch := getattr(self._dataset, "set_epoch", None)):
                set_epoch(cursor.turn)  # as torch's samplers and Hugging Face's streams have it
            cursor.iterator = iter(self._dataset)
        examples = list(islice(cursor.iterator, self._batch_size))
        del examples[len(examples) - len(examples) % self._unit :]
        if examples:
            cursor.number += 1
            return examples
        empty = cursor.number == self._begins[cursor.turn]
        cursor.turn, cursor.iterator = cursor.turn + 1, None
        if cursor.turn >= self._passes or empty:
            self._end = cursor.number
        elif cursor.turn == len(self._begins):
            self._begins.append(cursor.number)
        return []


class _Cursor:
    """A place in the stream: the next mini-batch to read, in which pass."""

    def __init__(self, turn: int, number: int) -> None:
        self.turn, self.number = turn, number
        self.iterator: Iterator[Any] | None = None


class _Kept:
    """The newest mini-batches that were read, as many as have room."""

    def __init__(self) -> None:
        self._batches: OrderedDict[int, tuple[int, list[Any]]] = OrderedDict()
        self._bytes = 0

    def get(self, number: int) -> list[Any] | None:
        """Return the examples of one; whoever joins them may take theirs to pieces."""
        found = self._batches.get(number)
        return (
            None if found is None else [copy.copy(e) if isinstance(e, dict | list) else e for e in found[1]]
        )

    def add(self, number: int, examples: list[Any]) -> None:
        """Keep one, in place of the oldest."""
        if number in self._batches:
            return
        size = sum(map(size_of, examples))
        self._batches[number] = size, examples
        self._bytes += size
        while self._bytes > KEPT_BYTES:
            _, (size, _) = self._batches.popitem(last=False)
            self._bytes -= size


def size_of(example: Any) -> int:
    """Return about how many bytes an example takes; much for what is unknown, as images."""
    if isinstance(example, str | bytes | int | float | None):
        return sys.getsizeof(example)
    if isinstance(size := getattr(example, "nbytes", None), int):
        return size
    if isinstance(example, Mapping):
        return sum(map(size_of, example.values()))
    if isinstance(example, list | tuple):
        return sum(map(size_of, example))
    return _UNKNOWN
