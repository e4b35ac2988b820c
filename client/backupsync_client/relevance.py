"""Decides which of a job's conditions and findings need the user's attention now."""

from collections.abc import Sequence
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.waiting.causes import CAUSES, CURABLE, SLOW_MACHINE
from backupsync.analysis.waiting.common_delays import CAUSE_OF_PART
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.planner.kube.job_status import STALLED
from backupsync.protocol.status_fields import JobTime, Member
from backupsync_client.job_types import Condition

SLOW_VERDICTS: Final = ("Slow", "Straggler", "Recovering")
"""The health states in which a worker counts as slow, so that `explain` reports it by default."""
_MIN_REMEDY_SHARE: Final = 0.05
"""A smaller slowdown gets no remedy. Healthy workers on a busy machine wait this much, and nothing helps."""
_NORMAL_STATUS: Final = {
    "Suspended": "False",
    "Succeeded": "False",
    "Failed": "False",
    "CrashLooping": "False",
    "SlowAggregator": "False",
    "SlowShards": "False",
    "StragglersPresent": "False",
    "MetricsAvailable": "True",
    "ShardsRedundant": "True",
    "WellSplit": "True",
}
_NORMAL_REASONS: Final = (
    reasons.ACCEPTED,
    reasons.TRAINING,
    reasons.FINISHED,
    reasons.NOT_JUDGED,
    reasons.NOT_ASKED_YET,
    reasons.AGGREGATOR_SILENT,  # Ready says so too
)


def is_normal(condition: Condition, *, is_local: bool = False) -> bool:
    """Whether a condition is as expected, and so hidden by default. An unknown one is not."""
    if condition.type == STALLED:  # it repeats Failed or Accepted, for tools such as Flux
        return True
    if condition.reason in (reasons.SUSPENDING, reasons.SUSPEND_REFUSED):
        return False
    if condition.reason == reasons.SUSPENDED:  # the other conditions only repeat it
        return condition.type != "Suspended"
    if condition.reason == reasons.COPIES_ON_ONE_NODE:
        return is_local
    return condition.reason in _NORMAL_REASONS or _NORMAL_STATUS.get(condition.type) == condition.status


def is_about_a_machine(finding: Finding) -> bool:
    """Whether a slowdown, which may be over by now, is blamed on a worker's machine or its link."""
    return finding.cause in SLOW_MACHINE or finding.cause == "push"


def without_minor_remedies(breakdown: TimeBreakdown) -> TimeBreakdown:
    """Remove the remedies that would gain too little, except those for a slow machine."""
    findings = (
        finding
        if is_about_a_machine(finding) or finding.ratio + finding.hidden_ratio >= _MIN_REMEDY_SHARE
        else structs.replace(finding, remedy="")
        for finding in breakdown.findings
    )
    return structs.replace(breakdown, findings=tuple(findings))


def _without_dwarfed_remedies(breakdown: TimeBreakdown, time: JobTime) -> TimeBreakdown:
    """Remove the remedies of common delays that are minor only if restarts and repeated work count."""
    findings = []
    shown_findings = breakdown.scaled_findings(time.restart_ratio, time.repeated_ratio)
    for finding, shown in zip(breakdown.findings, shown_findings, strict=True):
        is_common = not finding.ranks and finding.cause in CAUSE_OF_PART.values()
        is_dwarfed = shown.ratio < _MIN_REMEDY_SHARE <= finding.ratio
        findings.append(structs.replace(finding, remedy="") if is_common and is_dwarfed else finding)
    return structs.replace(breakdown, findings=tuple(findings))


def current_breakdown(
    breakdown: TimeBreakdown | None,
    workers: Sequence[Member],
    time: JobTime | None,
    *,
    has_ended: bool = False,
) -> TimeBreakdown | None:
    """Return `breakdown` as the user sees it, without remedies that gain too little or come too late."""
    if breakdown is None:
        return None
    if time is not None:
        breakdown = _without_dwarfed_remedies(breakdown, time)
    if has_ended:
        breakdown = without_minor_remedies(breakdown)
    renewed_ranks = {worker.rank for worker in workers if worker.attempt > 1 or worker.restarts}
    attempts = {worker.rank: worker.attempt for worker in workers}
    is_any_slow = any(
        attempts.get(slow.rank, slow.attempt) == slow.attempt for slow in breakdown.slow_workers
    )
    findings = []
    for finding in breakdown.findings:
        was_renewed = bool(finding.ranks) and renewed_ranks.issuperset(finding.ranks)
        if finding.cause in CURABLE and was_renewed and not is_any_slow:
            message = f"{finding.message} (since replaced or restarted)"
            findings.append(structs.replace(finding, message=message, remedy=""))
        elif has_ended and finding.remedy == CAUSES["compute"].remedy:
            findings.append(structs.replace(finding, remedy=""))
        # Waiting with neither a worker nor a cause is left out, because every job has some.
        elif finding.ranks or finding.remedy or finding.cause != "unknown":
            findings.append(finding)
    return structs.replace(breakdown, findings=tuple(findings))
