"""With `overlapForward`, data code that uses the model trains the same bits as without the field."""

import pytest
from training_cases.held_back import phases_of_arrival
from training_cases.overlapping_programs import (
    ITERATIONS,
    AttentionStream,
    Curriculum,
    FailsOnce,
    KeptView,
    Mining,
    Plain,
    Stream,
    own_loop,
    train,
    train_both_ways,
    warnings,
)
from typer.testing import CliRunner

from backupsync.trace import Gradient
from backupsync_client.cli.app import app


def test_a_collate_that_runs_the_model_trains_and_replays_the_same_bits(jobs):
    job = train_both_ways(jobs, Mining, accumulate=2, shards=2)
    assert not warnings(job)
    result = CliRunner().invoke(app, ["run", str(job.manifest), "--replay", str(job.home.trace_file)])
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize(
    ("program", "training"),
    [
        (Curriculum, {}),
        (Stream, {}),
        (own_loop, {}),
        (AttentionStream, {}),
        (Mining, {"loader": {"workers": 1}}),  # each epoch sends the loader a copy of the model
    ],
)
def test_other_data_code_that_uses_the_model_trains_the_same_bits(jobs, program, training):
    job = train_both_ways(jobs, program, **training)
    assert not warnings(job)
    assert [line.outcome for line in job.lines(Gradient)] == ["accepted"] * ITERATIONS


def test_data_code_that_does_not_use_the_model_waits_for_no_parameter(jobs):
    job = jobs("plain")
    train(job, Plain)
    assert phases_of_arrival(job) == {"compute"}


def test_a_parameter_that_a_dataset_reads_through_a_kept_view_is_loaded_first(jobs):
    assert not warnings(train_both_ways(jobs, KeptView))


def test_one_failed_read_is_not_blamed_on_the_overlap(jobs):
    job = jobs("fails-once")
    train(job, FailsOnce)
    assert [line.ticket for line in job.lines(Gradient) if line.outcome == "accepted"] == [*range(ITERATIONS)]
    assert not warnings(job)
