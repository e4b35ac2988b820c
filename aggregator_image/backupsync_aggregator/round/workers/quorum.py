"""The quorum: how many gradients an iteration needs, and what happens with fewer than N live workers."""

from enum import Enum

from backupsync.spec import AggregationSpec, BelowQuorum, Mode


class QuorumChange(Enum):
    """The result of checking the number of live workers."""

    FINE = "fine"
    BELOW = "below"
    SHRUNK = "shrunk"
    FAIL = "fail"


class Quorum:
    """The current and the desired N and b, and the number of gradients that the current iteration needs."""

    def __init__(self, spec: AggregationSpec, workers: int, backups: int, now: float) -> None:
        self._policy = spec.below_quorum
        self._async = spec.mode is Mode.ASYNC
        self.workers = workers
        """The current N."""
        self.backups = backups
        """The current b."""
        self._desired_workers = workers
        self._desired_backups = backups
        self.shrunk: int | None = None
        """The reduced N under the Shrink policy."""
        self.redistributes = False
        """Whether the Redistribute policy applies, so that `belowQuorum.minimum` workers are enough."""
        self.begun = False
        self.goal = 0
        """Gradients that the current iteration needs."""
        self.note: str | None = None
        """Why the current iteration needs fewer than N."""
        self.left_in_pass: int | None = None
        """The mini-batches that remain if the iteration is the last of a chief's pass over its loader."""
        self.excused = False
        """Whether the missing workers cannot start yet, so that the backend's deadline applies instead."""
        self._below_since: float | None = now
        """Since when fewer workers than `needed` are live."""
        self._minimum_since: float | None = now
        """Since when fewer than `belowQuorum.minimum` are live."""

    @property
    def nominal(self) -> int:
        """Gradients per update with all workers live: N, or 1 in Async."""
        return 1 if self._async else self.workers

    @property
    def required(self) -> int:
        """Gradients per update, after shrinking."""
        return self.nominal if self.shrunk is None else min(self.nominal, self.shrunk)

    @property
    def needed(self) -> int:
        """Live workers below which the job cannot train."""
        return self.fewest if self.redistributes else self.full

    @property
    def fewest(self) -> int:
        """Live workers that are enough for the policies Shrink and Redistribute."""
        return min(self._policy.minimum, self.full)

    @property
    def full(self) -> int:
        """Live workers below which `belowQuorum` applies: N before training starts, then `required`."""
        if not self.begun:
            return self.workers if self.shrunk is None else self.shrunk
        return min(self.required, 1 if self._async else self._desired_workers)

    def set_target(self, workers: int, backups: int) -> None:
        """Set the desired N and b; before training starts they apply at once."""
        self._desired_workers = workers
        self._desired_backups = backups
        if not self.begun:
            self.workers = workers
            self.backups = backups

    def set_excused(self, excused: bool, now: float) -> None:
        """Pause the deadline while the missing workers cannot start yet, and restart it afterwards."""
        if self.excused and not excused:
            if self._minimum_since is not None:
                self._minimum_since = now
            if self._below_since is not None and self._policy.policy is not BelowQuorum.SHRINK:
                self._below_since = now
        self.excused = excused

    def settle(self, live: int) -> bool:
        """Between iterations, apply the desired N and b; return whether they changed.

        N falls at once, but rises only when enough workers are live; b changes with it.
        """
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
        """Start an iteration."""
        self.goal = self.required
        self.note = "Shrunk" if self.goal < self.nominal else None
        if self.left_in_pass is not None:
            self._lower(self.left_in_pass, "EndOfData")

    def begin(self) -> None:
        """Start training."""
        self.begun = True
        self._below_since = None
        if self._async:
            self.shrunk = None
        self.open()

    def end_of_data(self, accepted: int) -> None:
        """Let the current iteration complete with the gradients it has, at the end of the data."""
        self.goal = accepted
        self.note = "EndOfData"

    def relax(self, accepted: int, reachable: int) -> None:
        """Lower the current iteration's goal if it is unreachable and N is about to fall."""
        if reachable < self.goal and self._desired_workers < self.workers and not self._async:
            self._lower(max(self._desired_workers, accepted), "Resized")

    def watch(self, live: int, accepted: int, now: float) -> QuorumChange:
        """Check the number of live workers against the `belowQuorum` policy."""
        shrinks = self._policy.policy is BelowQuorum.SHRINK
        minimum = self.fewest
        self._minimum_since = _since(self._minimum_since, live < minimum, now)
        self._below_since = _since(self._below_since, live < self.needed, now)
        if self._below_since is None:
            return QuorumChange.FINE
        if self._policy.policy is BelowQuorum.FAIL and self.begun:
            return QuorumChange.FAIL
        can_shrink = shrinks and live >= minimum
        if self.excused and not can_shrink:
            return QuorumChange.BELOW
        since = self._minimum_since if shrinks and live < minimum else self._below_since
        if since is None or now - since < self._policy.deadline_seconds:
            return QuorumChange.BELOW
        if not can_shrink:
            return QuorumChange.FAIL
        self.shrunk = max(minimum, live)
        self._below_since = None
        self._lower(max(self.required, accepted), "Shrunk")
        return QuorumChange.SHRUNK

    def is_short(self, live: int) -> bool:
        """Whether the policy must be checked because too few workers are live."""
        return live < max(self.full, self.goal) or self._below_since is not None

    def time_left(self, now: float) -> float | None:
        """Return the seconds until the policy's deadline, or None while enough workers are live."""
        if self._below_since is None:
            return None
        return max(0.0, self._policy.deadline_seconds - (now - self._below_since))

    def _lower(self, goal: int, note: str) -> None:
        if goal < self.goal:
            self.goal = goal
            self.note = note


def _since(since: float | None, is_true: bool, now: float) -> float | None:
    """Return since when a condition has been true, or None if it is false now."""
    if not is_true:
        return None
    return now if since is None else since
