"""With parameters that are held back until forward asks for them, a job trains the same bits."""

from importlib.util import find_spec

import pytest
from parity_row import check_row
from parity_zoo import ARCHITECTURES, HIDDEN_READS, UNGUARDED
from training_cases.held_back import overlapped

from backupsync.trace import Gradient, Noticed

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.skipif(find_spec("timm") is None, reason="the extra `models` is not installed"),
]

QUICK = ("resnet", "vision_transformer", "gpt2", "mixtral", "restless", "penalty_first", "late_write")
PLAIN = {"device": "cpu", "optimizer": {"name": "SGD", "lr": 2**-6, "fused": True}, "overlaps": True}


def warnings(job):
    return [line.fact for line in job.lines(Noticed) if line.reason == "ForwardNotOverlapped"]


@pytest.mark.parametrize("shards", [1, pytest.param(3, marks=pytest.mark.parity)])
@pytest.mark.parametrize(
    "architecture",
    [
        pytest.param(name, marks=() if name in QUICK else pytest.mark.parity)
        for name in ARCHITECTURES
        if name not in (*HIDDEN_READS, *UNGUARDED)
    ],
)
def test_every_architecture_has_the_bits_of_a_plain_loop(job, architecture, shards):
    check_row(job, architecture, PLAIN | {"shards": shards})
    assert overlapped(job)
    assert not warnings(job)


@pytest.mark.parametrize("architecture", HIDDEN_READS)
def test_a_read_that_passes_the_guard_finds_the_current_values(job, architecture):
    check_row(job, architecture, PLAIN | {"shards": 2})
    assert [line.outcome for line in job.lines(Gradient)] == ["accepted"] * 10


@pytest.mark.parametrize(("architecture", "cause"), UNGUARDED.items())
def test_a_model_that_cannot_be_guarded_waits_for_everything_and_says_so_once(job, architecture, cause):
    check_row(job, architecture, PLAIN)
    (warning,) = warnings(job)
    assert cause in warning
    assert not overlapped(job)
