"""The thresholds that decide what the status of a job mentions, and how its lines are wrapped."""

import pytest

from backupsync.control_api import ChiefStatus
from backupsync_client.formatting import chief_wait, wrap_lines


@pytest.mark.parametrize(
    ("step_seconds", "busy_seconds", "shown"),
    [(0.1, 1.9, False), (0.1, 2.1, True), (5.0, 9.9, False), (5.0, 10.1, True), (None, 2.1, True)],
)
def test_a_wait_for_the_chief_is_shown_after_two_seconds_and_two_steps(step_seconds, busy_seconds, shown):
    chief = ChiefStatus(attempt=1, state="Live", step_seconds=step_seconds, busy_seconds=busy_seconds)
    assert ("waited for the chief" in chief_wait(chief)) == shown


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
