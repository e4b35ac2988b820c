"""The quorum: how many gradients an iteration needs, and what happens with fewer than N live workers."""

from enum import Enum

from backupsync.spec import AggregationSpec, BelowQuorum, Mode


class QuorumChange(Enum):
    """Whether a job that lacks workers now begins to train with fewer, or must fail."""

    NONE = "none"
    SHRUNK = "shrunk"
    FAIL = "fail"


class Quorum:
    """Tracks the current and the desired N and b, and whether enough workers are live for them."""

    def __init__(self, spec: AggregationSpec, workers: int, backups: int, now: float) -> None:
        self._policy = spec.below_quorum
        self._async = spec.mode is Mode.ASYNC
        self.workers = workers
        self.backups = backups
        self._desired_workers = workers
        self._desired_backups = backups
        self.shrunk: int | None = None
        """The reduced number of gradients per update while the policy Shrink applies."""
        self.redistributes = False
        """Whether the policy Redistribute applies, so that `belowQuorum.minimum` workers are enough."""
        self.begun = False
        self.goal = 0
        """The gradients that the current iteration needs, which may be fewer, as at the end of the data."""
        self.note: str | None = None
        """Why `goal` is lower than usual: "Shrunk", "Resized" or "EndOfData"."""
        self.excused = False
        """Whether the missing workers cannot start yet. The backend's deadline then replaces this one."""
        self._below_since: float | None = now
        """Since when too few workers are live for the job to train; None while there are enough."""
        self._minimum_since: float | None = now
        """Since when fewer than `belowQuorum.minimum` workers are live; None while there are enough."""

    @property
    def nominal(self) -> int:
        """The number of gradients per update when no worker is missing."""
        return 1 if self._async else self.workers

    @property
    def required(self) -> int:
        """The number of gradients that an update needs at present."""
        return self.nominal if self.shrunk is None else min(self.nominal, self.shrunk)

    @property
    def needed(self) -> int:
        """The smallest number of live workers with which the job can train at present."""
        return self.fewest if self.redistributes else self.full

    @property
    def fewest(self) -> int:
        """The fewest live workers with which the policies Shrink and Redistribute train."""
        return min(self._policy.minimum, self.full)

    @property
    def full(self) -> int:
        """The number of live workers below which the job's `belowQuorum` policy applies."""
        if not self.begun:
            return self.workers if self.shrunk is None else self.shrunk
        return min(self.required, 1 if self._async else self._desired_workers)

    def set_target(self, workers: int, backups: int) -> None:
        """Set the desired N and b, which apply at once before training, and later between iterations."""
        self._desired_workers = workers
        self._desired_backups = backups
        if not self.begun:
            self.workers = workers
            self.backups = backups

    def set_excused(self, excused: bool, now: float) -> None:
        """Pause the deadline for missing workers while they cannot start yet, and restart it afterwards."""
        if self.excused and not excused:
            if self._minimum_since is not None:
                self._minimum_since = now
            if self._below_since is not None and self._policy.policy is not BelowQuorum.SHRINK:
                self._below_since = now
        self.excused = excused

    def settle(self, live: int) -> bool:
        """Adopt the desired N and b, but a higher N only with that many `live`; return if they changed."""
        if self.shrunk is not None and not self._async:
            # Grow back towards N as workers return.
            self.shrunk = max(self.shrunk, live)
            if self.shrunk >= self.workers:
                self.shrunk = None
        before = (self.workers, self.backups)
        if self._desired_workers <= max(self.workers, live):
            self.workers = self._desired_workers
            self.backups = self._desired_backups
        return before != (self.workers, self.backups)

    def open(self) -> None:
        """At the start of an iteration, set how many gradients it needs for its update."""
        self.goal = self.required
        self.note = "Shrunk" if self.goal < self.nominal else None

    def begin(self) -> None:
        """Note that training has started, and set how many gradients the first iteration needs."""
        self.begun = True
        self._below_since = None
        if self._async:
            self.shrunk = None
        self.open()

    def end_of_data(self, accepted: int) -> None:
        """Let the current iteration complete with its `accepted` gradients, as the data has run out."""
        self.goal = accepted
        self.note = "EndOfData"

    def relax(self, accepted: int, reachable: int) -> None:
        """Lower the current iteration's goal if the job is scaled down, and it is no longer `reachable`."""
        if reachable < self.goal and self._desired_workers < self.workers and not self._async:
            self._lower(max(self._desired_workers, accepted), "Resized")

    def watch(self, live: int, accepted: int, now: float) -> QuorumChange:
        """Apply the `belowQuorum` policy. Shrink lowers the goal, though not below the number `accepted`."""
        shrinks = self._policy.policy is BelowQuorum.SHRINK
        minimum = self.fewest
        self._minimum_since = _since(self._minimum_since, live < minimum, now)
        self._below_since = _since(self._below_since, live < self.needed, now)
        if self._below_since is None:
            return QuorumChange.NONE
        if self._policy.policy is BelowQuorum.FAIL and self.begun:
            return QuorumChange.FAIL
        can_shrink = shrinks and live >= minimum
        if self.excused and not can_shrink:
            return QuorumChange.NONE
        since = self._minimum_since if shrinks and live < minimum else self._below_since
        if since is None or now - since < self._policy.deadline_seconds:
            return QuorumChange.NONE
        if not can_shrink:
            return QuorumChange.FAIL
        self.shrunk = max(minimum, live)
        self._below_since = None
        self._lower(max(self.required, accepted), "Shrunk")
        return QuorumChange.SHRUNK

    def is_short(self, live: int) -> bool:
        """Whether so few workers are live that the job's `belowQuorum` policy must be checked."""
        return live < max(self.full, self.goal) or self._below_since is not None

    def time_left(self, now: float) -> float | None:
        """Return the seconds that the job still waits for missing workers; None while enough are live."""
        if self._below_since is None:
            return None
        return max(0.0, self._policy.deadline_seconds - (now - self._below_since))

    def _lower(self, goal: int, note: str) -> None:
        if goal < self.goal:
            self.goal = goal
            self.note = note


def _since(since: float | None, is_true: bool, now: float) -> float | None:
    if not is_true:
        return None
    return now if since is None else since
