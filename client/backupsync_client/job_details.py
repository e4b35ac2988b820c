"""Everything that `status` and `explain` show of a job on either backend, and its largest loss."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from msgspec import Struct

from backupsync.analysis.waiting.common_delays import CAUSE_OF_PART, LARGE_SHARE
from backupsync.analysis.waiting.time_shares import PART_DESCRIPTIONS
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.protocol.control_api import AggregatorStatus, Phase
from backupsync.protocol.status_fields import JobTime, TrainingMetrics, values_of
from backupsync_client.job_types import Event, Job
from backupsync_client.relevance import current_breakdown


class Unattended(NamedTuple):
    """Why a job's status is no longer updated, such as a stopped operator or a killed `run`, and the fix."""

    cause: str
    remedy: str


class LocalRun(Struct, frozen=True, kw_only=True):
    """The extra status of a job that runs on this machine, which is not available for a job on a cluster."""

    phase: str
    """The local job's phase, such as Evaluating or Finishing, which is more precise than `Job.state`."""
    aggregator: AggregatorStatus | None
    """The aggregator's whole status, with each worker's activity; None until it has reported one."""
    waiting_for: str = ""
    """A text on what the job waits for before it can train, such as workers that are loading; else empty."""


class JobDetails(Struct, frozen=True, kw_only=True):
    """Everything that `status` and `explain` show: a job, its events, and notes on its pods or processes."""

    job: Job
    now: datetime
    flags: str = ""
    """The options, such as `--cluster`, that the commands suggested to the user need to find the job."""
    events: Sequence[Event] = ()
    unattended: Unattended | None = None
    age_warning: str = ""
    """A warning if the job's status is old, so that its operator may have stopped."""
    notes: Sequence[str] = ()
    """Extra lines for the status view about the job's pods or, in a local job, its processes."""
    local: LocalRun | None = None

    @property
    def is_active(self) -> bool:
        """Whether the job is Pending or Running, unless it is a local job whose `run` process was killed."""
        is_killed = self.local is not None and self.unattended is not None
        return self.job.state in ("Pending", "Running") and not is_killed

    @property
    def breakdown(self) -> TimeBreakdown | None:
        """Where the job's time has gone, without remedies that come too late or gain too little."""
        measured = self.job.progress.time_breakdown if self.job.progress else None
        return current_breakdown(measured, self.job.ranks, self.job.job_time, has_ended=self.job.finished)

    @property
    def metrics(self) -> AggregatorStatus | None:
        """The job's progress as an aggregator's status. On a cluster, only some fields are filled in."""
        if self.local is not None:
            return self.local.aggregator
        job = self.job
        if job.progress is None:
            return None
        phase: Phase = "Training"
        if job.state != "Pending" and job.state != "Running":
            phase = "Suspended" if job.state == "Queued" else job.state
        metrics = values_of(TrainingMetrics, job.progress)
        # The status keeps the last rate and ETA, which mean nothing once the job stops running.
        metrics["eta_seconds"] = job.progress.eta_seconds if job.state == "Running" else None
        return AggregatorStatus(
            **metrics,
            job=job.name,
            uid=job.uid,
            epoch=job.aggregator.epoch,
            phase=phase,
            backups=job.aggregation.backup_workers,
            iterations_total=job.progress.iterations,
            rate=job.progress.iterations_per_second if job.state == "Running" else 0.0,
        )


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
