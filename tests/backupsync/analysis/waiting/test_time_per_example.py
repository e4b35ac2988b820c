"""When leaving out a late gradient pays."""

import pytest

from backupsync.analysis.waiting.time_per_example import pays


@pytest.mark.parametrize(("seconds", "too_little", "enough"), [(4, 1.04, 1.06), (0.004, 0.0045, 0.0055)])
def test_a_saving_must_clearly_exceed_both_the_worth_of_the_examples_and_the_noise(
    seconds, too_little, enough
):
    assert not pays(too_little, seconds, 0.25)
    assert pays(enough, seconds, 0.25)
