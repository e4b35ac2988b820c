"""A large project that the cluster does not accept is refused, and no job gets a part of it."""

import random
from pathlib import Path

import pytest
from kubernetes_fakes.api_errors import status
from message_facts import mentions
from typer.testing import CliRunner

from backupsync_client.cli.app import app
from backupsync_client.cluster import ClusterError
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


def no_operator(_):
    return "waiting for the operator"


@pytest.mark.parametrize("obstacle", [no_exec, no_storage_class, no_operator])
def test_a_work_tree_that_cannot_be_uploaded_is_refused(fake, obstacle, monkeypatch):
    if obstacle is no_operator:
        monkeypatch.setattr(upload, "WAIT_SECONDS", 0)
    cause = obstacle(fake)
    result = submit()
    assert result.exit_code == 2 and mentions(result.stderr, cause, "--exclude")
    assert not {JOB, PROGRAM} & fake.objects.keys()
    assert submit("--exclude", "rows.bin").exit_code == 0
    assert fake.objects[PROGRAM]["data"] == {"train.py": "pass"}


def test_a_job_with_its_own_aggregator_image_gets_the_whole_project(fake):
    own_image = "aggregator.template.spec.containers=[{name: aggregator, image: own}]"
    fake.refusals.append(("GET", JOB, 404, status(404, "NotFound", "gone")))  # ends the wait for the upload
    assert "rows.bin" not in submit("--set", own_image).stderr
    assert "archive" in fake.objects[JOB]["spec"]["program"]


def test_a_job_that_is_deleted_during_its_upload_is_not_submitted_again(fake):
    fake.refusals.append(("GET", JOB, 404, status(404, "NotFound", "gone")))
    assert submit().exit_code != 0 and PROGRAM not in fake.objects


def test_the_python_client_never_leaves_out_the_file_of_an_argument(fake, client):
    printed = submit("--dry-run", "--no-program", "--set", "program.argv=[rows.bin]")
    Path("job.yaml").write_text(printed.stdout)
    with pytest.raises(ClusterError, match=no_exec(fake)):
        client.submit("job.yaml")
    assert fake.objects == {}
