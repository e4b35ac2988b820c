"""What whoever follows a job outlasts: an API server that is away, or that knows nobody while it starts."""

import time
from collections.abc import Callable
from typing import Final, TypeVar

from backupsync_client.cluster.errors import ClusterError, Forbidden, NotInstalled, Unreachable

AWAY_SECONDS: Final = 120.0
"""How long the API server, or what stands before it, may give no answer."""
REFUSED_SECONDS: Final = 20.0
"""How long it may refuse whom it has answered before, or know no jobs: as it does while it starts."""
INSIST_SECONDS: Final = 15.0
"""How long a step of several is tried, once the one before it was answered."""

T = TypeVar("T")


class Patience:
    """Of one follower: counts from the first failure since the last good answer."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._since: float | None = None
        self._known = False

    def answered(self) -> None:
        """There was a good answer."""
        self._since, self._known = None, True

    def bear(self, error: ClusterError) -> None:
        """Return where trying again may help. Raises `error` where it cannot, or has not for too long."""
        if self._since is None:
            self._since = self._clock()
        if self._clock() - self._since > self._longest(error):
            raise error

    def _longest(self, error: ClusterError) -> float:
        if isinstance(error, Unreachable):
            return AWAY_SECONDS
        passing = isinstance(error, Forbidden | NotInstalled) or type(error) is ClusterError
        return REFUSED_SECONDS if passing and self._known else -1.0


def insist(request: Callable[[], T]) -> T:
    """Return what `request` does, tried again for a while where there is no answer: it may be made twice."""
    until = time.monotonic() + INSIST_SECONDS
    while True:
        try:
            return request()
        except Unreachable:
            if time.monotonic() > until:
                raise
        time.sleep(0.5)
