"""The thresholds within one window for being slow, late and recovered."""

import pytest
from pytest import approx

from backupsync.planner.stragglers.detection import late_limit_of, limits_of
from backupsync.spec.stragglers import LateSpec, StragglerSpec

EVEN = [0.2, 0.2, 0.2, 0.2, 0.2]
SCATTERED = [0.1, 0.15, 0.2, 0.25, 0.3]
TINY = [0.004, 0.004, 0.004, 0.004]

SLOW = {
    "twice the median of even peers": (EVEN, 0.4, True),
    "exactly 1.5 times the median: the limit itself is not above it": (EVEN, 0.3, False),
    "1.4 times the median": (EVEN, 0.28, False),
    "twice the median of peers that scatter: within three deviations (0.2 + 3 × 1.4826 × 0.05)": (
        SCATTERED, 0.4, False,
    ),
    "2.2 times the median of peers that scatter: beyond three deviations": (SCATTERED, 0.44, True),
    "three times 4 ms: less than 10 ms above the median": (TINY, 0.012, False),
    "4 ms become 15 ms: more than 10 ms above the median": (TINY, 0.015, True),
    "twice the median, and one of four peers is as slow": ([0.2, 0.2, 0.2, 0.4], 0.4, True),
    "half of the peers are as slow: nobody stands out": ([0.2, 0.2, 0.4, 0.4], 0.4, False),
    "faster than everybody": (EVEN, 0.1, False),
}  # fmt: skip

RECOVERED = {
    "1.2 times the median, where the ratio is the limit": (EVEN, 0.2 * 1.2),
    "the same 40 % of the way, where the deviations are": (SCATTERED, 0.2 + 0.4 * 3 * 1.4826 * 0.05),
    "the same 40 % of the way, where the floor is": (TINY, 0.004 + 0.4 * 0.01),
}

LATE = {
    "without backup workers, N = 4: 1/4 is ordinary, half is asked for": (4, 0, 0.5),
    "N = 4, b = 2: half of the workers are late, 0.75 is asked for": (4, 2, 0.75),
    "N = 2, b = 2: 0.75 is ordinary, and 0.9 the most that is asked for": (2, 2, 0.9),
    "N = 8, b = 1: 2/9 is ordinary, half is asked for": (8, 1, 0.5),
    "N = 16, b = 2": (16, 2, 0.5),
}


def limits_among(peers, busy=1.0):
    """Return the thresholds of a worker with this busy time among these peers."""
    return limits_of(StragglerSpec(), [*peers, busy])[busy]


@pytest.mark.parametrize(("peers", "busy", "slow"), SLOW.values(), ids=SLOW)
def test_slow_threshold(peers, busy, slow):
    assert (busy > limits_among(peers, busy).slow + 1e-12) is slow


@pytest.mark.parametrize(("peers", "limit"), RECOVERED.values(), ids=RECOVERED)
def test_recovery_threshold(peers, limit):
    assert limits_among(peers).recovered == approx(limit)


@pytest.mark.parametrize(("workers", "backups", "limit"), LATE.values(), ids=LATE)
def test_late_threshold(workers, backups, limit):
    assert late_limit_of(LateSpec(), workers, backups) == approx(limit)


def test_one_of_two_peers_decides_nothing_alone():
    limits = limits_among([0.2, 0.4])
    assert (limits.median, limits.slow) == (approx(0.3), approx(0.3 + 3 * 1.4826 * 0.1))
