"""The benchmarks of DDP mode compute their results correctly, and their script trains in a real job."""

import pytest


def test_the_time_to_a_loss_ends_at_torchruns_lowest_loss(bench):
    loss = bench("figures.ddp_time_to_loss")
    curves = {"DDP": [(4, 10, 3.0), (8, 20, 2.0), (12, 30, 2.1)], "ours": [(8, 10, 2.2), (12, 14, 1.8)]}
    rows = loss.rows([{side: [loss.Evaluation(*each) for each in curve] for side, curve in curves.items()}])
    assert [row.median for row in rows] == pytest.approx([12 / 20, 10 / 8])


@pytest.mark.slow
def test_the_script_trains_in_a_ddp_job_whose_trace_has_every_rank(bench):
    sides = bench("harness.ddp_sides")
    with sides.training(sides.local_job, 2, sides.Workload()) as (side, directory):
        side.wait(3, side.timings)
        assert sides.skipped_passes(side, directory, 2) == [{0: 0, 1: 0}] * 2
