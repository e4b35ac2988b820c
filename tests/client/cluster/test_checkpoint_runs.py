"""The script that lists and removes runs on a checkpoint volume."""

import subprocess
import sys

import pytest

from backupsync.kube.checkpoint_storage import checkpoint_location
from backupsync_client.cluster import Invalid
from backupsync_client.cluster.checkpoint_volume import RUNS_SCRIPT, parse_job, read_runs, reader_pod

from .cluster_objects import JOB, job_object


@pytest.fixture
def claim(tmp_path):
    """A claim with a finished run, an interrupted run in a subfolder, and the current job's run."""
    for run, newest in (("old", "checkpoint-00000400-epoch-00000001"), ("sub/older", None), ("now", None)):
        folder = tmp_path / run
        (folder / "claims").mkdir(parents=True)
        if newest:
            (folder / newest).mkdir()
            (folder / "checkpoint-00000900-epoch-00000000").mkdir()
            (folder / newest / "state.safetensors").write_bytes(b"x" * 1000)
            (folder / "model.safetensors").write_bytes(b"x" * 500)
    (tmp_path / "lost+found").mkdir()
    return tmp_path


def kept(root, *remove, current="now"):
    """Run the script as the pod does."""
    command = [sys.executable, "-c", RUNS_SCRIPT, str(root), current, *remove]
    return subprocess.run(command, capture_output=True, check=False, timeout=60)


def test_every_run_is_listed_with_its_contents(claim):
    runs = {run.uid: run for run in read_runs(kept(claim).stdout)}
    assert runs.keys() == {"old", "older", "now"}
    old = runs["old"]
    assert (old.iteration, old.model, old.size, old.current) == (400, True, 1500, False)
    assert (runs["older"].iteration, runs["older"].model) == (None, False)
    assert runs["now"].current
    assert old.written.year >= 2024


def test_a_runs_checkpoints_are_listed_and_an_abandoned_one_is_not_the_latest(claim):
    (claim / "old" / "abandoned-checkpoint-00000500-epoch-00000001").mkdir()
    (old,) = (run for run in read_runs(kept(claim).stdout) if run.uid == "old")
    listed = [(checkpoint.iteration, checkpoint.abandoned) for checkpoint in old.checkpoints]
    assert (old.iteration, listed) == (400, [(900, False), (400, False), (500, True)])


@pytest.mark.parametrize(("remove", "left"), [(["older"], {"old", "now"}), (["all"], {"now"})])
def test_named_runs_are_removed_but_never_the_current_one(claim, remove, left):
    runs = read_runs(kept(claim, *remove).stdout)
    assert {run.uid for run in runs if not run.removed} == left
    assert {run.uid for run in read_runs(kept(claim).stdout)} == left


@pytest.mark.parametrize(
    ("run", "why"), [("now", "belongs to the current job"), ("../now", "no run with this UID")]
)
def test_nothing_is_removed_if_one_run_cannot_be(claim, run, why):
    refused = kept(claim, "old", run)
    assert refused.returncode == 1
    assert why in refused.stderr.decode()
    assert len(read_runs(kept(claim).stdout)) == 3


def test_a_job_without_a_claim_is_rejected(client, fake):
    fake.put(JOB, job_object("Running"))
    with pytest.raises(Invalid, match="job digits: has no checkpoint PersistentVolumeClaim"):
        client.checkpoints("digits")


def test_the_claim_is_writable_only_for_removal():
    job = job_object("Succeeded")
    job["spec"] |= {"checkpoint": {"volumeClaimTemplate": {"spec": {}}}}
    place = checkpoint_location(parse_job(job), "uid-digits")
    for writable in (False, True):
        spec = reader_pod(job, place, "x", "a:1", writable=writable)["spec"]
        assert spec["volumes"][0]["persistentVolumeClaim"]["readOnly"] is not writable
        assert spec["containers"][0]["volumeMounts"][0]["readOnly"] is not writable
