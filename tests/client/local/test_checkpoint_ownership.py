"""Checkpoint directory ownership with real runs: no run destroys another's files."""

import os
import shutil

import pytest
from message_facts import mentions

from backupsync.checkpoints.safetensors_file import model_iteration, model_run
from backupsync_client.local import checkpoint_ownership

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")

ENDLESS = {"iterations": 100_000}
SHORT = {"iterations": 2}


def names(path):
    return {entry.name for entry in path.iterdir()}


def test_a_rejected_checkpoint_path_leaves_the_earlier_run_intact(job):
    assert job.write(training=SHORT).run() == 0, job.explain()
    facts, before = job.home.read_settings(), names(job.home.checkpoints)
    job.write(training=SHORT, checkpoint={"path": "/proc/nope"})
    assert job.run("--replace") == 2
    assert "spec.checkpoint.path = '/proc/nope': cannot be written" in job.output
    assert job.home.read_settings() == facts
    assert names(job.home.checkpoints) == before
    assert "model.safetensors" in before


def test_deleting_the_state_keeps_the_model_under_any_path_to_it(job):
    assert job.write(training=SHORT).run() == 0, job.explain()
    state, link, moved = job.state, job.directory / "link", job.directory / "moved"
    link.symlink_to(state)
    for job.state in (state, link, state / ".." / state.name):
        answer = job.call("delete", job.name, "--local")
        assert answer.returncode == 2
        assert "its checkpoints are inside its state" in answer.stderr
        assert (job.home.checkpoints / "model.safetensors").exists()
    job.state = state.rename(moved)
    assert job.call("delete", job.name, "--local").returncode == 2
    assert job.call("delete", job.name, "--local", "--checkpoints").returncode == 0
    assert names(moved / "jobs") == set()


def test_of_two_jobs_started_together_in_one_directory_one_is_refused(jobs, tmp_path):
    path = tmp_path / "out"
    pair = [jobs("one"), jobs("two")]
    for job in pair:
        job.write(training=ENDLESS, checkpoint={"path": str(path)}).start()
    pair[0].wait(lambda: any(job.engine.poll() is not None for job in pair), ended_is_failure=False)
    loser, winner = sorted(pair, key=lambda job: job.engine.poll() is None)
    winner.wait_for_iteration(1)
    assert loser.finish() == 2
    assert f"spec.checkpoint.path = '{path}': " in loser.output
    # The winner's name is known only once it has written the marker file.
    assert f"job {winner.name}" in loser.output or "another job is running" in loser.output
    assert loser.run("--replace") == 2
    assert f"job {winner.name}" in loser.output
    winner.interrupt()
    assert winner.finish() == 130, winner.explain()
    assert checkpoint_ownership.owner_of(path).job == winner.name
    assert any(path.glob("checkpoint-*"))


def test_the_checkpoints_of_a_running_job_are_not_replaced_from_another_state_directory(jobs, tmp_path):
    first, second = jobs(), jobs()
    path = str(tmp_path / "out")
    first.write(training=ENDLESS, checkpoint={"path": path}).start()
    first.wait_for_iteration(1)
    first.interrupt()
    assert first.finish() == 130, first.explain()
    first.start().wait_for_iteration(first.traced_iterations() + 1)  # a resumed job holds it too
    second.write(training=SHORT, checkpoint={"path": path})
    assert second.run("--replace") == 2
    assert mentions(second.output, f"'{path}'", "job tiny", "running", "stop")
    first.interrupt()
    assert first.finish() == 130, first.explain()
    assert second.run("--replace") == 0, second.explain()
    assert first.run() == 2
    assert mentions(first.output, "another run", "job tiny")


def test_only_what_the_job_wrote_is_deleted(jobs, tmp_path):
    parent, child = jobs("parent"), jobs("child")
    path = tmp_path / "out"
    parent.write(training={**SHORT, "emaDecay": 0.9}, checkpoint={"path": str(path)})
    assert parent.run() == 0, parent.explain()
    assert "model-ema.safetensors" in names(path)
    (path / "notes.txt").write_text("precious")
    (path / "checkpoint-500").mkdir()
    child.write(training=ENDLESS, checkpoint={"path": str(path / "child")}).start()
    child.wait_for_iteration(1)
    assert parent.run("--replace") == 0, parent.explain()
    assert parent.call("delete", "parent", "--local", "--checkpoints").returncode == 0
    assert names(path) == {"notes.txt", "checkpoint-500", "child"}
    child.interrupt()
    assert child.finish() == 130, child.explain()
    assert any((path / "child").glob("checkpoint-*"))


def test_a_mount_point_or_link_is_emptied_but_not_removed(job):
    disk, out = job.directory / "disk", job.directory / "out"
    disk.mkdir()
    out.symlink_to(disk)
    handle = os.open(disk, os.O_RDONLY)
    try:
        job.write(training=SHORT, checkpoint={"path": "out"})
        assert job.run() == 0, job.explain()
        assert job.run("--replace") == 0, job.explain()
        assert os.path.samestat(os.fstat(handle), out.stat())
        assert job.traced_iterations() == 2
    finally:
        os.close(handle)
    assert job.call("delete", job.name, "--local", "--checkpoints").returncode == 0
    assert names(disk) == set()


@pytest.mark.parametrize("shards", [1, 2])
def test_a_job_whose_folder_is_removed_saves_at_once_and_keeps_its_model(job, shards):
    out = job.directory / "out"
    sections = {"aggregation": {"workers": 1, "shards": shards}, "checkpoint": {"path": str(out)}}
    job.write(training={"iterations": 10**7}, **sections).start()
    job.wait(lambda: job.iteration > 0)
    shutil.rmtree(out.rename(job.directory / "removed"))
    job.wait(lambda: any(out.glob("checkpoint-*")))
    job.interrupt()
    assert job.finish() == 130, job.explain()
    last = job.report["iterations"] + 2
    assert job.write(training={"iterations": last}, **sections).run() == 0, job.explain()
    uid = job.home.read_settings().uid
    assert (model_iteration(out / "model.safetensors"), model_run(out / "model.safetensors")) == (last, uid)
    assert job.call("delete", job.name, "--local", "--checkpoints").returncode == 0
    assert not out.exists(), "the job has marked the folder as its own again"
