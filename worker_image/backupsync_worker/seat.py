"""Which of its worker's processes this one is, and which micro-batches that gives it."""

from collections.abc import Sequence
from typing import Final, NamedTuple, TypeVar

T = TypeVar("T")


class ProcessSeat(NamedTuple):
    """One of `worker.processes`."""

    process: int
    processes: int

    @property
    def stream(self) -> tuple[int, ...]:
        """What sets its random numbers apart; the first has those of a worker that is one process."""
        return (self.process,) if self.process else ()

    def dealt(self, parts: Sequence[T]) -> list[tuple[T, bool]]:
        """Return its own of a mini-batch's `parts`, and whether each counts.

        Where a short mini-batch does not go round, the first part stands in: every process makes as many
        passes, and a loop that has begun one has something to compute.
        """
        places = (first + self.process for first in range(0, len(parts), self.processes))
        return [(parts[at], True) if at < len(parts) else (parts[0], False) for at in places]


ALONE: Final = ProcessSeat(0, 1)
