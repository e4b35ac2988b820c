"""What the status, the metrics and the command line of both backends show of a job's stragglers."""

from backupsync.planner.lifecycle.types import JobStatus
from backupsync.protocol.status_fields import AppliedRule
from backupsync.spec.stragglers import StragglerMode, StragglerRule


def straggler_ranks(status: JobStatus) -> list[int]:
    """Return the ranks of the job's current workers that are persistently slow."""
    members = {member.rank for member in status.members}
    return [record.rank for record in status.stragglers.ranks if record.straggler and record.rank in members]


def applied_rule(status: JobStatus, mode: StragglerMode) -> AppliedRule | None:
    """Return the straggler rule for display; None until one has been chosen."""
    choice = status.straggler_rule
    if not choice.reason:
        return None
    if choice.rule is StragglerRule.THRESHOLD:
        return AppliedRule(name=choice.rule.value, reason=choice.reason)
    history = status.stragglers.break_even
    return AppliedRule(
        name=choice.rule.value,
        reason=choice.reason,
        price_seconds=round(history.price, 1) or None,
        missed_saving_seconds=None if mode is StragglerMode.ENFORCE else round(history.missed_saving, 1),
    )
