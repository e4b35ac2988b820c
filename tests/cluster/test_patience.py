"""What a follower bears, from whom, and for how long."""

import pytest

from backupsync_client.cluster import ClusterError, Conflict, Forbidden, NotFound, NotInstalled, Unreachable
from backupsync_client.cluster.patience import AWAY_SECONDS, REFUSED_SECONDS, Patience


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.mark.parametrize(
    ("kind", "known", "borne"),
    [
        (Unreachable, False, AWAY_SECONDS),
        (Unreachable, True, AWAY_SECONDS),
        (Forbidden, True, REFUSED_SECONDS),
        (NotInstalled, True, REFUSED_SECONDS),
        (ClusterError, True, REFUSED_SECONDS),
        (Forbidden, False, None),
        (NotInstalled, False, None),
        (NotFound, True, None),
        (Conflict, True, None),
    ],
)
def test_what_is_borne_and_for_how_long(kind: type[ClusterError], known: bool, borne: float | None) -> None:
    clock = Clock()
    patience = Patience(clock)
    if known:
        patience.answered()
        clock.now += 3600.0  # a watch on which nothing happened
    if borne is not None:
        patience.bear(kind("once"))
        clock.now += borne
        patience.bear(kind("again"))
        clock.now += 1.0
    with pytest.raises(kind, match="at last"):
        patience.bear(kind("at last"))


def test_a_good_answer_renews_it() -> None:
    clock = Clock()
    patience = Patience(clock)
    for _ in range(10):
        patience.bear(Unreachable("away"))
        clock.now += AWAY_SECONDS
        patience.answered()
