"""The stored sums from which a job's time is divided into training, waiting for slow workers, and restarts.

The planner keeps them, because it outlives every aggregator and is the only part that sees a restart.
"""

from typing import Literal, Self

from msgspec import Struct

from backupsync.control_api import AggregatorStatus
from backupsync.lifecycle import structs

Activity = Literal["Uncounted", "Training", "Restarting"]
"""Uncounted: the job is starting, queued, suspended or over."""


class TimeAccount(Struct, frozen=True, kw_only=True):
    """How a job has spent its time until `since`, and what it has been doing since then."""

    activity: Activity = "Uncounted"
    since: float = 0.0
    running_seconds: float = 0.0
    """The time in the activity Training, which includes the waiting for slow workers."""
    restart_seconds: float = 0.0
    slow_worker_seconds: float = 0.0
    hidden_seconds: float = 0.0
    epoch: int = 0
    """The aggregator whose totals the next two fields hold."""
    reported_slow_worker_seconds: float = 0.0
    reported_hidden_seconds: float = 0.0
    term: int = 0
    """The operator's term at `since`. Nobody has watched the job between two terms."""
    iteration: int = 0
    """The job's iteration at `since`."""
    rate: float = 0.0
    """Iterations per second when the job last trained."""
    trained_epoch: int = 0
    """The latest aggregator that has trained."""
    reached_iteration: int = 0
    """How far that one has got."""
    computed_offset: int = 0
    """Added to it, this gives the iterations of `running_seconds`, including those that were lost."""
    repeated_seconds: float = 0.0

    def advanced(self, now: float) -> Self:
        """Add the time until `now` to the current activity."""
        seconds = max(0.0, now - self.since)
        if self.activity == "Training":
            return structs.replace(self, since=now, running_seconds=self.running_seconds + seconds)
        if self.activity == "Restarting":
            return structs.replace(self, since=now, restart_seconds=self.restart_seconds + seconds)
        return structs.replace(self, since=now)

    def with_reported(self, progress: AggregatorStatus | None) -> Self:
        """Add what the aggregator has attributed to slow workers since its last status.

        A new aggregator begins at zero or at the totals of a checkpoint, so only its increases count.
        """
        if progress is None or progress.epoch < self.epoch:
            return self
        is_new = progress.epoch != self.epoch
        if is_new and progress.phase == "Joining":  # it may not have loaded its checkpoint yet
            return self
        breakdown = progress.time_breakdown
        waited_seconds = breakdown.slow_worker_seconds if breakdown else 0.0
        hidden_seconds = breakdown.hidden_seconds if breakdown else 0.0
        if is_new:
            return structs.replace(
                self,
                epoch=progress.epoch,
                reported_slow_worker_seconds=waited_seconds,
                reported_hidden_seconds=hidden_seconds,
            )
        more_waited = max(0.0, waited_seconds - self.reported_slow_worker_seconds)
        more_hidden = max(0.0, hidden_seconds - self.reported_hidden_seconds)
        return structs.replace(
            self,
            slow_worker_seconds=self.slow_worker_seconds + more_waited,
            hidden_seconds=self.hidden_seconds + more_hidden,
            reported_slow_worker_seconds=self.reported_slow_worker_seconds + more_waited,
            reported_hidden_seconds=self.reported_hidden_seconds + more_hidden,
        )

    def interrupted(self) -> Self:
        """Return the account of a job that has not run since `since`, because all its replicas were lost."""
        return structs.replace(self, activity="Uncounted")
