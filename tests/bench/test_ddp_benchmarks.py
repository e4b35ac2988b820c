"""The benchmarks of DDP mode compute their results correctly, and their script trains in a real job."""

import pytest


def test_another_rank_is_slow_every_ten_steps(bench):
    scenarios = bench("ddp_machines").SCENARIOS
    steps = (0, 9, 10, 79, 80)
    assert [scenarios["ddp-changing"].work.slow_rank(step, 8) for step in steps] == [7, 7, 6, 0, 7]
    assert {scenarios["ddp-straggler"].work.slow_rank(step, 8) for step in steps} == {7}


def test_every_iteration_and_micro_batch_after_the_warm_up_counts(bench):
    machines = bench("ddp_machines")
    scenario = machines.SCENARIOS["ddp-accumulate"]._replace(iterations=3)
    skips = [{7: 0}] * 2 + [{6: 1, 7: 3}] * 3 + [{7: 0}] * 3
    time, skipped = machines.rows(scenario, [50, 50, 9, 11], [50, 50, 4, 4, 10, 4, 4, 4], skips)
    assert (time.low, time.high, skipped.median) == pytest.approx((0.4, 0.6, 6.25))


def test_the_time_to_a_loss_ends_at_torchruns_lowest_loss(bench):
    loss = bench("ddp_time_to_loss")
    curves = {"DDP": [(4, 10, 3.0), (8, 20, 2.0), (12, 30, 2.1)], "ours": [(8, 10, 2.2), (12, 14, 1.8)]}
    rows = loss.rows([{side: [loss.Evaluation(*each) for each in curve] for side, curve in curves.items()}])
    assert [row.median for row in rows] == pytest.approx([12 / 20, 10 / 8])


@pytest.mark.slow
def test_the_script_trains_in_a_ddp_job_whose_trace_has_every_rank(bench):
    sides = bench("ddp_sides")
    with sides.training(sides.local_job, 2, sides.Workload()) as (side, directory):
        side.wait(3, side.timings)
        assert sides.skipped_passes(side, directory, 2) == [{0: 0, 1: 0}] * 2
