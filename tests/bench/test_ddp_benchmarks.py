"""The benchmarks of DDP mode compute their results correctly, and their script trains in a real job."""

import time

import pytest


def test_the_time_to_a_loss_ends_at_torchruns_lowest_loss(bench):
    loss = bench("figures.ddp_time_to_loss")
    curves = {"DDP": [(4, 10, 3.0), (8, 20, 2.0), (12, 30, 2.1)], "ours": [(8, 10, 2.2), (12, 14, 1.8)]}
    rows = loss.rows([{side: [loss.Evaluation(*each) for each in curve] for side, curve in curves.items()}])
    assert [row.median for row in rows] == pytest.approx([12 / 20, 10 / 8])


@pytest.mark.integration
def test_the_script_trains_in_a_ddp_job_whose_trace_has_every_rank(bench):
    sides = bench("harness.ddp_sides")
    with sides.training(sides.local_job, 2, sides.Workload()) as (side, directory):
        side.wait(3, side.timings)
        assert sides.skipped_passes(side, directory, 2) == [{0: 0, 1: 0}] * 2


def test_the_rows_of_the_scale_benchmark_show_growing_memory(bench):
    scale = bench("figures.ddp_scale")
    samples = [scale.Sample(at, at, at / 4, at) for at in range(1, 181)]
    assert [row.median for row in scale.rows(samples)] == [0.25, 1, 180, 1.5]


@pytest.mark.integration
def test_the_aggregator_lets_the_slow_simulated_rank_skip_and_names_it(bench, tmp_path):
    with bench("harness.simulated_ranks").simulated_job(8, tmp_path) as job:
        for step in range(3000):
            job.step(step, until=time.monotonic() + 0.02)
            if (status := job.status()).time_breakdown and status.skipped_ratio:
                break
    assert status.time_breakdown.findings[0].nodes == ("node-1",)
    assert [member.rank for member in status.members if member.skipped_ratio] == [1]
    assert not status.refusals
