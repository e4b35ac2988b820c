"""Gives a DDP job back the restarts of old crashes, so that rare faults do not add up to a failure.

A script that does not really resume starts over, and may crash at the same step after hours of training.
It gets nothing back, or it would hold its GPUs forever.
"""

from typing import Final

from backupsync.planner.lifecycle.roles.ddp.hangs import standstill_of
from backupsync.planner.lifecycle.roles.ddp.workers import update_group
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import GroupCrash

REFUND_SECONDS: Final = 6 * 3600.0
"""One refund in this much training allows four crashes a day, while a broken script fails within hours."""
REPEATED_CRASHES: Final = 3
"""How many crashes at the same point after a start show that the script always fails there."""
ITERATION_TOLERANCE: Final = 1
"""The report of the last iteration may be lost with the rank that crashes."""


def refund_restarts(draft: PlanBuilder) -> None:
    """Lower a DDP job's count of restarts by one for every `REFUND_SECONDS` that it has trained."""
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
    """Record a crash, with its attempt's iterations. `rank` is None if no single rank is to blame."""
    crash = GroupCrash(iterations=_iterations_of_attempt(draft), rank=rank)
    update_group(draft, crashes=(*draft.status.group.crashes, crash)[-REPEATED_CRASHES:])


def _iterations_of_attempt(draft: PlanBuilder) -> int:
    group = draft.status.group
    return 0 if group.awaits_start else max(0, draft.iteration - group.iteration)


def _crashing_iteration(draft: PlanBuilder) -> int | None:
    """Return the most iterations that the script completes after a start, if it always crashes there."""
    crashes = draft.status.group.crashes
    ranks = {crash.rank for crash in crashes} - {None}
    # If each crash hit a different worker, the script is not the cause.
    if len(crashes) < REPEATED_CRASHES or len(ranks) == REPEATED_CRASHES:
        return None
    latest = min(crash.iterations for crash in crashes) + ITERATION_TOLERANCE
    return latest if all(crash.iterations <= latest for crash in crashes) else None
