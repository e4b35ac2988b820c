"""Gradients that a GPU narrows under bfloat16 autocast train the same bits as float32 ones."""

import pytest
from training_cases.autocast_programs import CASES, check_replay_in_full


@pytest.mark.parametrize("name", CASES)
def test_a_replay_that_narrows_nothing_has_the_same_bits(jobs, name):
    check_replay_in_full(jobs(name), CASES[name], "cuda")
