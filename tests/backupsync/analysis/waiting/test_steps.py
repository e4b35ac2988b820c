"""How the steps of one iteration are made comparable."""

import pytest

from backupsync.analysis.waiting.steps import Step, excess_of, lower_quartile, usual_step, with_equal_batches
from backupsync.trace import Excess


def test_undoing_balancing_scales_only_what_grows_with_the_examples():
    step = Step(3, data=3, gc=3, other=3, push=3, size=30, contention=6, throttling=9, system=12)
    equal = with_equal_batches({0: step._replace(batch_size=48), 1: step._replace(batch_size=16)})
    assert equal[0].compute == pytest.approx(2)
    assert equal[1] == step._replace(
        compute=6, size=60, contention=12, throttling=18, system=24, batch_size=16
    )


@pytest.mark.parametrize(("ranks", "position"), [(1, 0), (4, 0), (5, 1), (8, 1), (9, 2)])
def test_a_healthy_rank_is_the_last_of_the_fastest_quarter(ranks, position):
    assert lower_quartile(reversed(range(ranks))) == position
    assert usual_step({rank: Step(rank) for rank in reversed(range(ranks))}).compute == position


@pytest.mark.parametrize("part", ["data", "gc", "other", "push", "size", "loader_start", "worker_start"])
def test_the_usual_step_does_not_take_over_a_long_part_of_the_rank_that_computes_fastest(part):
    usual = usual_step({0: Step(1, **{part: 5}), 1: Step(2, **{part: 3})})
    assert (usual.compute, getattr(usual, part)) == (1, 3)


def test_the_usual_step_skips_nothing_and_has_the_input_of_a_whole_batch():
    usual = usual_step({0: Step(1, skipped=0.5, size=50, batch_size=0.5), 1: Step(2, size=100)})
    assert (usual.busy, usual.size, usual.batch_size) == (1, 100, 1)


def test_the_excess_leaves_out_what_the_usual_step_has_too_and_includes_what_was_skipped():
    usual = Step(4, data=3, other=1, contention=1, throttling=2, loader_start=2, worker_start=1)
    usual = usual._replace(forward_share=0.25, compilations=1, hooks=2, modules=3)
    own = Step(12, data=9, other=2, skipped=5, contention=2, throttling=5, loader_start=8, worker_start=3)
    own = own._replace(forward_share=0.5, compilations=2, hooks=4, modules=6)
    assert excess_of(own, usual) == Excess(
        iterations=1,
        compute_seconds=8,
        forward_seconds=5,
        backward_seconds=3,
        other_seconds=7,
        cpu_wait_seconds=4,
        loader_start_seconds=6,
        worker_start_seconds=2,
        compilations=1,
        hooks=2,
        modules=3,
    )
