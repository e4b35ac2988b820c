"""The thresholds of a worker's estimates and warnings, with given values."""

import pytest

from backupsync.errors import ProgramError
from backupsync_worker.data.streams.data_shard_stream import DataShardPosition
from backupsync_worker.training.forward_overlap import is_worth_overlapping
from backupsync_worker.training.loss_weights import WeightValidator
from backupsync_worker.training.overlap_check import next_check
from backupsync_worker.training.step_progress import FinishEstimate


@pytest.mark.parametrize(("micro_batches", "due_after"), [(1, 1), (3, 1), (4, 2), (12, 4)])
def test_the_finish_is_estimated_once_after_a_third_of_the_forward_passes(micro_batches, due_after):
    passes = range(1, micro_batches + 1)
    assert [count for count in passes if FinishEstimate().is_due(count, micro_batches)] == [due_after]


def test_the_first_estimate_assumes_that_backward_takes_two_forward_passes():
    assert FinishEstimate().remaining(1.0, forward_passes=1, micro_batches=1) == pytest.approx(2.0)
    assert FinishEstimate().remaining(4.0, forward_passes=2, micro_batches=6) == pytest.approx(14.0)


def estimate_after(backward_seconds):
    """Estimate a backward pass after tickets whose forward pass took a second."""
    estimate = FinishEstimate()
    for seconds in backward_seconds:
        estimate.remaining(1.0, 1, 1)
        estimate.finished(1.0 + seconds)
    return estimate.remaining(1.0, 1, 1)


def test_the_estimate_ignores_one_outlier_and_follows_two():
    assert estimate_after([3, 3, 3, 3, 9]) == pytest.approx(3)
    assert estimate_after([3, 3, 3, 9, 9]) == pytest.approx(9)


def test_an_overlap_needs_more_than_a_quarter_of_the_parameters():
    assert not is_worth_overlapping(250, 1000)
    assert is_worth_overlapping(251, 1000)


def test_a_weight_of_zero_is_refused_only_if_the_first_32_are_all_zero():
    never_positive = WeightValidator()
    assert [never_positive.take(0) for _ in range(31)] == [0] * 31
    with pytest.raises(ProgramError, match="nothing is trained"):
        never_positive.take(0)
    once_positive = WeightValidator()
    once_positive.take(5)
    assert [once_positive.take(0) for _ in range(40)] == [0] * 40


def test_a_replacement_begins_two_mini_batches_before_its_share_of_the_tickets():
    assert DataShardPosition(total=4).take(40) == (8, 9)
    assert DataShardPosition(total=4).take(5) == (0, 1)


def test_a_sharded_stream_repeats_all_mini_batches_of_a_gradient_that_was_not_applied():
    position = DataShardPosition(total=8, unread=True)
    numbers = [position.take(0, continues=bool(batch))[0] for batch in range(8)]
    position.lost([0])
    assert [position.take(ticket)[0] for ticket in range(9)] == [*numbers, 8]


def test_a_worker_can_repeat_the_mini_batches_of_its_four_newest_tickets():
    position = DataShardPosition(total=1, unread=True)
    for ticket in range(6):
        position.take(ticket)
    position.lost([1, 2])
    assert position.take(6) == (2, 6)


@pytest.mark.parametrize("check_iterations", [0.0, 0.01, 1 / 3, 5.0, 300.0])
def test_the_checks_of_the_overlap_cost_about_half_a_percent(check_iterations):
    checks = [2]
    while len(checks) < 10:
        checks.append(next_check(checks[-1], check_iterations, 1.0))
    lost_overlap = 1 / 3
    assert 0.002 < (check_iterations + lost_overlap) / (checks[-1] - checks[-2]) < 0.0052


def test_workers_check_the_overlap_in_the_same_iterations():
    assert {next_check(iteration, 0.1, 1.0) for iteration in (2, 3, 50)} == {128}
    assert next_check(1000, 0.1, 1.0) == 1152
    assert next_check(2, 1.0, 1.0) % 128 == 0
