"""`checkpoint.from` in local jobs: warm start from another job or a directory."""

import pytest
from message_facts import mentions
from safetensors.torch import load_file

from backupsync_client.local.state_directory import JobDirectory

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")

SHORT = {"iterations": 3}
NO_TRAINING = {"iterations": 1, "optimizer": {"name": "SGD", "lr": 1e-30}}
"""Trains nothing, so its final model equals its initial one."""


def test_a_job_warm_starts_from_another_and_can_be_replayed(jobs):
    first = jobs("first")
    assert first.write(training=SHORT).run() == 0, first.explain()
    model = load_file(first.home.checkpoints / "model.safetensors")
    second = jobs("second")
    second.state, second.home = first.state, JobDirectory(first.state, second.name)
    for source in ({"job": "first"}, {"path": str(first.home.checkpoints)}):
        second.write(training=NO_TRAINING, checkpoint={"from": source})
        assert second.run("--replace") == 0, second.explain()
        warm = load_file(second.home.checkpoints / "model.safetensors")
        assert warm.keys() == model.keys()
        assert all(warm[name].equal(model[name]) for name in model)
    assert second.run("--replay", str(second.home.trace_file)) == 0, second.output


def test_an_unusable_source_is_rejected_and_leaves_no_state(job, tmp_path):
    for source, facts in (
        ({"job": "nobody"}, ["spec.checkpoint.from.job = nobody", "not found"]),
        ({"claim": "shared"}, ["spec.checkpoint.from.claim = shared", "local job"]),
        ({"path": "gone"}, ["spec.checkpoint.from.path = 'gone'"]),
        ({"path": "gone", "job": "x"}, ["spec.checkpoint.from", "either", "`job`", "`path`"]),
    ):
        job.write(training=SHORT, checkpoint={"from": source})
        assert job.run() == 2
        assert mentions(job.output, *facts)
        assert not job.home.exists
    job.write(training=SHORT, checkpoint={"from": {"path": str(tmp_path)}})
    assert job.run() == 1
    assert "holds no checkpoint" in job.explain()


def test_a_running_job_is_a_valid_source_only_by_path(jobs):
    first = jobs("first")
    first.write(training={"iterations": 100_000}, checkpoint={"everyIterations": 5}).start()
    first.wait_for_iteration(6)
    second = jobs("second")
    second.state, second.home = first.state, JobDirectory(first.state, second.name)
    second.write(training=SHORT, checkpoint={"from": {"job": "first"}})
    assert second.run() == 2
    assert mentions(second.output, "spec.checkpoint.from.job = first", "still running")
    second.write(training=SHORT, checkpoint={"from": {"path": str(first.home.checkpoints)}})
    assert second.run() == 0, second.explain()


def test_replace_is_rejected_if_it_would_delete_the_source(job):
    assert job.write(training=SHORT).run() == 0, job.explain()
    model = job.home.checkpoints / "model.safetensors"
    for setting in (f"training.initFrom={model}", "checkpoint.from.job=tiny"):
        assert job.run("--replace", "--set", setting, "--set", "checkpoint.path=elsewhere") == 2
        assert model.exists()
    assert job.output.count("--name") == 2
