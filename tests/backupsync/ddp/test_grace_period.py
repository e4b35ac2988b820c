"""How much of the grace period a stop waits for a step."""

from backupsync.ddp.grace_period import step_wait_seconds


def test_a_script_that_saves_between_steps_gets_longer_for_its_step():
    assert step_wait_seconds(60, saves_on_sigterm=True) == 40
    assert step_wait_seconds(60, saves_on_sigterm=False) == 15
