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
"""So much training gives back one restart. That allows for four crashes a day, while a broken script still
fails within hours."""
REPEATED_CRASHES: Final = 3
"""So many crashes after the same number of iterations are no coincidence."""
ITERATION_TOLERANCE: Final = 1
"""The report of the last iteration may be lost with the rank that crashes."""


def refund_restarts(draft: PlanBuilder) -> None:
    """Lower the count of restarts by those that the job's training has earned."""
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
    """Record a crash of the current attempt. `rank` is the worker that has failed, if only one has."""
    crash = GroupCrash(iterations=_iterations_of_attempt(draft), rank=rank)
    update_group(draft, crashes=(*draft.status.group.crashes, crash)[-REPEATED_CRASHES:])


def _iterations_of_attempt(draft: PlanBuilder) -> int:
    group = draft.status.group
    return 0 if group.awaits_start else max(0, draft.iteration - group.iteration)


def _crashing_iteration(draft: PlanBuilder) -> int | None:
    """Return the iteration of an attempt by which it will crash, if the last crashes agree on one.

    If each hit only one worker, and another one each time, the cause is periodic but not in the script.
    """
    crashes = draft.status.group.crashes
    ranks = {crash.rank for crash in crashes} - {None}
    if len(crashes) < REPEATED_CRASHES or len(ranks) == REPEATED_CRASHES:
        return None
    latest = min(crash.iterations for crash in crashes) + ITERATION_TOLERANCE
    return latest if all(crash.iterations <= latest for crash in crashes) else None
