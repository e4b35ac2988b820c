"""`get-model` and `Client.get_model` warn about a model that is untrained or behind its job."""

import json

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.checkpoints.layout import BEST, BEST_KEY, ITERATION_KEY, MODEL
from backupsync.checkpoints.shard_files import safetensors_header
from backupsync_client.cli.app import app
from backupsync_client.cluster import download
from backupsync_client.cluster.download import outdated_model_warning

from .cluster_objects import JOB, job_object


def model_file(path, metadata):
    path.write_bytes(safetensors_header({}, metadata))
    return path


@pytest.fixture
def stored_job(fake, tmp_path, monkeypatch):
    """Creates a job whose object store has the model of a given iteration."""

    def create(state, job_iteration, model_iteration, **progress):
        job = job_object(state, progress={"iteration": job_iteration, **progress})
        fake.put(JOB, job | {"spec": job["spec"] | {"checkpoint": {"path": "s3://models/digits"}}})
        model = model_file(tmp_path / MODEL, {ITERATION_KEY: str(model_iteration)})
        monkeypatch.setattr(download, "fetch_stored", lambda *_: [model])

    return create


@pytest.mark.parametrize(
    ("state", "job_iteration", "model_iteration", "facts"),
    [
        ("Running", 1500, 0, ("untrained", "1,500 iterations behind", "checkpoint.everySeconds")),
        ("Running", 0, 0, ("untrained", "next checkpoint")),
        ("Running", 237, 200, ("iteration 200", "37 iterations behind", "checkpoint.everySeconds")),
        ("Failed", 237, 200, ("iteration 200", "37 iterations before the job stopped")),
        ("Failed", 0, 0, ("untrained",)),
    ],
)
def test_the_client_warns(client, stored_job, tmp_path, state, job_iteration, model_iteration, facts):
    stored_job(state, job_iteration, model_iteration)
    with pytest.warns(UserWarning, match="job digits") as caught:
        assert client.get_model("digits", tmp_path) == [tmp_path / MODEL]
    (warning,) = (str(record.message) for record in caught)
    assert mentions(warning, *facts)
    assert ("untrained" in warning) == (model_iteration == 0)
    assert ("next checkpoint" in warning) == (state == "Running")


@pytest.mark.parametrize(
    ("state", "job_iteration"), [("Succeeded", 200), ("Suspended", 200), ("Running", 190)]
)
def test_a_current_model_needs_no_warning(client, stored_job, tmp_path, state, job_iteration):
    stored_job(state, job_iteration, 200)
    warnings = []
    client.get_model("digits", tmp_path, warn=warnings.append)
    assert warnings == []


def test_the_command_warns_on_stderr_and_succeeds(kubeconfig, stored_job, tmp_path):
    stored_job("Running", 12, 0)
    result = CliRunner().invoke(app, ["get-model", "digits", "--out", str(tmp_path), "-o", "json"])
    assert (result.exit_code, json.loads(result.stdout)["iteration"]) == (0, 0)
    assert mentions(result.stderr, "warning", "untrained", "12 iterations behind")


@pytest.mark.parametrize(("best_iteration", "is_named"), [(50, True), (200, False)])
def test_the_command_names_a_better_model(kubeconfig, stored_job, tmp_path, best_iteration, is_named):
    best = {"metric": "test_loss", "direction": "Minimize", "value": 1.0, "iteration": best_iteration}
    stored_job("Succeeded", 200, 200, best=best)
    result = CliRunner().invoke(app, ["get-model", "digits", "--out", str(tmp_path)])
    assert result.exit_code == 0, result.output
    assert ("add --best for its best one (test_loss 1 at iteration" in result.stderr) == is_named


def test_the_best_model_is_not_called_outdated(tmp_path):
    best = model_file(tmp_path / BEST, {BEST_KEY: json.dumps({"iteration": 50})})
    assert outdated_model_warning(best, 900, is_running=True) == ""


def test_a_model_that_does_not_name_its_iteration_needs_no_warning(tmp_path):
    assert outdated_model_warning(model_file(tmp_path / MODEL, {}), 900, is_running=False) == ""
