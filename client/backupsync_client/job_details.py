"""Everything that `status` and `explain` show of a job. Each backend collects it in this one form."""

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple

from msgspec import Struct

from backupsync.control_api import AggregatorStatus, Phase
from backupsync.status_fields import TrainingMetrics, values_of
from backupsync.waiting.totals import TimeBreakdown
from backupsync_client.job_types import Event, Job
from backupsync_client.relevance import current_breakdown


class Unattended(NamedTuple):
    """Why no backend keeps a job's status up to date."""

    cause: str
    remedy: str


class LocalRun(Struct, frozen=True, kw_only=True):
    """What is known only about a job on this machine."""

    phase: str
    """More precise than the job's state, such as Evaluating or Finishing."""
    aggregator: AggregatorStatus | None
    """Its whole status, which has each worker's activity and gradients."""
    waiting_for: str = ""
    """What the job waits for before its first iteration."""


class JobDetails(Struct, frozen=True, kw_only=True):
    """A job, with what its backend knows beyond its status."""

    job: Job
    now: datetime
    flags: str = ""
    """The options with which other commands find the job."""
    events: Sequence[Event] = ()
    unattended: Unattended | None = None
    age_warning: str = ""
    """Says how old the status is, if its operator may have stopped."""
    notes: Sequence[str] = ()
    """Lines about the job's pods or processes, which only its backend can see."""
    local: LocalRun | None = None

    @property
    def is_active(self) -> bool:
        """Whether the job should be training, and a backend looks after it."""
        is_killed = self.local is not None and self.unattended is not None
        return self.job.state in ("Pending", "Running") and not is_killed

    @property
    def breakdown(self) -> TimeBreakdown | None:
        """Where the time has gone, without the remedies that come too late or would gain too little."""
        measured = self.job.progress.time_breakdown if self.job.progress else None
        return current_breakdown(measured, self.job.ranks, self.job.job_time, has_ended=self.job.finished)

    @property
    def metrics(self) -> AggregatorStatus | None:
        """The job's progress. A job on a cluster has only the part of it that its status stores."""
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
