"""Each correction in the comparison of ranks, with given times on both sides of it."""

import pytest

from backupsync.analysis.waiting.slow_ranks import (
    UNEXPLAINED,
    Slowness,
    size_exponent,
    slow_ranks,
    stalling_ranks,
)
from backupsync.analysis.waiting.steps import Step

PEER = Step(1.0, data=0.0, size=100)


def slowness(times, exponent=1.0, peer=PEER, previously_slow=(), **fields):
    """Judge rank 1, which has computed for `times`, against rank 0."""
    iterations = [{0: peer, 1: peer._replace(compute=seconds, **fields)} for seconds in times]
    return slow_ranks(iterations, exponent, previously_slow).get(1, Slowness())


@pytest.mark.parametrize(
    ("times", "slowdown"),
    [
        pytest.param([2] * 4, 1, id="too few steps"),
        pytest.param([2] * 5, 2, id="five steady steps"),
        pytest.param([2, 2, 2, 2, 2.8], 2, id="nearly steady"),
        pytest.param([2, 2, 2, 2, 2.9], 1, id="too unsteady for five steps"),
        pytest.param([1.07] * 20, 1, id="under 8 percent"),
        pytest.param([1.09] * 20, 1.09, id="over 8 percent"),
        pytest.param([2] * 19 + [1], 2, id="19 of 20"),
        pytest.param([2] * 18 + [1] * 2, 1, id="18 of 20"),
        pytest.param([2] * 57 + [1] * 23, 2, id="57 of 80"),
        pytest.param([2] * 56 + [1] * 24, 1, id="56 of 80"),
        pytest.param([1.1] * 11 + [1.03] * 9, 1, id="a gap of 3 percent does not count in the sign test"),
        pytest.param([1.1] * 11 + [1.045] * 9, 1.1, id="one of 4.5 percent does"),
    ],
)
def test_the_evidence_that_a_slow_machine_needs(times, slowdown):
    assert slowness(times).slowdown == pytest.approx(slowdown)


def test_a_rank_that_was_slow_need_not_rule_out_chance_again():
    assert slowness([1, 2, 3], previously_slow=[1]).slowdown == pytest.approx(2)
    assert slowness([2], previously_slow=[1]).slowdown == pytest.approx(2)


@pytest.mark.parametrize(("seconds", "slowdown"), [(0.0025, 1), (0.0035, 3.5)])
def test_a_machine_must_be_slower_by_two_milliseconds(seconds, slowdown):
    assert slowness([seconds] * 20, peer=Step(0.001)).slowdown == pytest.approx(slowdown)


def test_the_size_of_an_input_is_allowed_for_in_the_ranks_favour():
    assert slowness([6] * 20, exponent=2, size=200).slowdown == pytest.approx(1.5)
    assert slowness([1.5] * 20, exponent=2, size=50).slowdown == pytest.approx(3)


@pytest.mark.parametrize(
    ("sizes", "power", "exponent"),
    [([100, 110], 1, 2), ([100, 140], 1, 1), ([100, 200], 3, 2), ([100, 200], -1, 0)],
)
def test_the_exponent_is_fitted_only_to_sizes_that_vary_and_lies_between_0_and_2(sizes, power, exponent):
    assert size_exponent([{0: Step(size**power, size=size)} for size in sizes * 2]) == pytest.approx(exponent)


@pytest.mark.parametrize("wait", ["contention", "throttling"])
def test_a_lack_of_cpu_time_is_named_if_it_explains_most_of_the_delay(wait):
    assert slowness([2] * 20, **{wait: 0.45}).cause == "compute"
    assert slowness([2] * 20, **{wait: 0.55}).cause == wait


def stalling(stalls, peer_stalls=()):
    """Judge rank 1 by its seconds of loading in each iteration. Rank 0 stalls for 1 s in `peer_stalls`."""
    iterations = [
        {0: PEER._replace(data=float(index in peer_stalls)), 1: PEER._replace(data=seconds)}
        for index, seconds in enumerate(stalls)
    ]
    return stalling_ranks(iterations).get(1, Slowness()).slowdown


@pytest.mark.parametrize(
    ("stalls", "slowdown"),
    [
        pytest.param([0] * 13 + [1] * 7, 1, id="seven stalls"),
        pytest.param([0] * 12 + [1] * 8, 1.4, id="eight stalls"),
        pytest.param([1] * 4, 1, id="four of four"),
        pytest.param([1] * 5, 2, id="five of five"),
        pytest.param([1] * 10 + [0] * 10, 1, id="none in the later half"),
        pytest.param([1] * 11 + [0] * 9, 1.55, id="one in the later half"),
        pytest.param([0, 0.15] * 10, 1, id="under 8 percent in all"),
        pytest.param([0, 0.17] * 10, 1.085, id="over 8 percent in all"),
        pytest.param([0.07] * 19 + [9], 1, id="short waits are no stalls"),
    ],
)
def test_the_evidence_that_a_stalling_loader_needs(stalls, slowdown):
    assert stalling(stalls) == pytest.approx(slowdown)


def test_a_loader_must_stall_four_times_as_often_and_as_long_as_a_typical_one():
    assert stalling([0] * 10 + [2] * 10, peer_stalls=range(2)) == pytest.approx(2)
    assert stalling([0] * 10 + [2] * 10, peer_stalls=range(3)) == 1
    assert stalling([0] * 10 + [0.7] * 10, peer_stalls=range(2)) == 1


@pytest.mark.parametrize("wait", ["contention", "throttling"])
def test_only_the_wait_for_a_cpu_that_exceeds_the_peers_explains_a_delay(wait):
    peer = PEER._replace(**{wait: 0.4})
    assert slowness([2] * 20, peer=peer, **{wait: 0.85}).cause == "compute"
    assert slowness([2] * 20, peer=peer, **{wait: 0.95}).cause == wait


@pytest.mark.parametrize(("compiling_steps", "cause"), [(10, "compute"), (11, UNEXPLAINED)])
def test_compiling_may_explain_a_slowdown_only_if_it_happens_in_most_steps(compiling_steps, cause):
    own_steps = [PEER._replace(compute=2, compilations=int(index < compiling_steps)) for index in range(20)]
    assert slow_ranks([{0: PEER, 1: own} for own in own_steps], 1.0)[1].cause == cause


def test_hooks_modules_and_compilations_that_the_peer_has_too_explain_nothing():
    assert slowness([2] * 20, peer=PEER._replace(hooks=2, modules=9, compilations=1)) == ("compute", 2)


@pytest.mark.parametrize(
    ("peer_forward", "own_forward", "cause"),
    [
        pytest.param(0.5, 0.59, UNEXPLAINED, id="forward is hardly slower"),
        pytest.param(0.5, 0.6, "compute", id="it is a fifth slower"),
        pytest.param(0.19, 0.19, "compute", id="it is too small a part to be compared"),
        pytest.param(0.21, 0.21, UNEXPLAINED, id="it is large enough"),
    ],
)
def test_a_machine_that_is_twice_as_slow_must_show_it_in_both_phases(peer_forward, own_forward, cause):
    peer = PEER._replace(forward_share=peer_forward)
    assert slowness([2] * 20, peer=peer, forward_share=own_forward / 2) == (cause, 2)


@pytest.mark.parametrize(("data", "push", "cause"), [(1, 0.5, "data"), (0.5, 1, "push")])
def test_a_rank_with_a_slow_loader_and_a_slow_link_is_named_for_the_longer_stalls(data, push, cause):
    assert stalling_ranks([{0: PEER, 1: PEER._replace(data=data, push=push)}] * 20) == {1: (cause, 2)}
