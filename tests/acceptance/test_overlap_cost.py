"""`overlapForward` intercepts no more calls once all parameters have arrived."""

from training_cases.overlapping_programs import (
    Cell,
    LoadedInParts,
    has_loaded_early,
    intercepted_calls,
    train_both_ways,
)

from backupsync_worker.tensors.lazy_parameters import CALLS_PER_CHECK


def test_the_rest_of_a_forward_pass_runs_without_the_guard(jobs):
    job = train_both_ways(jobs, Cell)
    assert 0 < max(intercepted_calls(job)) < 2 * CALLS_PER_CHECK


def test_a_large_parameter_is_loaded_in_parts_while_it_arrives(jobs):
    assert has_loaded_early(train_both_ways(jobs, LoadedInParts, shards=2))
