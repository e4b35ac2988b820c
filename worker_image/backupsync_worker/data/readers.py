"""Reads examples from map-style datasets by index, and tracks a worker's shard of a stream."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from torch.utils.data import DataLoader

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.reasons import Remark
from backupsync_worker.data.dataloader_advice import dataloader_advice
from backupsync_worker.data.hugging_face import node_split
from backupsync_worker.tensors.seeding import seed_everything

BLOCK: Final = 8
"""Examples per block, the unit of seeding and of a loader process's work."""
UNREADABLE_INDEX: Final = "backupsync_index"
"""The attribute of an exception that has the index of the example that raised it."""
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


def own_shard(dataset: Any, rank: int, total: int, *, legacy: bool = False) -> Any:
    """Return this worker's shard of a stream, or None if every worker reads all of it.

    The `shard(num_shards, index)` of Hugging Face and TensorFlow is ignored: it divides by files, and there
    may be fewer files than workers. A stream that was split for one node is whole, except in a `legacy` job.
    """
    if (split := node_split(dataset)) is not None:
        return dataset if split.world_size > 1 or legacy else None
    shard = getattr(dataset, "shard", None)
    if not callable(shard) or {"num_shards", "index"} <= inspect.signature(shard).parameters.keys():
        return None
    return shard(rank, total)


def wrong_split(dataset: Any, rank: int, total: int) -> Remark | None:
    """Return what is wrong if a stream was split by node, but not for this worker and this many."""
    split = node_split(dataset)
    if split is None or split.world_size == 1 or split == (rank, total):
        return None
    return Remark(
        reasons.DATA_DIFFERS,
        f"the stream was split with rank={split.rank} and world_size={split.world_size}, but this is worker "
        f"{rank} of {total}, including backup workers, so examples are repeated or never read",
        "remove split_dataset_by_node, or call it in a method shard(self, rank, total) of the dataset, as "
        "docs/advanced/streams.md shows",
    )


Reading = Literal["first", "again", "all"]
"""For a sharded stream: the shard's first reader, a replacement, or a reader of all shards."""


class ShardPosition:
    """Tracks a worker's position in its shard, where tickets do not identify mini-batches."""

    def __init__(self, total: int, *, unread: bool = False) -> None:
        """`unread` means that no worker had this shard before, so reading starts at its beginning."""
        self.has_begun = False
        self._total = total
        self._next: int | None = 0 if unread else None
        self._repeats: list[int] = []
        self._numbers_of_ticket: dict[int, list[int]] = {}

    @property
    def is_estimated(self) -> bool:
        """Whether the first mini-batch will be an estimate."""
        return self._next is None

    @property
    def next_number(self) -> int:
        """The mini-batch that the next ticket gets."""
        return self._repeats[0] if self._repeats else self._next or 0

    def continue_at(self, number: int) -> None:
        """Continue at the first mini-batch that the job has not trained on."""
        self._next = number
        self._repeats = []
        self._numbers_of_ticket = {}

    def take(self, ticket: int, *, continues: bool = False) -> tuple[int, int]:
        """Return the number of the mini-batch for `ticket`, and the one that will come next.

        With `continues`, it is a further mini-batch of the gradient that `ticket` has begun.
        """
        self.has_begun = True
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
        return number, self.next_number

    def lost(self, tickets: Iterable[int]) -> None:
        """Repeat the mini-batches of these tickets."""
        for ticket in tickets:
            self._repeats += self._numbers_of_ticket.pop(ticket, ())
