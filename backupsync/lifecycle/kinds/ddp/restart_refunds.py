"""Gives a DDP job back the restarts of old crashes, so that rare faults do not add up to a failure.

A script that does not really resume starts over, and may crash at the same step after hours of training.
It gets nothing back, or it would hold its GPUs forever.
"""

from typing import Final

from backupsync.lifecycle.roles.ddp.hangs import standstill_of
from backupsync.lifecycle.roles.ddp.workers import update_group
from backupsync.lifecycle.state.plan_builder import PlanBuilder
from backupsync.lifecycle.types.status import GroupCrash

REFUND_SECONDS: Final = 6 * 3600.0
"""The training time after which one of a DDP job's restarts no longer counts against backoffLimit. That
allows for four crashes a day, while a broken script still fails within hours."""
REPEATED_CRASHES: Final = 3
"""How many crashes of a DDP job, each the same number of iterations after a start, show that its script fails
at the same point every time. Training then no longer lowers the job's count of restarts."""
ITERATION_TOLERANCE: Final = 1
"""By how many iterations two crashes of a DDP job may differ, and still count as being at the same point. The
report of the last iteration may be lost with the rank that crashes."""


def refund_restarts(draft: PlanBuilder) -> None:
    """Lower a DDP job's count of restarts by one for every `REFUND_SECONDS` that it has trained.

    The count is in `draft.status`, the job's next status. It is not lowered while the script keeps crashing
    after the same number of iterations.
    """
    crashing_iteration = _crashing_iteration(draft)
    if crashing_iteration is not None and _iterations_of_attempt(draft) > crashing_iteration:
        update_group(draft, crashes=())
    group = draft.status.group
    if not group.restarts or (crashing_iteration is not None and group.crashes):
        update_group(draft, refund_from=None)
        return
    standstill = standstill_of(draft)
    trained_seconds = draft.status.time.advanced(draft.now).running_seconds
    trained_seconds -= 0.0 if standstill is None else standstill.seconds
    refund_from = trained_seconds if group.refund_from is None else group.refund_from
    refunds = min(group.restarts, int(max(0.0, trained_seconds - refund_from) // REFUND_SECONDS))
    restarts = group.restarts - refunds
    refund_from += refunds * REFUND_SECONDS
    update_group(draft, restarts=restarts, refund_from=refund_from if restarts else None)


def remember_crash(draft: PlanBuilder, rank: int | None) -> None:
    """Record a DDP job's crash in its next status, with the iterations since its workers last started.

    `rank` is the worker that has failed, or None if several have or it is unknown.
    """
    crash = GroupCrash(iterations=_iterations_of_attempt(draft), rank=rank)
    update_group(draft, crashes=(*draft.status.group.crashes, crash)[-REPEATED_CRASHES:])


def _iterations_of_attempt(draft: PlanBuilder) -> int:
    group = draft.status.group
    return 0 if group.awaits_start else max(0, draft.iteration - group.iteration)


def _crashing_iteration(draft: PlanBuilder) -> int | None:
    """Return the most iterations that a DDP script completes if it always crashes at the same point.

    This upper bound counts from a start of the ranks. It is None if the job's status in `draft` has too few
    crashes, or if the last ones came at different points. It is also None if each hit a different worker,
    because the script is then not the cause.
    """
    crashes = draft.status.group.crashes
    ranks = {crash.rank for crash in crashes} - {None}
    if len(crashes) < REPEATED_CRASHES or len(ranks) == REPEATED_CRASHES:
        return None
    latest = min(crash.iterations for crash in crashes) + ITERATION_TOLERANCE
    return latest if all(crash.iterations <= latest for crash in crashes) else None
