"""Adds up what each slow worker has cost. The sum drains while the worker is fast.

This is the one verdict on who is slow. The summary and the status show it, and the aggregator exports it to
Prometheus, where the operator, the dashboards and the alerts read it.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, structs

from backupsync.trace import LostTime

CONFIRMING_BLOCKS: Final = 3
CONFIRMING_SECONDS: Final = 60.0
"""How long a worker must have been slow to be reported. A shared CPU is often slower for a moment."""
LASTING_SECONDS: Final = 240.0
"""How long a worker must have been slow to be replaced, whatever it has cost. Most bursts of a noisy
neighbour are shorter. This also confirms a slowdown, however few iterations it spans.
"""
DRAIN_RATE: Final = 0.5
"""The slow seconds that each fast second takes off. A recurring slowdown thus adds up if it fills more than a
third of the time, and the occasional bursts of any machine do not.
"""


class SlowWorker(Struct, frozen=True, kw_only=True, rename="camel"):
    """A worker that is slow now, for a cause that a new pod may cure."""

    rank: int = 0
    """The worker's rank."""
    attempt: int = 1
    """The slow worker's attempt number, which rises with each replacement."""
    cause: str = "compute"
    """Why the worker is slow: compute, contention (for CPUs), throttling, push (its network) or data."""
    slowdown: float = 1.0
    """The factor by which the worker is slower than the faster workers, on equal inputs."""
    seconds: float = 0.0
    """How long the worker has been slow, less half of the time for which it was fast in between."""
    lost_seconds: float = 0.0
    """The seconds that the worker has cost the job while it was slow, including work lost to its dropped
    gradients, skipped backward passes or smaller batches."""
    is_confirmed: bool = False
    """Whether the worker has been slow for long enough to report: for a minute and three blocks of up to 20
    iterations, or for four minutes."""


class SlowWorkers(Struct, kw_only=True, omit_defaults=True):
    """Tracks which workers are slow now, and how much time slow workers have cost the job."""

    blocks: int = 0
    waiting_seconds: float = 0.0
    hidden_seconds: float = 0.0
    workers: dict[int, SlowWorker] = {}
    draining: dict[int, SlowWorker] = {}
    """What remains on record for workers that are fast again. It counts again if they slow down."""
    first_blocks: dict[int, int] = {}
    """By rank, the number of blocks in which it does not count as slow. In the rest, it does."""

    def take(self, lost_times: Iterable[LostTime], seconds: float, scale: float = 1.0) -> None:
        """Add one block of `seconds`. `scale` extrapolates it to the iterations that were not analyzed."""
        workers = {}
        first_blocks = {}
        known = self.draining | self.workers
        for lost in lost_times:
            earlier = known.pop(lost.rank, None)
            if earlier is None or earlier.attempt != lost.attempt:
                earlier = SlowWorker()
                first_blocks[lost.rank] = self.blocks
            else:
                first_blocks[lost.rank] = self.first_blocks[lost.rank]
            if lost.is_absent:
                workers[lost.rank] = structs.replace(earlier, rank=lost.rank, attempt=lost.attempt)
                first_blocks[lost.rank] += 1
                continue
            slow_blocks = self.blocks + 1 - first_blocks[lost.rank]
            slow_seconds = earlier.seconds + scale * seconds
            is_repeated = slow_blocks >= CONFIRMING_BLOCKS and slow_seconds >= CONFIRMING_SECONDS
            workers[lost.rank] = SlowWorker(
                rank=lost.rank,
                attempt=lost.attempt,
                cause=lost.cause,
                slowdown=lost.slowdown,
                seconds=slow_seconds,
                lost_seconds=earlier.lost_seconds + scale * (lost.seconds + lost.hidden_seconds),
                is_confirmed=is_repeated or slow_seconds >= LASTING_SECONDS,
            )
            self.waiting_seconds += scale * lost.seconds
            self.hidden_seconds += scale * lost.hidden_seconds
        self.blocks += 1
        self.workers = workers
        self.draining = _drained(known.values(), scale * seconds)
        self.first_blocks = first_blocks | {rank: self.first_blocks[rank] + 1 for rank in self.draining}

    def current(self) -> tuple[SlowWorker, ...]:
        """Return the workers that were slow in the last analyzed iterations, ordered by rank."""
        return tuple(self.workers[rank] for rank in sorted(self.workers))

    def confirmed(self) -> tuple[SlowWorker, ...]:
        """Return the workers that have been slow for long enough to report, the costliest first."""
        confirmed = (worker for worker in self.current() if worker.is_confirmed)
        return tuple(sorted(confirmed, key=lambda worker: -worker.lost_seconds))


def _drained(workers: Iterable[SlowWorker], fast_seconds: float) -> dict[int, SlowWorker]:
    """Drain the workers' slow time and, in proportion, their lost time. Those with none left are omitted."""
    remaining = {}
    for worker in workers:
        seconds = worker.seconds - DRAIN_RATE * fast_seconds
        if seconds > 0:
            lost_seconds = worker.lost_seconds * seconds / worker.seconds
            remaining[worker.rank] = structs.replace(worker, seconds=seconds, lost_seconds=lost_seconds)
    return remaining
