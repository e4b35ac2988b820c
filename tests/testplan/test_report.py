"""The positions in the command that CI prints."""

from hypothesis import given
from hypothesis import strategies as st

from testplan.report import format_ranges, parse_ranges


def test_consecutive_positions_become_a_range():
    assert format_ranges([3, 7, 8, 9, 11]) == "3,7-9,11"


@given(st.sets(st.integers(1, 30), min_size=1))
def test_positions_are_read_as_they_were_written(positions):
    assert parse_ranges(format_ranges(sorted(positions))) == positions
