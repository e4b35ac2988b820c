"""The ranks and causes that given step times lead to."""

import random

import pytest

from backupsync.ddp.timeline import Pass, Work
from backupsync.waiting.attribution import Step, WaitAnalyzer
from backupsync.waiting.totals import WaitingTotals, name_ranks
from backupsync.wire.ddp_messages import Done


def analyze(changes, ranks=4, iterations=100, noise=0.03, seed=0):
    """`changes` returns the fields in which a rank's step differs from the usual one."""
    analyzer, totals, draw = WaitAnalyzer(), WaitingTotals(), random.Random(seed)
    for iteration in range(iterations):
        steps = {}
        for rank in range(ranks):
            step = Step(1.0, data=0.01, other=0.05, size=100)._replace(**(changes(rank, iteration) or {}))
            steps[rank] = step._replace(compute=step.compute * draw.lognormvariate(0, noise))
        if analyzer.add(steps, max(one.busy for one in steps.values()) + 0.44):
            totals.take(analyzer.flush(0, iteration))
    return totals.breakdown()


def named(breakdown):
    return {one.cause: one.ranks for one in breakdown.findings if one.ranks or one.cause != "unknown"}


@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize(
    ("fields", "every", "cause"),
    [
        ({"compute": 1.15}, 1, "compute"),
        ({"compute": 3, "other": 0.15}, 1, "compute"),
        ({"compute": 2, "throttling": 1}, 1, "throttling"),
        ({"compute": 2, "contention": 1}, 1, "contention"),
        ({"data": 2}, 4, "data"),
        ({"gc": 1}, 10, "gc"),
        ({"other": 20}, 50, "extra"),
        ({"other": 1, "data": None}, 1, "unknown"),
    ],
)
def test_the_rank_and_its_cause_are_named(ranks, fields, every, cause):
    assert named(analyze(lambda rank, at: rank == 1 and at % every == 0 and fields, ranks)) == {cause: (1,)}


def test_waiting_and_communication_are_shares_of_the_run():
    found = analyze(lambda rank, _: rank == 1 and {"compute": 2}, noise=0)
    assert (found.waiting_ratio, found.communication_ratio) == (1 / 2.5, 0.176)
    assert "2.00 times" in found.findings[0].message


def test_a_rank_with_a_smaller_batch_is_compared_by_its_time_per_example():
    def balanced(
        rank, iteration
    ):  # it is six times slower, and has a quarter of the examples from step 10 on
        return rank == 1 and (
            {"compute": 1.5, "size": 25, "share": 0.25} if iteration >= 10 else {"compute": 6}
        )

    (finding,) = analyze(balanced, noise=0).findings
    assert (finding.ranks, "6.00 times" in finding.message) == ((1,), True)


@pytest.mark.parametrize(("lasting", "found"), [(20, {}), (60, {"compute": (1,)})])
def test_a_machine_that_is_slow_for_a_moment_is_not_named(lasting, found):
    slow = range(40, 40 + lasting)
    assert named(analyze(lambda rank, at: rank == 1 and at in slow and {"compute": 1.3})) == found


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"compute": 1.25, "system": 0.35}, {}),
        ({"compute": 1.25, "system": 0.125}, {"compute": (1,)}),
        ({"compute": 2, "system": 1.1}, {"compute": (1,)}),
    ],
    ids=["more page faults", "slower in all parts", "too much for an allocator"],
)
def test_some_extra_time_in_the_kernel_is_not_blamed_on_the_machine(fields, found):
    assert named(analyze(lambda rank, _: fields if rank == 1 else {"system": 0.1})) == found


def test_most_machines_can_be_slow():
    assert named(analyze(lambda rank, _: rank > 0 and {"compute": 2})) == {"compute": (1, 2, 3)}


@pytest.mark.parametrize("noise", [0.02, 0.1, 0.4])
def test_noise_is_blamed_on_nobody(noise):
    assert [named(analyze(lambda *_: {}, 8, noise=noise, seed=seed)) for seed in range(5)] == [{}] * 5


@pytest.mark.parametrize(("slowdown", "machines"), [(1, {}), (1.3, {"compute": (2,)})])
def test_uneven_batches_are_told_from_a_slow_machine(slowdown, machines):
    def changes(rank, iteration):
        cost = random.Random(4 * iteration + rank).lognormvariate(0, 0.3)
        return {"size": 100 * cost, "compute": cost * (slowdown if rank == 2 else 1)}

    assert named(analyze(changes)) == {"batches": ()} | machines


def test_a_rank_that_always_has_longer_sequences_is_no_slow_machine():
    assert named(analyze(lambda rank, _: rank == 0 and {"size": 200, "compute": 3})) == {"batches": (0,)}


def test_a_machine_that_slows_down_late_in_a_run_is_named_within_100_iterations():
    found = analyze(lambda rank, at: rank == 1 and at > 1005 and {"compute": 1.15}, 2, iterations=1100)
    assert named(found) == {"compute": (1,)}


def test_a_hosts_delay_does_not_count_while_its_gpu_is_busy():
    step = Work([Pass(Done(iteration=0, forward=1, loading=0.8, gc_other=0.1), backward=2)]).step()
    assert (step.data, step.gc, step.busy) == (0, 0, 3)


def test_logging_between_the_model_and_backward_is_not_computing():
    step = Work([Pass(Done(iteration=0, forward=4, after_model=3), backward=2)]).step()
    assert (step.compute, step.other) == (3, 3)


def test_many_ranks_are_named_briefly():
    assert (
        name_ranks([*range(500), 502, 503], "abcde") == "ranks 0-499, 502, 503 on nodes a, b, c, d and others"
    )
