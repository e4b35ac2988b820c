"""A cluster that does not accept a large project still runs the script, unless the project was asked for."""

import random
from pathlib import Path

import pytest
from kubernetes_fakes.api_errors import status
from message_facts import mentions
from typer.testing import CliRunner

from backupsync_client.cli.app import app
from backupsync_client.cluster import submission
from backupsync_client.cluster.project_upload import upload

from .cluster_objects import JOBS

CORE, JOB = "/api/v1/namespaces/team", f"{JOBS}/train"
PROGRAM = f"{CORE}/configmaps/train-program"


@pytest.fixture(autouse=True)
def work_tree(kubeconfig, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(upload, "BINDING_SECONDS", 0)
    Path(".git").mkdir()
    Path("train.py").write_text("pass")
    Path("rows.bin").write_bytes(random.randbytes(1_200_000))


def submit(*options):
    return CliRunner().invoke(app, ["submit", *options, "train.py"])


def no_exec(fake):
    path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
    fake.refusals.extend(("POST", path, 201, {"status": {"allowed": index < 3}}) for index in range(5))
    return "pods/exec"


def no_storage_class(fake):
    fake.put(f"{CORE}/persistentvolumeclaims/train-upload", {"spec": {"accessModes": ["ReadWriteOnce"]}})
    return "StorageClass"


def assert_only_the_script_was_sent(fake, result, cause):
    assert result.exit_code == 0, result.stderr
    assert cause in result.stderr and mentions(result.stderr, "left out", "rows.bin")
    assert fake.objects[PROGRAM]["data"] == {"train.py": "pass"}
    assert "archive" not in fake.objects[JOB]["spec"]["program"]


@pytest.mark.parametrize("obstacle", [no_exec, no_storage_class])
def test_the_script_is_submitted_without_its_work_tree(fake, obstacle):
    cause = obstacle(fake)
    assert_only_the_script_was_sent(fake, submit(), cause)


@pytest.mark.parametrize("obstacle", [no_exec, no_storage_class])
@pytest.mark.parametrize("option", ["--project=.", "--include=rows.bin", "--program=."])
def test_files_that_were_asked_for_are_never_left_out(fake, obstacle, option):
    cause, result = obstacle(fake), submit(option)
    assert result.exit_code == 2 and cause in result.stderr
    assert JOB not in fake.objects


def test_the_wait_for_an_optional_upload_ends(fake, monkeypatch):
    monkeypatch.setattr(submission, "OPTIONAL_UPLOAD_SECONDS", 0)
    assert_only_the_script_was_sent(fake, submit(), "waiting for the operator")


def test_a_job_with_its_own_aggregator_image_gets_the_whole_project(fake):
    own_image = "aggregator.template.spec.containers=[{name: aggregator, image: own}]"
    fake.refusals.append(("GET", JOB, 404, status(404, "NotFound", "gone")))  # ends the wait for the upload
    assert "rows.bin" not in submit("--set", own_image).stderr
    assert "archive" in fake.objects[JOB]["spec"]["program"]


def test_a_job_that_is_deleted_during_its_upload_is_not_submitted_again(fake):
    fake.refusals.append(("GET", JOB, 404, status(404, "NotFound", "gone")))
    assert submit().exit_code != 0 and PROGRAM not in fake.objects


def test_the_python_client_leaves_out_the_file_of_an_argument_with_a_warning(fake, client):
    printed = submit("--dry-run", "--no-program", "--set", "program.argv=[rows.bin]")
    Path("job.yaml").write_text(printed.stdout)
    with pytest.warns(UserWarning, match=no_exec(fake)):
        client.submit("job.yaml")
    assert fake.objects[PROGRAM]["data"] == {"train.py": "pass"}
