"""The script that lists and removes runs on a checkpoint volume."""

import json
import subprocess
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.planner.kube.checkpoint_storage import checkpoint_location
from backupsync.planner.kube.names import UID_LABEL
from backupsync_client.cli.app import app
from backupsync_client.cluster import Conflict, Invalid, NotFound, checkpoint_volume
from backupsync_client.cluster.checkpoint_volume import RUNS_SCRIPT, parse_job, read_runs, reader_pod

from .cluster_objects import JOB, job_object

CLAIM = "/api/v1/namespaces/team/persistentvolumeclaims/digits-checkpoint"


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


def test_a_checkpoints_loss_is_the_mean_of_the_gradients_of_its_last_ten_updates(claim):
    recent = {"389": [100.0, 1], "390": [1.0, 1], "399": [7.0, 3], "400": [100.0, 1]}
    document = json.dumps({"progress": {"account": {"recent": recent}}})
    (claim / "old" / "checkpoint-00000400-epoch-00000001" / "checkpoint.json").write_text(document)
    (old,) = (run for run in read_runs(kept(claim).stdout) if run.uid == "old")
    assert [checkpoint.loss for checkpoint in old.checkpoints] == [None, 2.0]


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


@pytest.fixture
def reused_claim(fake):
    """A job that has not started, on the claim of an earlier one."""
    job = job_object("Pending")
    fake.put(JOB, job | {"spec": job["spec"] | {"checkpoint": {"storage": "1Gi"}}})
    fake.put(CLAIM, {"metadata": {"labels": {UID_LABEL: "old"}}, "status": {"phase": "Bound"}})


@pytest.mark.usefixtures("reused_claim")
def test_a_claim_is_deleted_only_once_no_other_run_has_results_on_it(client, fake, claim, monkeypatch):
    def run_here(command):
        uid, *remove = command[4:]
        return kept(claim, *remove, current=uid).stdout

    container = SimpleNamespace(output_of=run_here)
    monkeypatch.setattr(checkpoint_volume, "pod_with_checkpoints", lambda *_, **__: nullcontext(container))
    (claim / "uid-digits" / "claims").mkdir(parents=True)
    (claim / "uid-digits" / "model.safetensors").touch()
    with pytest.raises(Conflict, match=r"other runs \(old\).*--all-runs"):
        client.delete("digits", checkpoints=True)
    assert fake.asked("DELETE") == []
    client.checkpoints("digits", remove=["old"])
    assert client.delete("digits", checkpoints=True) is None
    assert not {JOB, CLAIM} & set(fake.objects)


@pytest.mark.usefixtures("reused_claim", "kubeconfig")
def test_a_claim_that_cannot_be_read_needs_all_runs(fake):
    refused = CliRunner().invoke(app, ["delete", "digits", "--cluster", "--checkpoints"])
    assert mentions(refused.stderr, "nothing was deleted", "digits-checkpoint", "--all-runs")
    assert fake.asked("DELETE") == []
    assert (
        CliRunner().invoke(app, ["delete", "digits", "--cluster", "--checkpoints", "--all-runs"]).exit_code
        == 0
    )
    assert not {JOB, CLAIM} & set(fake.objects)


@pytest.mark.usefixtures("kubeconfig")
def test_the_claim_of_a_deleted_job_is_named_and_can_be_deleted(client, fake):
    fake.put(CLAIM, {})
    with pytest.raises(NotFound):  # the operator did not create this one
        client.delete("digits", checkpoints=True, all_runs=True)
    fake.put(CLAIM, {"metadata": {"labels": {UID_LABEL: "old"}}})
    with pytest.raises(NotFound, match=r"digits-checkpoint still holds.*--all-runs"):
        client.delete("digits", checkpoints=True)
    assert CLAIM in fake.objects
    assert (
        CliRunner().invoke(app, ["delete", "digits", "--cluster", "--checkpoints", "--all-runs"]).exit_code
        == 0
    )
    assert CLAIM not in fake.objects
