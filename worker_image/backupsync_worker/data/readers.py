"""Reads examples from map-style datasets by index, and tracks a worker's shard of a stream."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final, Literal, NamedTuple

from torch.utils.data import DataLoader, StackDataset, Subset

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.reasons import Remark
from backupsync_worker.data.dataloader_advice import dataloader_advice
from backupsync_worker.data.example_copies import isolate
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.hugging_face import node_split
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS, generator_state
from backupsync_worker.tensors.seeding import fork_rng, seed_everything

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


class MicroBatchTask(NamedTuple):
    """The examples of one micro-batch, for a dataset's own `__getitems__`."""

    ticket: int
    start: int
    """The place of its first example in the ticket."""
    indices: tuple[int, ...]
    examples: int
    """How many examples it counts for."""
    share: float
    is_only_one: bool
    """Whether it is collated and used before the dataset is read again."""


class Fetched(NamedTuple):
    """What `__getitems__` has returned for a `MicroBatchTask`."""

    data: Any
    examples: int
    share: float


class BlocksQuestion(NamedTuple):
    """Asks whether a dataset's own `__getitems__` should be called for blocks, judged by some examples."""

    ticket: int
    """It seeds the reads, so that a generator which the dataset creates in them differs between workers."""
    samples: tuple[tuple[int, ...], ...]
    """The first of these that can be read decides."""
    is_parallel: bool
    """Whether several loader processes would share the blocks."""


class ReadTwice(NamedTuple):
    """Asks for the fingerprints of some examples in two reads with the same random numbers."""

    ticket: int
    indices: tuple[int, ...]


class TwoReads(NamedTuple):
    """The fingerprint of each example in both reads."""

    first: tuple[bytes, ...]
    second: tuple[bytes, ...]


@dataclass
class MapReader:
    """Reads a map-style dataset, with the same result in the worker or a loader process."""

    dataset: Any
    seed: int

    def __call__(self, task: Task | MicroBatchTask | BlocksQuestion | ReadTwice) -> Any:
        """Return the list of a block's examples, a `Fetched` micro-batch, or the answer to a question."""
        if isinstance(task, BlocksQuestion):
            return self._prefers_blocks(task)
        if isinstance(task, ReadTwice):
            return TwoReads(self._fingerprints(task), self._fingerprints(task))
        if isinstance(task, MicroBatchTask):
            seed_everything(self.seed, "data", task.ticket, task.start)
            results = [self.get_items(task.indices)]
            if not task.is_only_one:
                isolate(results)
            return Fetched(results[0], task.examples, task.share)
        if not task.needed:
            return [None] * len(task.indices)
        seed_everything(self.seed, "data", task.ticket, task.block)
        if getattr(self.dataset, "__getitems__", None) is None:
            return [_read_named(index, self.dataset.__getitem__, index) for index in task.indices]
        return list(self.get_items(task.indices))

    def get_items(self, indices: Sequence[int]) -> Any:
        """Return the result of `__getitems__`, which is unchanged unless it is an iterator."""
        try:
            result = self.dataset.__getitems__(list(indices))
            return list(result) if isinstance(result, Iterator) else result
        except Exception:
            for index in indices:  # only to find the example at fault
                _read_named(index, self.dataset.__getitems__, [index])
            raise

    def read_together(self, ticket: int, indices: tuple[int, ...]) -> Any:
        """Return a few examples as `collate` would get them."""
        if not has_own_getitems(self.dataset):
            return self(Task(ticket, 0, indices))
        return self(MicroBatchTask(ticket, 0, indices, len(indices), 1.0, is_only_one=True)).data

    def _fingerprints(self, task: ReadTwice) -> tuple[bytes, ...]:
        with fork_rng(), KEPT_GENERATORS.forking_seeded():
            examples = self.read_together(task.ticket, task.indices)
        if type(examples) is list and len(examples) == len(task.indices):
            return tuple(map(fingerprint, examples))
        return (fingerprint(examples),) * len(task.indices)

    def _prefers_blocks(self, question: BlocksQuestion) -> bool:
        """Whether blocks are of use, and `__getitems__` treats each example by itself, so they are safe.

        Blocks keep several loader processes busy, and give the same random numbers with any number of them.
        """
        for indices in question.samples:
            with suppress(Exception):
                together = self._try_reading(question.ticket, [indices])
                if not together.is_list or not (together.draws or question.is_parallel):
                    return False
                return self._try_reading(question.ticket, [[index] for index in indices]) == together
        return False

    def _try_reading(self, ticket: int, calls: Sequence[Sequence[int]]) -> "_Trial":
        with fork_rng(), KEPT_GENERATORS.forking_seeded():
            seed_everything(self.seed, "data", ticket, 0)
            before = _random_state_fingerprint()
            results = [self.dataset.__getitems__(list(indices)) for indices in calls]
            after = _random_state_fingerprint()
        is_list = all(type(result) is list for result in results)
        examples = list(chain(*results)) if is_list else []
        return _Trial(is_list, fingerprint(examples, whole=True), b"" if after == before else after)


class _Trial(NamedTuple):
    """The outcome of reading some examples only to see how `__getitems__` behaves."""

    is_list: bool
    examples: bytes
    draws: bytes
    """The generators' state afterwards; empty if no random number was drawn."""


def _random_state_fingerprint() -> bytes:
    return fingerprint([generator_state(generator) for generator in KEPT_GENERATORS.reseeded()], whole=True)


def has_own_getitems(dataset: Any) -> bool:
    """Whether a dataset has a `__getitems__` that does more than pass indices on to `__getitem__`."""
    method = getattr(type(dataset), "__getitems__", None)
    if method is Subset.__getitems__:
        return has_own_getitems(dataset.dataset)
    if method is StackDataset.__getitems__:
        parts = dataset.datasets
        return any(map(has_own_getitems, parts.values() if isinstance(parts, dict) else parts))
    return getattr(dataset, "__getitems__", None) is not None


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
    """Return this worker's data shard of a stream, or None if every worker reads all of it.

    A stream that was split for one node is whole, except in a `legacy` job.
    """
    if (split := node_split(dataset)) is not None:
        return dataset if split.world_size > 1 or legacy else None
    return dataset.shard(rank, total) if has_shard_method(dataset) else None


def has_shard_method(dataset: Any) -> bool:
    """Whether a stream has `shard(rank, total)`.

    The `shard(num_shards, index)` of Hugging Face and TensorFlow does not count: it divides by files, and
    there may be fewer files than workers.
    """
    shard = getattr(dataset, "shard", None)
    return callable(shard) and not {"num_shards", "index"} <= inspect.signature(shard).parameters.keys()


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
    """Counts the mini-batches of a worker's own data shard, where the job's tickets do not name them."""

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
