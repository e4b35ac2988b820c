"""Reading examples by index: the same numbers come out here and in a loader process."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from torch.utils.data import DataLoader

from backupsync.errors import ProgramError
from backupsync_worker.tensors.seeding import seed_everything

BLOCK: Final = 8
"""Examples that are read together: the unit of work of a loader process, and of seeding."""


class Task(NamedTuple):
    """Read these examples for this block of this ticket."""

    ticket: int
    block: int
    indices: tuple[int, ...]
    needed: bool = True
    """False where all of them are for other processes of the worker: None keeps their places."""


@dataclass
class MapReader:
    """Reads one block of a map-style data set; runs here or in a loader process, to the same numbers."""

    dataset: Any
    seed: int

    def __call__(self, task: Task) -> list[Any]:
        """Return the examples of one block."""
        if not task.needed:
            return [None] * len(task.indices)
        seed_everything(self.seed, "data", task.ticket, task.block)
        at_once = getattr(self.dataset, "__getitems__", None)
        if at_once is not None:
            return list(at_once(list(task.indices)))
        return [self.dataset[index] for index in task.indices]


def length_of(dataset: Any) -> int:
    """Return the number of examples. Raises ProgramError for data of no known kind, or without any."""
    indexed = hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__")
    if not indexed or isinstance(dataset, Mapping) or _is_frame(dataset):
        raise ProgramError(
            f"dataset: is a {type(dataset).__name__}, must have a length and items (a torch Dataset, a list) "
            f"or be a torch.utils.data.IterableDataset{_remedy(dataset)}"
        )
    if not len(dataset):
        raise ProgramError("dataset: has no examples; check the path or the split that dataset() reads")
    return len(dataset)


def _is_frame(dataset: Any) -> bool:
    return hasattr(dataset, "iloc") and hasattr(dataset, "columns")


def _remedy(dataset: Any) -> str:
    if isinstance(dataset, DataLoader):
        return "; return its .dataset: batchSize stands in the manifest, collate is a method of the program"
    if isinstance(dataset, Iterator):
        return "; it is spent after one pass: return a list of what it yields, or a class with __iter__"
    if _is_frame(dataset):
        return "; a frame's items are its columns: return frame.to_dict('records')"
    if isinstance(dataset, Mapping) and dataset:
        return f"; return one of its parts ({', '.join(map(str, list(dataset)[:5]))}), or a list of examples"
    return ""
