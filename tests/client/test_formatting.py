"""How the lines of a job's status are wrapped."""

import pytest

from backupsync.runtime.formatting import format_short_duration
from backupsync_client.formatting import wrap_lines


def test_wrapping_keeps_commands_whole_and_indentation_as_it_is():
    text = "why:  worker 2 has crashed twice\nnext: fix it (see `backupsync logs a --local`) now\n\n  12% gc"
    assert list(wrap_lines(text, 26)) == [
        "why:  worker 2 has crashed",
        "      twice",
        "next: fix it (see",
        "      `backupsync logs a --local`)",
        "      now",
        "",
        "  12% gc",
    ]


@pytest.mark.parametrize(
    ("seconds", "text"), [(0.2, "0s"), (59.7, "1m0s"), (316, "5m16s"), (12_000, "3h20m"), (191_000, "2d5h")]
)
def test_a_short_duration_has_its_two_largest_units(seconds, text):
    assert format_short_duration(seconds) == text
