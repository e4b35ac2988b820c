"""Lets a DDP rank on the CPU report work that it has not done, so that the host's speed does not matter."""

import time

from backupsync_worker.ddp.measurement import timing


class RankClock:
    """Stands in for the module `time` where a rank times its passes."""

    def __init__(self):
        self._pretended_seconds = 0.0

    def install(self):
        timing.time = self
        return self

    def monotonic(self):
        return time.monotonic() + self._pretended_seconds

    def work(self, seconds):
        """Add this time to the rank's current phase, and return at once."""
        self._pretended_seconds += seconds
