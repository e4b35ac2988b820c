"""Exported names that the project no longer uses. `_compat.txt` maps their old paths to this module."""

import statistics
from collections.abc import Iterable, Iterator

from backupsync.control_api import MemberStatus
from backupsync.kube import template_validation
from backupsync.kube.template_validation import container_of, template_of
from backupsync.lifecycle.types import MemberIntent, ReplicaId
from backupsync.moves import cooldown_after
from backupsync.report.builder import WorkersByIteration
from backupsync.report.trace_history import History
from backupsync.spec import BackupSyncJob
from backupsync.spec.stragglers import SlowSpec, StragglerSpec
from backupsync.stragglers.remediation_history import recent_remediations
from backupsync.stragglers.types import StragglerHistory

__all__ = ["SLOW_RATIO", "Places", "container_of", "slowness", "template_of", "template_problems"]

SLOW_RATIO = SlowSpec().ratio
"""The default of `slowness`."""


class Places(WorkersByIteration):
    """The N + b workers of every iteration of a trace."""

    def __init__(self, history: History) -> None:
        attempts: dict[int, list[tuple[int, int]]] = {}
        for gradient in history.gradients:
            starts = attempts.setdefault(gradient.rank, [])
            if not starts or starts[-1][1] < gradient.attempt:
                starts.append((gradient.iteration, gradient.attempt))
        sizes = [(line.iteration, line.required, line.backups) for line in history.resized]
        super().__init__(history.aggregation, sizes, attempts)


def slowness(members: Iterable[MemberStatus], ratio: float = SLOW_RATIO) -> dict[int, float]:
    """Map each rank whose busy time exceeds the median by `ratio` to that factor."""
    busy = {m.rank: m.busy_p50_seconds for m in members if m.busy_p50_seconds and m.state == "Live"}
    if len(busy) < 2:
        return {}
    middle = statistics.median(busy.values())
    return {rank: value / middle for rank, value in busy.items() if value > ratio * middle}


def template_problems(job: BackupSyncJob) -> Iterator[str]:
    """Yield a message for each malformed field in the job's templates."""
    return map(str, template_validation.template_problems(job))


def cooldown_end(spec: StragglerSpec, history: StragglerHistory, rank: int, now: float) -> float:
    """Return the Unix time at which the cooldown of `rank` ends; 0 if it has no recent remediation."""
    times = [past.at for past in recent_remediations(spec, history, now) if rank in past.attempts]
    return max(times) + cooldown_after(spec.cooldown, len(times)) if times else 0.0


def id_of(intent: MemberIntent) -> ReplicaId:
    """Return a worker's replica ID."""
    return intent.id
