"""When `backupsync plan` recommends balanced batches."""

import re

import pytest

from backupsync.report import from_trace
from backupsync.trace import read_trace

from .plan_runs import advice_of, call, pasted, run_with_slowdowns


def reported_advice(run):
    remedies = " ".join(found.remedy for found in from_trace(read_trace(run)).time_breakdown.findings)
    return "".join(re.findall(r"Smaller batches.*?minBatchSize: \d+", remedies))


@pytest.mark.parametrize(("backups", "machines"), [(0, 4), (1, 4), (1, 8)])
def test_balanced_batches_are_preferred_to_idle_machines_as_in_the_report(tmp_path, backups, machines):
    run = run_with_slowdowns(tmp_path, [1, 2, 1, 2], backups, accumulate=2)
    arguments = ["--trace", run, "--noise-scale", 4, "--machines", machines]
    result = call(*arguments)
    assert "minBatchSize: 8" in reported_advice(run) and reported_advice(run) in result.stdout
    spec = pasted(result, tmp_path / "job.yaml").spec
    assert (spec.training.min_batch_size, spec.aggregation.total) == (8, machines)
    assert (spec.aggregation.backup_workers, bool(spec.aggregation.adaptive_wait)) == (backups, backups > 0)
    # An update has three quarters of the examples, and its steps take 0.1 s instead of 0.2 s.
    progress = 0.75 * (machines + 4) / (0.75 * machines + 4)
    exchange = 0.01 * machines / 4
    speed = progress * (0.2 + exchange) / (0.1 + exchange)
    assert advice_of(*arguments)["balancing"]["speed"] == pytest.approx(speed, rel=0.03)


def test_a_low_noise_scale_is_no_reason_to_leave_half_of_the_machines_idle(tmp_path):
    result = call("--trace", run_with_slowdowns(tmp_path, [1, 2, 1, 2], 1), "--noise-scale", 0)
    spec = pasted(result, tmp_path / "job.yaml").spec
    assert (spec.training.min_batch_size, spec.aggregation.workers) == (8, 3)


def test_a_backup_worker_is_preferred_if_the_smallest_batch_is_still_late(tmp_path):
    run = run_with_slowdowns(tmp_path, [1, 1, 1, 10])
    result = call("--trace", run)
    assert reported_advice(run) in result.stdout and "keep equal batches" in result.stdout
    spec = pasted(result, tmp_path / "job.yaml").spec
    assert (spec.training.min_batch_size, spec.aggregation.backup_workers) == (None, 1)


def test_balanced_batches_are_not_combined_with_local_steps(tmp_path):
    result = call("--trace", run_with_slowdowns(tmp_path, [1, 2, 1, 2]), "--exchange", 3)
    spec = pasted(result, tmp_path / "job.yaml").spec
    assert spec.aggregation.steps > 1 and "cannot be combined" in result.stdout


@pytest.mark.parametrize("job", [{"batches_per_epoch": None}, {"minBatchSize": 8}, {"backups": 2}])
def test_a_plan_does_not_recommend_balancing_if_the_report_does_not(tmp_path, job):
    run = run_with_slowdowns(tmp_path, [1, 2, 1, 2], **job)
    result = call("--trace", run)
    assert (result.exit_code, reported_advice(run)) == (0, "")
    assert "minBatchSize" not in result.stdout
