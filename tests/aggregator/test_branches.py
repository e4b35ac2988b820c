"""A real aggregator starts from the checkpoint that `checkpoint.from.iteration` and `continue` choose."""

import shutil

import pytest
from message_facts import mentions
from real_jobs.small_volume import SmallVolume
from safetensors.torch import load_file

from backupsync.checkpoints.layout import INITIAL, MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import VARIABLE
from backupsync_aggregator.checkpoints import directory

from .test_resume_iteration import JobWithHistory, distance, warnings
from .test_small_volume import MODEL as MODEL_BYTES


@pytest.fixture(params=["", "file://"], ids=["directory", "object store"])
def job_in(request, start, join, tmp_path, monkeypatch):
    log = tmp_path / "termination-log"
    log.touch()
    monkeypatch.setenv(VARIABLE, str(log))

    def create(name):
        job = JobWithHistory(start, join, SmallVolume(tmp_path / name, 100 * MODEL_BYTES, monkeypatch), log)
        job.launch["checkpoint_directory"] = f"{request.param}{job.out}"
        return job

    return create


@pytest.fixture
def main(job_in):
    """A job that has succeeded with the checkpoints 3 to 6."""
    job = job_in("main")
    job.start().join().finish()
    job.aggregator.stop()
    return job


def with_fewest(source, iteration=4, *, continues=True):
    return {"from": {"path": source.location, "iteration": iteration, "continue": continues}}


def test_a_branch_restarts_from_its_own_checkpoints_after_its_source_is_deleted(main, job_in):
    branch = job_in("branch").start(**with_fewest(main))
    assert branch.resumed_at() == 4
    assert branch.listed == ([4], [])
    branch.aggregator.stop()
    shutil.rmtree(main.out)

    assert branch.start(**with_fewest(main)).resumed_at() == 4
    branch.train(1)
    branch.aggregator.stop()
    assert branch.start(**with_fewest(main)).resumed_at() == 5
    assert not warnings(branch.finish(1))
    assert distance(load_file(branch.out / MODEL)) == 0.06


def test_an_iteration_alone_gives_the_weights_and_starts_at_zero(main, job_in):
    job = job_in("warm").start(**with_fewest(main, 3, continues=False))
    assert job.resumed_at() == 0
    assert distance(load_file(job.out / INITIAL)) == 0.03


def test_an_abandoned_checkpoint_can_be_branched(main, job_in):
    assert main.start(resumeIteration=3).resumed_at() == 3
    assert job_in("branch").start(**with_fewest(main, 5)).resumed_at() == 5
    assert main.listed == ([3], [4, 5, 6])


def test_a_branch_takes_over_the_starting_weights_or_warns_that_they_are_missing(main, job_in):
    tuned = job_in("tuned").start({"initFrom": str(main.out / MODEL)}).join()
    tuned.train(4)
    branch = job_in("branch").start(**with_fewest(tuned))
    assert branch.resumed_at() == 4
    assert (branch.out / INITIAL).read_bytes() == (tuned.out / INITIAL).read_bytes()

    (tuned.out / INITIAL).unlink()
    assert "StartingWeightsMissing" in warnings(job_in("other").start(**with_fewest(tuned)).join().train(1))


@pytest.mark.parametrize(
    ("training", "iteration", "facts"),
    [
        ({}, 2, ("spec.checkpoint.from", "no checkpoint of iteration 2", "3, 4, 5, 6")),
        ({"seed": 99}, 4, ("spec.training.seed = 99", "remove spec.checkpoint.from.continue")),
        ({"optimizer": {"name": "SGD", "lr": 0.1}}, 4, ("Adam", "remove spec.checkpoint.from.continue")),
        ({"iterations": 3}, 4, ("spec.training.iterations = 3", "set it to 7")),
    ],
    ids=["not kept", "seed", "optimizer", "length"],
)
def test_a_branch_that_cannot_continue_is_refused_and_writes_nothing(
    main, job_in, training, iteration, facts
):
    branch = job_in("branch").start(training, **with_fewest(main, iteration))
    assert branch.aggregator.exit_code() == Exit.BAD_INPUT
    assert mentions(branch.error, *facts)
    assert branch.files == {}


def test_a_checkpoint_that_is_deleted_during_the_read_is_read_whole_or_reported(main, job_in, monkeypatch):
    (checkpoint,) = main.out.glob("checkpoint-00000004-*")
    is_store = main.location.startswith("file://")
    reader, name = (ObjectStore, "download") if is_store else (directory, "file_digest")
    read = getattr(reader, name)

    def read_and_rotate(*arguments):
        result = read(*arguments)
        shutil.rmtree(checkpoint, ignore_errors=True)
        return result

    monkeypatch.setattr(reader, name, read_and_rotate)
    branch = job_in("branch").start(**with_fewest(main))
    if is_store:
        assert branch.aggregator.exit_code() == Exit.BAD_INPUT
        assert mentions(branch.error, "iteration 4 was deleted while it was read", "3, 5, 6", "suspend")
    else:
        assert branch.resumed_at() == 4
    assert not checkpoint.exists()


@pytest.mark.parametrize(
    ("pattern", "fact"), [(MODEL, "is a model file"), ("checkpoint-00000005-*", "iteration 5, not 4")]
)
def test_a_path_that_is_not_the_wanted_checkpoint_is_refused(main, job_in, pattern, fact):
    (path,) = main.out.glob(pattern)
    branch = job_in("branch").start(**{"from": {"path": f"{main.location}/{path.name}", "iteration": 4}})
    assert branch.aggregator.exit_code() == Exit.BAD_INPUT
    assert mentions(branch.error, "spec.checkpoint.from", fact)
