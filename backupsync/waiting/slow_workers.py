"""Adds up what each slow worker has cost. The sum drains while the worker is fast.

This is the one verdict on who is slow. The summary and the status show it, and the aggregator exports it to
Prometheus, where the operator, the dashboards and the alerts read it.
"""

from collections.abc import Iterable
from typing import Final

from msgspec import Struct, structs

from backupsync.trace import Loss

CONFIRMING_BLOCKS: Final = 3
CONFIRMING_SECONDS: Final = 60.0
"""A slowdown is confirmed once it has lasted for this many blocks and seconds, because a shared CPU is often
slower for a moment."""
LASTING_SECONDS: Final = 240.0
"""Most bursts of a noisy neighbour are shorter than this. A slowdown of this length is confirmed however few
blocks it fills, and no shorter one is acted on, however costly it is."""
DRAIN_RATE: Final = 0.5
"""Each fast second removes this many slow seconds, with their share of the lost time. A slowdown that returns
thus adds up if it fills more than a third of the time, and the occasional bursts of any machine do not."""


class SlowWorker(Struct, frozen=True, kw_only=True, rename="camel"):
    """A worker that is slow now, for a cause that a new pod may cure."""

    rank: int = 0
    """The worker's rank."""
    attempt: int = 1
    """The attempt that is slow."""
    cause: str = "compute"
    """One of compute, contention, throttling, push and data."""
    slowdown: float = 1.0
    """Its time over that of the faster workers, on equal inputs."""
    seconds: float = 0.0
    """How long it has been slow, less half of the time for which it was fast in between."""
    lost_seconds: float = 0.0
    """What it has cost in that time, including what a backup, a skip or a smaller batch has hidden."""
    is_confirmed: bool = False
    """Whether it has been slow for 60 iterations and a minute, or with long steps for four minutes."""


class SlowWorkers(Struct, kw_only=True, omit_defaults=True):
    """The workers that are slow now, and the totals of a job's losses."""

    blocks: int = 0
    """The blocks of iterations that were analyzed."""
    waiting_seconds: float = 0.0
    hidden_seconds: float = 0.0
    workers: dict[int, SlowWorker] = {}
    draining: dict[int, SlowWorker] = {}
    """By rank, what is left of the sums of the workers that are fast again."""
    first_blocks: dict[int, int] = {}
    """By rank, the number of blocks that do not count for its slowdown."""

    def take(self, losses: Iterable[Loss], seconds: float, scale: float = 1.0) -> None:
        """Add a block that lasted `seconds`. A worker without a loss is fast, and its sums drain.

        `scale` extends the times to the iterations that were not analyzed.
        """
        workers = {}
        first_blocks = {}
        known = self.draining | self.workers
        for loss in losses:
            earlier = known.pop(loss.rank, None)
            if earlier is None or earlier.attempt != loss.attempt:
                earlier = SlowWorker()
                first_blocks[loss.rank] = self.blocks
            else:
                first_blocks[loss.rank] = self.first_blocks[loss.rank]
            if loss.is_absent:
                workers[loss.rank] = structs.replace(earlier, rank=loss.rank, attempt=loss.attempt)
                first_blocks[loss.rank] += 1
                continue
            slow_blocks = self.blocks + 1 - first_blocks[loss.rank]
            slow_seconds = earlier.seconds + scale * seconds
            workers[loss.rank] = SlowWorker(
                rank=loss.rank,
                attempt=loss.attempt,
                cause=loss.cause,
                slowdown=loss.slowdown,
                seconds=slow_seconds,
                lost_seconds=earlier.lost_seconds + scale * (loss.seconds + loss.hidden_seconds),
                is_confirmed=_is_confirmed(slow_blocks, slow_seconds),
            )
            self.waiting_seconds += scale * loss.seconds
            self.hidden_seconds += scale * loss.hidden_seconds
        self.blocks += 1
        self.workers = workers
        self.draining = _drained(known.values(), scale * seconds)
        self.first_blocks = first_blocks | {rank: self.first_blocks[rank] + 1 for rank in self.draining}

    def current(self) -> tuple[SlowWorker, ...]:
        """Return the workers that were slow in the last block, ordered by rank."""
        return tuple(self.workers[rank] for rank in sorted(self.workers))

    def confirmed(self) -> tuple[SlowWorker, ...]:
        """Return those whose slowdown is confirmed, the costliest first."""
        confirmed = (worker for worker in self.current() if worker.is_confirmed)
        return tuple(sorted(confirmed, key=lambda worker: -worker.lost_seconds))


def _is_confirmed(blocks: int, seconds: float) -> bool:
    return seconds >= LASTING_SECONDS or (blocks >= CONFIRMING_BLOCKS and seconds >= CONFIRMING_SECONDS)


def _drained(workers: Iterable[SlowWorker], fast_seconds: float) -> dict[int, SlowWorker]:
    """Return by rank what is left of these workers' sums after they have been fast for some time."""
    remaining = {}
    for worker in workers:
        seconds = worker.seconds - DRAIN_RATE * fast_seconds
        if seconds > 0:
            lost_seconds = worker.lost_seconds * seconds / worker.seconds
            remaining[worker.rank] = structs.replace(worker, seconds=seconds, lost_seconds=lost_seconds)
    return remaining
