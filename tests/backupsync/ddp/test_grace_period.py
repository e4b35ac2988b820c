"""How much of the grace period a stop waits for a step."""

import pytest
from message_facts import mentions

from backupsync.ddp.grace_period import GracePeriodCheck, step_wait_seconds


def test_a_script_that_saves_between_steps_gets_longer_for_its_step():
    assert step_wait_seconds(60, saves_on_sigterm=True) == 40
    assert step_wait_seconds(60, saves_on_sigterm=False) == 15


def warnings_by_iteration(seconds, grace_seconds=60):
    check = GracePeriodCheck()
    results = [check.take(iteration_seconds, grace_seconds) for iteration_seconds in seconds]
    return {iteration: warning for iteration, warning in enumerate(results, 1) if warning}


def test_long_iterations_get_one_early_warning_with_a_value_that_suffices():
    warnings = warnings_by_iteration([45] * 20)
    assert list(warnings) == [5]
    assert mentions(warnings[5].message, "45.0 s", "40.0 s", "suspendGraceSeconds to 90")
    assert warnings_by_iteration([45 * 1.3] * 20, grace_seconds=90) == {}


@pytest.mark.parametrize(
    "seconds",
    [[40] * 20, [300, 90, 1, 1, 1, 1], [1, 1, 1, 1, 600, 50] * 4],
    ids=["they just fit", "compilation", "an evaluation and its save"],
)
def test_a_few_long_iterations_get_no_warning(seconds):
    assert warnings_by_iteration(seconds) == {}
