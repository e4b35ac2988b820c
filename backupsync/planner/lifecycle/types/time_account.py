"""The stored sums from which a job's time is divided into training, waiting for slow workers, and restarts.

The planner keeps them, because it outlives every aggregator and is the only part that sees a restart.
"""

from typing import Literal, Self

from msgspec import Struct

from backupsync.planner.lifecycle import structs
from backupsync.protocol.control_api import AggregatorStatus

Activity = Literal["Uncounted", "Training", "Restarting"]
"""What a job does with its time. Uncounted means that the job is starting, queued, suspended or over."""


class TimeAccount(Struct, frozen=True, kw_only=True):
    """Running totals of a job's time up to `since`. `activity` is what it has been doing since then."""

    activity: Activity = "Uncounted"
    since: float = 0.0
    running_seconds: float = 0.0
    """The time spent training, including the waiting for slow workers, but no restarts or suspensions."""
    restart_seconds: float = 0.0
    slow_worker_seconds: float = 0.0
    hidden_seconds: float = 0.0
    epoch: int = 0
    """The aggregator whose lost time was last added."""
    reported_slow_worker_seconds: float = 0.0
    reported_hidden_seconds: float = 0.0
    term: int = 0
    """The operator's leader election term. If it changes, there may have been an unwatched gap."""
    iteration: int = 0
    rate: float = 0.0
    trained_epoch: int = 0
    """The latest aggregator that has trained. A new one may have to repeat iterations."""
    reached_iteration: int = 0
    """The last iteration that it reported, which tells how many the next one has to repeat."""
    computed_offset: int = 0
    """How many more iterations than `reached_iteration` the counted time holds, such as repeated ones."""
    repeated_seconds: float = 0.0

    def advanced(self, now: float) -> Self:
        """Add the time since the last update to training or to restarts, whichever the job was doing."""
        seconds = max(0.0, now - self.since)
        if self.activity == "Training":
            return structs.replace(self, since=now, running_seconds=self.running_seconds + seconds)
        if self.activity == "Restarting":
            return structs.replace(self, since=now, restart_seconds=self.restart_seconds + seconds)
        return structs.replace(self, since=now)

    def with_reported(self, progress: AggregatorStatus | None) -> Self:
        """Add the newly reported lost time.

        A new aggregator begins at zero or at a checkpoint's totals, so only increases after its first report
        count.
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
        """Leave out the time since the last update, for a job none of whose replicas remain."""
        return structs.replace(self, activity="Uncounted")
