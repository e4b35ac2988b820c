"""Under bfloat16 autocast, a job sends fewer bytes, and trains the same bits as with float32 gradients."""

import pytest
from training_cases.autocast_programs import CASES, Case, Compiled, check_replay_in_full


@pytest.mark.parametrize("name", CASES)
def test_a_replay_that_narrows_nothing_has_the_same_bits(jobs, name):
    check_replay_in_full(jobs(name), CASES[name], "cpu")


def test_so_has_that_of_a_compiled_model(jobs):
    check_replay_in_full(jobs("compiled"), Case(Compiled, Compiled.EXACT, {"workers": 1}, {}), "cpu")
