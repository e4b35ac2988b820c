"""Reads examples from map-style datasets by index."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple, Self

from torch.utils.data import DataLoader, StackDataset, Subset

from backupsync.errors import ProgramError
from backupsync_worker.data.dataloader_advice import dataloader_advice
from backupsync_worker.data.dataset_copy import read_copy
from backupsync_worker.data.example_copies import isolate
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.tensors.generator_states import generator_state
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import fork_rng, seed_everything, seeded_read

BLOCK: Final = 8  # examples
UNREADABLE_INDEX: Final = "backupsync_index"
"""The attribute of a dataset's exception that holds the index of the example that raised it."""


class Task(NamedTuple):
    """A request to read a few examples of a map-style dataset, for the mini-batch with index `ticket`."""

    ticket: int
    block: int
    indices: tuple[int, ...]
    needed: bool = True
    """False if only the worker's other processes need the examples. The result then has None for each."""


class MicroBatchTask(NamedTuple):
    """A request to read one micro-batch in a single call of the dataset's `__getitems__`."""

    ticket: int
    start: int  # among the examples of its mini-batch
    indices: tuple[int, ...]
    examples: int  # 0 if it is only padding
    share: float
    is_only_one: bool
    """Whether this process has no other micro-batch, so that the examples need not be copied."""


class Fetched(NamedTuple):
    """One uncollated micro-batch, as the dataset's `__getitems__` has returned it for a `MicroBatchTask`."""

    data: Any
    examples: int
    share: float


class ReadTwice(NamedTuple):
    """A request to read some examples twice with the same random numbers, and to return their hashes."""

    ticket: int
    indices: tuple[int, ...]


class TwoReads(NamedTuple):
    """The hashes of some dataset examples in a first read, and in a second with the same random numbers."""

    first: tuple[bytes, ...]
    second: tuple[bytes, ...]


@dataclass
class MapReader:
    """Reads a map-style dataset, with the same result in the worker or a loader process."""

    dataset: Any
    seed: int
    isolates: bool = False
    """Whether stored examples are copied, as `collate` may write to them. A DataLoader's processes forget
    such writes after each epoch, but loader processes last for the whole job."""

    def __call__(self, task: Task | MicroBatchTask | ReadTwice | Callable[[Self], Any]) -> Any:
        """Return a `Task`'s examples, a `Fetched`, a `TwoReads`, or the result of a method's call."""
        if callable(task):
            return task(self)
        if isinstance(task, ReadTwice):
            return TwoReads(self._fingerprints(task), self._fingerprints(task))
        if isinstance(task, MicroBatchTask):
            read = partial(self._get_items, task.indices)
            results = [seeded_read(self, read, self.seed, "data", task.ticket, task.start)]
            if self.isolates or not task.is_only_one:
                isolate(results)
            return Fetched(results[0], task.examples, task.share)
        if not task.needed:
            return [None] * len(task.indices)
        read = partial(self._read_block, task.indices)
        examples = seeded_read(self, read, self.seed, "data", task.ticket, task.block)
        if self.isolates:
            isolate(examples)
        return examples

    def _read_block(self, indices: Sequence[int]) -> list[Any]:
        if getattr(self.dataset, "__getitems__", None) is None:
            return [_read_named(index, self.dataset.__getitem__, index) for index in indices]
        return list(self._get_items(indices))

    def _get_items(self, indices: Sequence[int]) -> Any:
        try:
            result = self.dataset.__getitems__(list(indices))
            return list(result) if isinstance(result, Iterator) else result
        except Exception:
            for index in indices:  # only to find the example at fault
                _read_named(index, self.dataset.__getitems__, [index])
            raise

    def read_aside(self, ticket: int, indices: tuple[int, ...]) -> Any:
        """Read the examples as `collate` would get them for `ticket`, and restore the random state."""
        with fork_rng():
            if not has_own_getitems(self.dataset):
                return self(Task(ticket, 0, indices))
            return self(MicroBatchTask(ticket, 0, indices, len(indices), 1.0, is_only_one=True)).data

    def _fingerprints(self, task: ReadTwice) -> tuple[bytes, ...]:
        examples = self.read_aside(task.ticket, task.indices)
        if type(examples) is list and len(examples) == len(task.indices):
            return tuple(map(fingerprint, examples))
        return (fingerprint(examples),) * len(task.indices)

    def prefers_blocks(self, ticket: int, samples: Sequence[Sequence[int]], *, is_parallel: bool) -> bool:
        """Whether blocks are safe, as `__getitems__` returns a list of independent examples, and of use.

        Blocks keep several loader processes busy (`is_parallel`), and give the same random numbers with any
        number of them. The first of `samples` that can be read decides. `ticket` seeds the trial: it differs
        between workers, and so does a generator that the dataset creates in it.
        """

        def decide(dataset: Any) -> bool:
            reader = MapReader(dataset, self.seed)
            for indices in samples:
                with suppress(Exception):
                    together = reader._try_reading(ticket, [indices])
                    if not together.is_list or not (together.draws or is_parallel):
                        return False
                    return reader._try_reading(ticket, [[index] for index in indices]) == together
            return False

        return read_copy(self.dataset, decide)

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
    is_list: bool
    examples: bytes
    draws: bytes
    """A hash of the random generators' state afterwards; empty if no number was drawn."""


def _random_state_fingerprint() -> bytes:
    generators = (*KEPT_GENERATORS.reseeded(), *KEPT_GENERATORS.seeded.values())
    return fingerprint(list(map(generator_state, generators)), whole=True)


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
