"""A worker checks `overlapForward` before it relies on it. Parameters arrive only when they are awaited."""

import pytest
from training_cases import checked_programs as programs
from training_cases.held_back import overlapped
from training_cases.overlapping_programs import ITERATIONS, own_loop, train, train_both_ways, warnings

from backupsync.trace import Gradient


def logs(job):
    return "".join(log.read_text() for log in job.directory.rglob("*.log"))


def test_a_search_through_a_kept_numpy_view_trains_the_nearest_codes(jobs):
    job = train_both_ways(jobs, programs.Codes, overlaps=None, is_safe=False)
    assert not warnings(job)
    assert "the forward pass waits for all parameters" in logs(job)


THREAD = "uses parameters in another thread"


@pytest.mark.parametrize(
    ("program", "cause"),
    [
        (programs.InThread, THREAD),
        (programs.ByAddress, "address in"),
        (programs.InExtension, "another result"),
        (programs.FailsInExtension, "another result"),
        (programs.SecondStream, "shifts"),
        (programs.script_with_an_extension_in_its_model, "another result"),
        (programs.script_with_nine_parts, "one by one"),
        (programs.script_with_a_thread, THREAD),
        (programs.script_with_an_address, "address in"),
    ],
    ids=lambda value: getattr(value, "__name__", "cause"),
)
def test_a_program_that_cannot_overlap_trains_without_and_is_told_why(jobs, program, cause):
    job = train_both_ways(jobs, program, is_safe=False)
    (warning,) = warnings(job)
    assert cause in warning
    assert [line.outcome for line in job.lines(Gradient)] == ["accepted"] * ITERATIONS


@pytest.mark.parametrize("program", [programs.DataAlias, programs.LaterView, programs.script_with_a_view])
def test_a_kept_view_never_has_old_values(jobs, program):
    assert not warnings(train_both_ways(jobs, program))


@pytest.mark.parametrize("settings", [{}, {"accumulate": 2, "shards": 2, "autocast": "bfloat16"}])
def test_the_extra_pass_leaves_no_trace(jobs, settings):
    job = train_both_ways(jobs, programs.Stateful, **settings)
    passes = settings.get("accumulate", 1)
    assert not warnings(job)
    assert logs(job).count("loss of call") == ITERATIONS * passes
    assert [update.logged["calls"] for update in job.updates()] == [
        passes * update + (passes + 1) / 2 for update in range(ITERATIONS)
    ]


def test_a_script_overlaps_by_default_and_runs_each_of_its_lines_once(jobs):
    job = train_both_ways(jobs, programs.plain_script, overlaps=None)
    assert logs(job).count("before forward") == logs(job).count("after push") == ITERATIONS


def test_a_script_may_call_several_parts_of_its_model(jobs):
    assert not warnings(train_both_ways(jobs, programs.script_with_eight_parts))


def test_a_script_with_its_own_loader_does_not_overlap_by_default(jobs):
    job = jobs("own-loader")
    train(job, own_loop, overlaps=None)
    assert not overlapped(job)
    assert not warnings(job)


def test_a_read_that_begins_later_finds_the_previous_value_until_the_next_check(jobs):
    job = jobs("later")
    train(job, programs.LaterInExtension)
    logged = [update.logged for update in job.updates()]
    assert [step["found"] for step in logged[6:8]] == [step["current"] for step in logged[5:7]]
    assert [step["found"] for step in logged[8:]] == [step["current"] for step in logged[8:]]
    assert logged[7]["current"] != logged[6]["current"]
    (warning,) = warnings(job)
    assert "another result" in warning


def test_under_autocast_an_unseen_read_of_a_used_parameter_finds_all_its_bits(jobs):
    assert not warnings(train_both_ways(jobs, programs.LaterPenaltyInThread, autocast="bfloat16"))


def test_a_torch_that_cannot_count_views_is_named_as_the_cause(jobs):
    job = jobs("uncounted")
    train(job, programs.WithoutCountOfViews)
    (warning,) = warnings(job)
    assert "this build of torch" in warning


def test_a_forward_pass_that_is_not_deterministic_only_turns_the_overlap_off(jobs):
    job = train_both_ways(jobs, programs.NotDeterministic, overlaps=None, is_safe=False)
    assert not warnings(job)
