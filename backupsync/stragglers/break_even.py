"""The break-even rule: replace a slow worker once it has cost the job twice what a replacement costs.

Nobody knows how long a slowdown will last. Waiting until it has cost about as much as the cure bounds the
regret either way: a very slow worker goes soon, a slightly slow one later, and most slowdowns that end by
themselves never get there. `backupsync.waiting` says who is slow and what that has cost; this module only
compares the cost with the price.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from backupsync.spec.stragglers import StragglerSpec
from backupsync.stragglers.types import JobView, RankRecord
from backupsync.waiting.slow_workers import LASTING_SECONDS, SlowWorker

PRICE_MULTIPLE: Final = 2.0
"""A lastingly slow worker is due for replacement once the time that it has cost the job reaches this multiple
of the time that a replacement costs. A value of 1 would waste the least time in the worst case, but twice as
many slowdowns that end by themselves would cause a replacement."""
MIN_PRICE_SECONDS: Final = 30.0
"""The least time that replacing a slow pod is assumed to cost the job. A new pod that starts beside the old
one hardly stops training, so without this floor, every burst of a noisy neighbour would replace a pod."""
FAILURE_FACTOR: Final = 2.0
"""The factor by which the assumed cost of replacing a slow pod grows with each replacement that did not help.
The increase lasts until one helps, or the period of `stragglers.budget` has passed."""
RETRY_MULTIPLE: Final = 16.0
"""A worker that stayed slow after a replacement is replaced again only once it has cost the job this multiple
of a replacement's cost. Two slow nodes in a row may be bad luck, and a useless try then adds only a sixteenth
to the lost time."""
RETRY_GROWTH: Final = 4.0
"""A worker that stays slow must cost the job a certain time before it is replaced again. That time grows by
this factor with each useless replacement after the first, so a worker that is slow on every node is replaced
only a few times in a long job."""
_PROCESS_CAUSES: Final = frozenset({"throttling"})
"""The causes of slowness that lie in the process, and not in its node. All workers have the same CPU limit,
so one that alone reaches it runs something else in its container."""


def move_price(configured_seconds: float | None, start_seconds: float, useless_moves: int) -> float:
    """Return the seconds that replacing the pod of a worker or the aggregator is assumed to cost.

    This is `configured_seconds`, or else `start_seconds` but at least `MIN_PRICE_SECONDS`. It doubles with
    each of the `useless_moves`, the earlier replacements that did not help.
    """
    base = configured_seconds or max(MIN_PRICE_SECONDS, start_seconds)
    return base * FAILURE_FACTOR**useless_moves


def retry_threshold(spec: StragglerSpec, job: JobView, record: RankRecord) -> float:
    """Return the seconds that a worker must cost the job before it is replaced once more.

    This applies to a worker whose last replacement did not make it faster.
    """
    price = move_price(spec.replacement_seconds, job.pause_seconds, useless_moves=0)
    return RETRY_MULTIPLE * price * RETRY_GROWTH ** max(0, record.useless_moves - 1)


def is_lasting(worker: SlowWorker) -> bool:
    """Whether a worker's slowdown is confirmed, and has lasted long enough (4 min) to replace the worker."""
    return worker.is_confirmed and worker.seconds >= LASTING_SECONDS


def due_groups(job: JobView, workers: Sequence[SlowWorker], price: float) -> Iterator[Sequence[SlowWorker]]:
    """Yield the groups of slow workers that have cost the job enough time to be replaced now.

    A group is replaced together, such as the slow workers on one node. It is due once its lost time reaches
    `PRICE_MULTIPLE` times `price`, the seconds that a replacement costs. Workers that have been slow only
    briefly are left out.
    """
    for group in replaced_together(job, list(filter(is_lasting, workers))):
        if sum(worker.lost_seconds for worker in group) >= PRICE_MULTIPLE * price:
            yield group


def repays_at_rate(lost_share: float, price: float, seconds_left: float | None) -> bool:
    """Whether a replacement would save at least its cost, `price` seconds, before training ends.

    `lost_share` is the fraction of the job's time that the slowdown wastes. True if `seconds_left` is
    unknown.
    """
    return seconds_left is None or lost_share * seconds_left >= price


def loss_rate(group: Sequence[SlowWorker]) -> float:
    """Return the fraction of the job's time that these slow workers waste while they are slow, at most 1."""
    return min(1.0, sum(worker.lost_seconds / worker.seconds for worker in group if worker.seconds > 0))


def missed_saving(job: JobView, workers: Sequence[SlowWorker], price: float) -> float:
    """Return the seconds that the job would have saved by now, had it replaced these slow workers.

    This assumes that a replacement costs `price` seconds, and began as soon as the slowdown had lasted
    `LASTING_SECONDS` and had cost the job `PRICE_MULTIPLE` times that price.
    """
    saving = 0.0
    for group in due_groups(job, workers, price):
        before_lasting = loss_rate(group) * LASTING_SECONDS
        while_starting = loss_rate(group) * job.overlap_seconds
        unavoidable = max(PRICE_MULTIPLE * price, before_lasting) + while_starting + price
        saving += max(0.0, sum(worker.lost_seconds for worker in group) - unavoidable)
    return saving


def points_to_process(cause: str, record: RankRecord) -> bool:
    """Whether restarting a slow worker's process in its pod is likely to help.

    That is so if the `cause` of its slowness is throttling by its CPU limit, and `record`, its rank's
    history, shows that the same process was fast earlier.
    """
    return cause in _PROCESS_CAUSES and record.was_fast


def replaced_together(job: JobView, workers: Sequence[SlowWorker]) -> list[Sequence[SlowWorker]]:
    """Group the slow workers that would be replaced together, at the cost of a single replacement.

    A group is the slow workers of one node, or all of them if any replacement restarts the whole job.
    """
    if job.restarts_all or len(workers) < 2:
        return [workers] if workers else []
    domains = job.fault_domains()
    groups = defaultdict[str, list[SlowWorker]](list)
    for worker in workers:
        groups[domains[worker.rank]].append(worker)
    return list(groups.values())
