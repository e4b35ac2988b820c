"""How a project is packed depends on its size and its names, and a failed upload leaves no job."""

import hashlib
import os
import random

import pytest

from backupsync_client.cluster.project_upload.project_archive import (
    fits_client_side_apply,
    fits_manifest,
    pack_project,
)
from backupsync_client.cluster.project_upload.project_scan import Project, ProjectFile
from backupsync_client.cluster.project_upload.upload import UploadFailed
from backupsync_client.cluster.submission import Submission

from .cluster_objects import JOB, job_object


def project_of(folder, content, name="data", executable=False):
    (folder / "source").write_bytes(content)
    return Project((ProjectFile(folder / "source", name, len(content), executable),))


def test_a_small_script_stays_readable_and_executable(tmp_path):
    packed = pack_project(job_object(), project_of(tmp_path, b"echo", "prepare.sh", executable=True))
    assert packed.config_map["data"] == {"prepare.sh": "echo"}
    [volume] = packed.job["spec"]["worker"]["template"]["spec"]["volumes"]
    assert volume["configMap"]["items"] == [{"key": "prepare.sh", "path": "prepare.sh", "mode": 0o755}]


@pytest.mark.parametrize(("length", "readable"), [(247, True), (248, False)])
def test_a_path_must_leave_room_for_a_number_in_its_key(tmp_path, length, readable):
    packed = pack_project(job_object(), project_of(tmp_path, b"echo", "a" * length))
    assert ("a" * length in packed.config_map["data"]) == readable


@pytest.mark.parametrize(
    ("name", "size"), [("..a", 1), ("a/" * 130 + "b", 1), ("a", 300_000), ("a", 3_000_000)]
)
def test_other_small_projects_fit_kubectl_apply_as_an_archive(tmp_path, name, size):
    packed = pack_project(job_object(), project := project_of(tmp_path, b"x" * size, name))
    assert packed.job["spec"]["program"]["archive"]["configMap"] == packed.config_map["metadata"]["name"]
    assert fits_manifest(project)
    assert fits_client_side_apply(packed.config_map)


def test_a_large_project_is_named_by_its_content(tmp_path):
    packed = pack_project(job_object(), project := project_of(tmp_path, random.randbytes(1_100_000)))
    assert (packed.config_map, fits_manifest(project)) == (None, False)
    assert packed.job["spec"]["program"]["archive"] == {"sha256": hashlib.sha256(packed.archive).hexdigest()}
    os.utime(tmp_path / "source", (0, 0))
    assert pack_project(job_object(), project) == packed


@pytest.mark.parametrize("error", [KeyboardInterrupt, UploadFailed])
def test_a_failed_upload_deletes_the_job(client, fake, error):
    def fail(sent, waiting):
        if error is KeyboardInterrupt:
            raise error
        failed = {"type": "Accepted", "status": "False", "reason": "UploadFailed", "message": "quota"}
        fake.put(JOB, fake.objects[JOB] | {"status": {"conditions": [failed]}})

    job = job_object() | {"metadata": {"name": "digits", "namespace": "team"}, "status": {}}
    with pytest.raises(error, match="quota.*deleted" if error is UploadFailed else None):
        client.send(Submission(job=job, program=None, others=(), program_source="", archive=b"1"), fail)
    assert JOB not in fake.objects


def test_the_job_of_a_killed_upload_can_be_replaced(client, fake):
    waiting = {"type": "Accepted", "status": "False", "reason": "UploadPending", "message": ""}
    fake.put(JOB, job_object("Pending", conditions=[waiting]))
    job = job_object() | {"metadata": {"name": "digits", "namespace": "team"}, "status": {}}
    client.replace(Submission(job=job, program=None, others=(), program_source=""))
    assert client.get("digits").condition("Accepted") is None
