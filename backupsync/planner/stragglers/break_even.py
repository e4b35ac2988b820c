"""The break-even rule: replace a slow worker once it has cost the job twice what a replacement costs.

Nobody knows how long a slowdown will last. Waiting until it has cost about as much as the cure bounds the
regret either way: a very slow worker goes soon, a slightly slow one later, and most slowdowns that end by
themselves never get there. `backupsync.analysis.waiting` says who is slow and what that has cost; this module
only compares the cost with the price.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from backupsync.analysis.waiting.slow_workers import LASTING_SECONDS, SlowWorker
from backupsync.planner.stragglers.types import JobView, RankRecord
from backupsync.spec.stragglers import StragglerSpec

PRICE_MULTIPLE: Final = 2.0
"""A worker is due once its lost time reaches this multiple of the price. 1 would waste the least in the worst
case, but twice as many slowdowns that end by themselves would cause a replacement.
"""
MIN_PRICE_SECONDS: Final = 30.0
"""A surge hardly stops training. Without this floor, every burst of a noisy neighbour would replace a pod."""
FAILURE_FACTOR: Final = 2.0
"""The growth of the price with each useless replacement, until one helps or the budget's period ends."""
RETRY_MULTIPLE: Final = 16.0
"""A worker that stayed slow is replaced again at this multiple of the price. Two slow nodes in a row may be
bad luck, and a useless try then adds only a sixteenth to the lost time.
"""
RETRY_GROWTH: Final = 4.0
"""That multiple grows by this with each further try, so a worker that is slow everywhere moves seldom."""


def move_price(configured_seconds: float | None, start_seconds: float, useless_moves: int) -> float:
    """Return the seconds that replacing the pod of a worker or the aggregator is assumed to cost."""
    base = configured_seconds or max(MIN_PRICE_SECONDS, start_seconds)
    return base * FAILURE_FACTOR**useless_moves


def retry_threshold(spec: StragglerSpec, job: JobView, record: RankRecord) -> float:
    """Return what a worker must cost the job before it is replaced again, after a useless replacement."""
    price = move_price(spec.replacement_seconds, job.pause_seconds, useless_moves=0)
    return RETRY_MULTIPLE * price * RETRY_GROWTH ** max(0, record.useless_moves - 1)


def is_lasting(worker: SlowWorker) -> bool:
    """Whether a worker's slowdown is confirmed, and has lasted long enough (4 min) to replace the worker."""
    return worker.is_confirmed and worker.seconds >= LASTING_SECONDS


def due_groups(job: JobView, workers: Sequence[SlowWorker], price: float) -> Iterator[Sequence[SlowWorker]]:
    """Yield the groups of lastingly slow workers that have cost enough to be replaced together now."""
    for group in replaced_together(job, list(filter(is_lasting, workers))):
        if sum(worker.lost_seconds for worker in group) >= PRICE_MULTIPLE * price:
            yield group


def repays_at_rate(lost_share: float, price: float, seconds_left: float | None) -> bool:
    """Whether saving `lost_share` of the time repays `price` before training ends, or that is unknown."""
    return seconds_left is None or lost_share * seconds_left >= price


def loss_rate(group: Sequence[SlowWorker]) -> float:
    """Return the fraction of the job's time that these slow workers waste while they are slow, at most 1."""
    return min(1.0, sum(worker.lost_seconds / worker.seconds for worker in group if worker.seconds > 0))


def missed_saving(job: JobView, workers: Sequence[SlowWorker], price: float) -> float:
    """Return the seconds that the job would have saved by now, had it replaced these workers when due."""
    saving = 0.0
    for group in due_groups(job, workers, price):
        before_lasting = loss_rate(group) * LASTING_SECONDS
        while_starting = loss_rate(group) * job.overlap_seconds
        unavoidable = max(PRICE_MULTIPLE * price, before_lasting) + while_starting + price
        saving += max(0.0, sum(worker.lost_seconds for worker in group) - unavoidable)
    return saving


def replaced_together(job: JobView, workers: Sequence[SlowWorker]) -> list[Sequence[SlowWorker]]:
    """Group the slow workers that one price replaces: those of a node, or all if the whole job restarts."""
    if job.restarts_all or len(workers) < 2:
        return [workers] if workers else []
    domains = job.fault_domains()
    groups = defaultdict[str, list[SlowWorker]](list)
    for worker in workers:
        groups[domains[worker.rank]].append(worker)
    return list(groups.values())
