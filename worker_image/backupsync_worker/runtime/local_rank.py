"""A process's position within a multi-process worker, and its share of the micro-batches."""

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

T = TypeVar("T")


class LocalRank(NamedTuple):
    """A process's index within its worker, and the number of processes in that worker."""

    process: int
    processes: int

    @property
    def seed_labels(self) -> tuple[int, ...]:
        """The extra labels of this process's seeds: none for process 0, as for a single process."""
        return (self.process,) if self.process else ()

    def share_of(self, parts: Sequence[T]) -> list[tuple[T, bool]]:
        """Return this process's `parts`, each with whether it is real. Padding gives all as many passes."""
        places = (first + self.process for first in range(0, len(parts), self.processes))
        return [(parts[index], True) if index < len(parts) else (parts[0], False) for index in places]


SINGLE_PROCESS: Final = LocalRank(0, 1)
