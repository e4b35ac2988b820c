"""The trace follows the size in which gradients are sent."""

from backupsync.trace import Traffic
from backupsync_aggregator.telemetry.traffic import GradientSize


def lines(fractions) -> list[tuple[int, int]]:
    """Return the iteration and the size of each new line, for two workers."""
    size = GradientSize(Traffic(at=0.0, iteration=0, gradient_bytes=1000, parameter_bytes=1000))
    found = (
        size.take(fraction, iteration, 0.0) for iteration, fraction in enumerate(fractions) for _ in "ab"
    )
    return [(line.iteration, line.gradient_bytes) for line in found if line is not None]


def test_a_small_change_is_not_recorded():
    assert lines([0.0, 0.19, 0.19, 0.19]) == []


def test_the_first_gradient_sets_the_size_and_a_later_change_must_last():
    assert lines([0.8] * 10 + [0.0] + [0.8] * 9 + [0.4] * 10) == [(0, 600), (21, 800)]


def test_a_size_that_alternates_soon_causes_no_more_lines():
    assert [iteration for iteration, _ in lines(([1.0] * 5 + [0.0] * 5) * 100)] == [0, 6, 13]
