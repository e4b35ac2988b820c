"""Exported names that the project no longer uses. `_compat.txt` maps their old paths to this module."""

import math
import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from backupsync.control_api import MemberStatus
from backupsync.kube import template_validation
from backupsync.kube.template_validation import container_of, template_of
from backupsync.lifecycle.state.backoff import count_progress, with_rank
from backupsync.lifecycle.types import JobStatus, MemberIntent, RankHistory, ReplicaId
from backupsync.moves import RESTART_BACKOFF, cooldown_after
from backupsync.report.builder import WorkersByIteration
from backupsync.report.trace_history import History
from backupsync.spec import BackupSyncJob
from backupsync.spec.stragglers import SlowSpec, StragglerSpec
from backupsync.stragglers.remediation_history import (
    AVOIDED_ABOVE,
    HALF_LIFE_SECONDS,
    recent_remediations,
    weight_of,
)
from backupsync.stragglers.types import NodeSuspicion, StragglerHistory

__all__ = ["SLOW_RATIO", "Places", "container_of", "slowness", "template_of", "template_problems"]

SLOW_RATIO = SlowSpec().ratio
"""The default factor by which a worker's step time must exceed the median for `slowness` to report it."""


class Places(WorkersByIteration):
    """Tells which N + b workers a job had in any iteration of its trace.

    It gives each worker's rank, node and attempt number, which rises with each replacement.
    """

    def __init__(self, history: History) -> None:
        attempts: dict[int, list[tuple[int, int]]] = {}
        for gradient in history.gradients:
            starts = attempts.setdefault(gradient.rank, [])
            if not starts or starts[-1][1] < gradient.attempt:
                starts.append((gradient.iteration, gradient.attempt))
        sizes = [(line.iteration, line.required, line.backups) for line in history.resized]
        super().__init__(history.aggregation, sizes, attempts)


def slowness(members: Iterable[MemberStatus], ratio: float = SLOW_RATIO) -> dict[int, float]:
    """Return the live workers whose step time is above `ratio` times the median of all live workers.

    The result maps each one's rank to its step time divided by that median.
    """
    busy = {m.rank: m.busy_p50_seconds for m in members if m.busy_p50_seconds and m.state == "Live"}
    if len(busy) < 2:
        return {}
    middle = statistics.median(busy.values())
    return {rank: value / middle for rank, value in busy.items() if value > ratio * middle}


def template_problems(job: BackupSyncJob) -> Iterator[str]:
    """Yield a message for each malformed field that the operator uses in the job's pod or PVC templates."""
    return map(str, template_validation.template_problems(job))


def cooldown_end(spec: StragglerSpec, history: StragglerHistory, rank: int, now: float) -> float:
    """Return the Unix time until which worker `rank` is not restarted or replaced again for being slow.

    Return 0 if that has not been done to it recently.
    """
    times = [past.at for past in recent_remediations(spec, history, now) if rank in past.attempts]
    return max(times) + cooldown_after(spec.cooldown, len(times)) if times else 0.0


def id_of(intent: MemberIntent) -> ReplicaId:
    """Return the role, rank and attempt number of the worker that `intent` describes."""
    return intent.id


BACKOFF_SECONDS = RESTART_BACKOFF.first_seconds
BACKOFF_CAP_SECONDS = RESTART_BACKOFF.longest_seconds
VOLUME_SECONDS = 60.0
"""Unused. Older versions assumed that an aggregator's pod that had been Pending for this many seconds was
waiting for its volume."""


class CrashCount(NamedTuple):
    """How often a pod or process has crashed since it last trained long enough to reset the count."""

    crashes: int
    trained_since: float | None
    """The Unix time at which the replica was first seen training after its last crash; None if it has not
    been yet."""


def backoff(failures: int) -> float:
    """Return the delay in seconds after `failures` consecutive failures: 0, 0.5, 1, 2, ... 60."""
    return RESTART_BACKOFF.after_tries(failures)


def after_training(count: CrashCount, now: float, gradients: int) -> CrashCount:
    """Return the updated crash count of a pod or process that is seen training at Unix time `now`.

    `gradients` is the number of gradients since its last crash. The count is reset after 10 minutes of
    training with at least 10 gradients.
    """
    before = RankHistory(rank=0, crashes=count.crashes, trained_since=count.trained_since)
    after = count_progress(before, now, gradients)
    return CrashCount(after.crashes, after.trained_since)


def map_aggregator(status: JobStatus, change: Callable[[RankHistory], RankHistory]) -> JobStatus:
    """Return `status` with `change` applied to the record of the aggregator's crashes and restarts."""
    return with_rank(status, change(status.aggregator.history), "aggregator")


def decayed_at(suspicions: Sequence[NodeSuspicion]) -> float:
    """Return the Unix time at which new pods may use a node again.

    `suspicions` are the incidents that were blamed on the node. Their weight decays with time. Returns 0 if,
    at the latest one, it was already too low for the node to be avoided.
    """
    if not suspicions:
        return 0.0
    latest = max(suspicion.at for suspicion in suspicions)
    weight = sum(weight_of(suspicion, latest) for suspicion in suspicions)
    return latest + HALF_LIFE_SECONDS * math.log2(weight / AVOIDED_ABOVE) if weight > AVOIDED_ABOVE else 0.0
