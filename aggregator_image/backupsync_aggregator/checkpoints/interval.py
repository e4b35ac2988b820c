"""Decides when a checkpoint is due: at the job's intervals, and after a preemption notice."""

import math
from typing import Final

PAUSE_SECONDS: Final = 10.0
"""The minimum time between two of the extra checkpoints that follow a node's preemption notice."""
PAUSE_FACTOR: Final = 4.0
"""The same, as a multiple of the time that the last one took."""
PREEMPTION_WINDOW_SECONDS: Final = 600.0


class CheckpointInterval:
    """Decides when regular checkpoints are due. Its seconds are real ones, even in virtual time."""

    def __init__(self, iterations: int | None, seconds: float | None) -> None:
        self._iterations = iterations
        self.seconds = seconds
        self._attempted_iteration = 0
        self._seen_iteration = 0
        self._since: float | None = None

    @property
    def fields(self) -> str:
        """The names of the manifest's checkpoint interval fields that are set, joined for a message."""
        values = {"checkpoint.everyIterations": self._iterations, "checkpoint.everySeconds": self.seconds}
        return " and ".join(name for name, value in values.items() if value is not None)

    def change(self, iterations: int | None, seconds: float | None) -> bool:
        """Set the intervals, which count from the previous checkpoint; return whether they changed."""
        differs = (iterations, seconds) != (self._iterations, self.seconds)
        self._iterations = iterations
        self.seconds = seconds
        return differs

    def restart(self, iteration: int) -> None:
        """Start counting after a checkpoint was attempted or loaded at `iteration`."""
        self._attempted_iteration = iteration
        self._seen_iteration = iteration
        # The clock starts at the next `poll`, so that the time to write or load does not count.
        self._since = None

    def poll(self, iteration: int, now: float) -> bool:
        """Return whether a checkpoint is due, which it is only if the iteration has changed."""
        if self._since is None:
            self._since = now
        if iteration == self._seen_iteration:
            return False
        self._seen_iteration = iteration
        if self.seconds is not None and now - self._since >= self.seconds:
            return True
        return self.has_passed_multiple(iteration)

    def has_passed_multiple(self, iteration: int) -> bool:
        """Whether a multiple of `everyIterations` was reached since a checkpoint was last attempted."""
        every = self._iterations
        return every is not None and iteration // every > self._attempted_iteration // every


class PreemptionSchedule:
    """Schedules a checkpoint at each new preemption notice, and more in the following minutes.

    A spot node may vanish without a SIGTERM within minutes. A cordoned node may stay for weeks, so the extra
    checkpoints stop after a while.
    """

    def __init__(self) -> None:
        self._notice = ""
        self._next = math.inf
        self._until = 0.0

    def observe(self, notice: str, now: float) -> bool:
        """Note the current preemption notice, or "", and return whether to write a checkpoint now."""
        if notice != self._notice:
            self._notice = notice
            self._until = now + PREEMPTION_WINDOW_SECONDS
            self._next = now if notice else math.inf
        return now >= self._next

    def record_attempt(self, begin: float, end: float) -> None:
        """Schedule the next extra checkpoint, given the last one's start and end."""
        following = end + max(PAUSE_SECONDS, PAUSE_FACTOR * (end - begin))
        self._next = following if following <= self._until else math.inf
