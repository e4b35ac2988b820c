"""Measures a peer's silence without blaming the peer for a pause of this process. Pure."""


class SilenceTimer:
    """Measures how long a peer has been silent, leaving out pauses of the measuring process itself.

    The owner calls `advance` regularly. A long gap between two calls means that the owner itself was busy,
    stopped or asleep, so only a limited part of each gap counts. An owner that watches several peers can use
    one timer as a clock, and never reset it.
    """

    def __init__(self, now: float = 0.0) -> None:
        self.seconds = 0.0
        self.checked_at = now

    def advance(self, now: float, longest_gap: float) -> float:
        """Add the time since the last call, but at most `longest_gap`, and return what was added."""
        gap = max(0.0, now - self.checked_at)
        counted_seconds = min(gap, longest_gap)
        self.seconds += counted_seconds
        self.checked_at = now
        return counted_seconds

    def skip_to(self, now: float) -> None:
        """Move the timer to `now` without counting the elapsed time, as this process was not listening."""
        self.checked_at = now

    def reset(self) -> None:
        """Count from zero again, because the peer has been heard."""
        self.seconds = 0.0
