"""`overlapForward` on a GPU, where the copies to the device overlap too."""

from training_cases.checked_programs import InThread, Stateful
from training_cases.overlapping_programs import (
    Cell,
    LoadedInParts,
    Mining,
    WideCell,
    has_loaded_early,
    intercepted_calls,
    train,
    train_both_ways,
    warnings,
)

from backupsync_worker.tensors.lazy_parameters import CALLS_PER_CHECK


def test_a_collate_that_runs_the_model_trains_the_same_bits(jobs):
    assert not warnings(train_both_ways(jobs, Mining, device="cuda"))


def test_the_guard_leaves_when_little_is_left_to_copy(jobs):
    job = train_both_ways(jobs, Cell, device="cuda")
    assert 0 < max(intercepted_calls(job)) < 2 * CALLS_PER_CHECK


def test_a_large_copy_overlaps_until_the_guard_has_cost_as_much(jobs):
    job = jobs("wide")
    train(job, WideCell, device="cuda")
    assert all(2 * CALLS_PER_CHECK < calls < 6 * CALLS_PER_CHECK for calls in intercepted_calls(job))


def test_the_extra_pass_of_a_check_leaves_no_trace(jobs):
    assert not warnings(train_both_ways(jobs, Stateful, device="cuda"))


def test_a_read_in_another_thread_turns_the_overlap_off(jobs):
    (warning,) = warnings(train_both_ways(jobs, InThread, is_safe=False, device="cuda"))
    assert "another thread" in warning


def test_a_large_parameter_is_copied_in_parts_while_it_arrives(jobs):
    assert has_loaded_early(train_both_ways(jobs, LoadedInParts, device="cuda", shards=2))
