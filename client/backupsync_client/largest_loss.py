"""Finds the part of a job's time that loses the most, and what would lower it."""

from typing import NamedTuple

from backupsync.analysis.waiting.common_delays import CAUSE_OF_PART, LARGE_SHARE
from backupsync.analysis.waiting.time_shares import PART_DESCRIPTIONS
from backupsync.analysis.waiting.totals import Finding
from backupsync.protocol.status_fields import JobTime
from backupsync_client.job_details import JobDetails
from backupsync_client.job_types import Job


class Loss(NamedTuple):
    """A large cause of lost time in a job, such as waiting, restarts or repeated iterations."""

    description: str
    remedy: str = ""
    """How to reduce this lost time; empty if no setting helps, or if particular workers cause it."""
    findings: tuple[Finding, ...] = ()
    """The finding that explains it, if any. That has no remedy if the problem ended with a resume."""


def largest_loss(details: JobDetails) -> Loss | None:
    """Return what a job has spent the most time on besides computing, if that is over `LARGE_SHARE`."""
    breakdown = details.breakdown
    shares = (details.job.job_time or JobTime()).shares(breakdown)
    del shares["computing"]
    part = max(shares, key=shares.__getitem__)
    if shares[part] <= LARGE_SHARE:
        return None
    description = f"it has spent {shares[part]:.0%} of its time {PART_DESCRIPTIONS[part]}"
    if part == "restarts":
        return Loss(
            description, "remove the causes of the interruptions, which `backupsync events NAME` lists"
        )
    if part == "repeated_work":
        return Loss(description, _repeat_remedy(details.job))
    for finding in breakdown.findings if breakdown else ():
        if finding.cause == CAUSE_OF_PART.get(part) and not finding.ranks:
            return Loss(description, finding.remedy, (finding,))
    return Loss(description)


def recovery_remedy(details: JobDetails) -> str:
    """Return the remedy if the `largest_loss` is restarts or repeated iterations, which have no finding."""
    loss = largest_loss(details)
    return "" if loss is None or loss.findings else loss.remedy.replace(" NAME`", "`")


def _repeat_remedy(job: Job) -> str:
    save = "let the script save more often"
    if not job.script_saves:
        save = "save more often: set or lower checkpoint.everySeconds or checkpoint.everyIterations"
    return f"{save}; `backupsync events NAME` says why the job had to go back"
