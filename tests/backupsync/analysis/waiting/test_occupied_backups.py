"""Which waits count against a slow worker that occupies the backup."""

import pytest

from backupsync.analysis.waiting.occupied_backups import Arrivals, avoidable_waits


@pytest.mark.parametrize(
    ("seconds", "counted", "expected"),
    [
        pytest.param({0: 1, 1: 5}, 0, {2: 4}, id="a healthy worker paused"),
        pytest.param({0: 1, 1: 1.6}, 0, {2: 0.6}, id="a short pause"),
        pytest.param({0: 1, 1: 1.4}, 0, {}, id="the usual spread"),
        pytest.param({0: 5, 1: 5}, 0, {}, id="all were delayed"),
        pytest.param({0: 1, 2: 4}, 3, {}, id="its own step is counted already"),
        pytest.param({0: 1, 2: 6}, 3, {2: 2}, id="it also started late"),
        pytest.param({0: 1, 2: 4, 1: 5}, 0, {2: 3.5}, id="adaptiveWait took all three"),
        pytest.param({0: 1, 2: 1.2, 1: 5}, 0, {}, id="the job chose to wait for a costly mini-batch"),
    ],
)
def test_only_a_wait_that_a_healthy_worker_would_have_ended_counts(seconds, counted, expected):
    assert avoidable_waits(Arrivals(2, seconds), {2: 1.0}, counted) == pytest.approx(expected)


def test_one_free_backup_hides_only_the_longest_pause_and_two_share_both():
    arrivals = Arrivals(3, {0: 1, 1: 3, 2: 9})
    assert avoidable_waits(arrivals, {3: 1.0}, 0) == pytest.approx({3: 6})
    assert avoidable_waits(arrivals, {3: 1.0, 4: 1.0}, 0) == pytest.approx({3: 4, 4: 4})
