"""An uploaded project arrives whole or not at all, and its copy behaves like the local directory."""

import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from backupsync.errors import BackupSyncError
from backupsync.protocol.control_api import Desired
from backupsync.protocol.launch_config import WorkerLaunch, control_token
from backupsync.runtime.working_directory import (
    OWN_DIRECTORY,
    enter_working_directory,
    link_program,
    warn_of_lost_files,
)
from backupsync.upload import archive
from backupsync.upload.working_copy import copy_project
from backupsync_aggregator.control_server import MAX_DOWNLOADS, ControlServer, Mailbox, ServedProject
from backupsync_client.cluster.files import FILES_SCRIPT, receive
from backupsync_client.cluster.project_upload.project_archive import build_archive
from backupsync_client.cluster.project_upload.project_scan import Project, ProjectFile

KEY = bytes(32)
ODD_NAMES = ('it\'s $(a) "b"', "line\nbreak", "..data", "ü/" + "x" * 255, os.fsdecode(b"\xff"))
FILES = {"train.py": "1", "lab/net.py": "1", "out/model.pt": "old", "prepare.sh": "#!/bin/sh\necho ready"}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    files = (file for file in folder.rglob("*") if file.is_file() and OWN_DIRECTORY not in file.parts)
    return {str(file.relative_to(folder)): file.read_text() for file in files}


def packed(folder):
    files = (ProjectFile(folder / name, name, 1, name.endswith(".sh")) for name in read(folder))
    content = build_archive(Project(tuple(files), ("logs",)))
    return content, hashlib.sha256(content).hexdigest()


@pytest.fixture
def program(tmp_path):
    write(tmp_path / "program", FILES)
    return tmp_path / "program"


@pytest.fixture
def work(tmp_path):
    (tmp_path / "work" / OWN_DIRECTORY).mkdir(parents=True)
    return tmp_path / "work"


@pytest.fixture
def address(tmp_path):
    """The address of an aggregator's HTTP server, which serves the file claim/archive."""
    mailbox = Mailbox(Desired(term=0, generation=0, members=(), workers=1, backup_workers=0), lambda: None)
    project = ServedProject(tmp_path / "claim" / "archive", archive.project_token(KEY))
    with closing(ControlServer("127.0.0.1", 0, control_token(KEY), mailbox, bytes, project)) as server:
        yield f"127.0.0.1:{server.port}"


def test_any_name_empty_directories_and_executable_bits_reach_every_pod(program, work, address, tmp_path):
    write(program, dict.fromkeys(ODD_NAMES, "odd"))
    content, sha256 = packed(program)
    archive.receive(io.BytesIO(content), tmp_path / "claim" / "archive", sha256, len(content))

    def start_pod(rank):
        (pod := tmp_path / f"pod-{rank}").mkdir()
        archive.fetch(address, KEY, sha256, pod)
        copy_project(pod, work / OWN_DIRECTORY, "uid")
        return read(work)

    with ThreadPoolExecutor(MAX_DOWNLOADS + 2) as pool:
        assert all(seen == read(program) for seen in pool.map(start_pod, range(MAX_DOWNLOADS + 2)))
    assert subprocess.check_output([work / "prepare.sh"]) == b"ready\n"
    assert not os.access(work / "train.py", os.X_OK)
    assert (work / "logs").is_dir()


@pytest.mark.parametrize("token", ["", archive.project_token(b"1" * 32), control_token(KEY)])
def test_the_archive_needs_the_jobs_own_token(address, tmp_path, token):
    write(tmp_path, {"claim/archive": "code"})
    with closing(HTTPConnection(address)) as connection:
        connection.request("GET", archive.ROUTE, headers={"Authorization": f"Bearer {token}"})
        with connection.getresponse() as response:
            assert response.status == 401


def test_an_interrupted_upload_leaves_nothing_to_run(program, work, address, tmp_path):
    (content, sha256), file = packed(program), tmp_path / "claim" / "archive"
    with pytest.raises(BackupSyncError, match="incomplete"):
        archive.receive(io.BytesIO(content[:-1]), file, sha256, len(content))
    assert list(file.parent.iterdir()) == []
    with pytest.raises(BackupSyncError, match="has sent nothing"):
        archive.wait_for(file, idle_seconds=0)
    with pytest.raises(BackupSyncError, match=r"does not have.*submit the job again, with --resume"):
        archive.fetch(address, KEY, sha256, work)
    with pytest.raises(BackupSyncError, match=sha256):
        archive.unpack(io.BytesIO(content + b"\0"), sha256, work)
    assert read(work) == {}


def test_an_archive_cannot_write_outside_its_directory(work):
    with tarfile.open(fileobj=(content := io.BytesIO()), mode="w:gz") as made:
        made.addfile(tarfile.TarInfo("../beside"))
    with pytest.raises(BackupSyncError, match="beside"):
        archive.unpack(content, hashlib.sha256(content.getvalue()).hexdigest(), work)


def test_an_uploaded_old_result_is_overwritten_and_only_that_is_fetched(
    program, work, tmp_path, monkeypatch, caplog
):
    monkeypatch.chdir(program)
    monkeypatch.setenv("PWD", str(program))
    common = {
        "job": "j",
        "uid": "u",
        "manifest": {"spec": {"program": {}}},
        "key_file": "",
        "endpoint": "",
        "rank": 0,
        "attempt": 1,
    }
    launch = enter_working_directory(WorkerLaunch(**common, working_directory=str(work), upload="uid"))

    Path("out/model.pt").write_text("new")

    assert (launch.program_directory, read(program)) == (str(work), FILES)
    output = subprocess.check_output([sys.executable, "-I", "-c", FILES_SCRIPT, work, "this", "send"])
    list(receive(io.BytesIO(output), tmp_path / "fetched"))
    assert read(tmp_path / "fetched") == {"out/model.pt": "new"}
    warn_of_lost_files(launch)
    assert ("out/model.pt" in caplog.text, "train.py" in caplog.text) == (True, False)


def test_a_replacement_pod_changes_nothing(program, work):
    copy_project(program, work / OWN_DIRECTORY, "uid")
    write(work, {"out/model.pt": "new"})
    (work / "prepare.sh").unlink()
    before = read(work)
    copy_project(program, work / OWN_DIRECTORY, "uid")
    assert read(work) == before


def test_a_new_upload_replaces_the_code_and_keeps_what_the_job_wrote(program, work, capsys):
    copy_project(program, work / OWN_DIRECTORY, "first")
    write(work, written := {"out/model.pt": "new", "log": "1", "fetched.json": "1"})
    shutil.rmtree(program)
    code = {"train.py": "2", "lab": "now a file", "prepare.sh/a": "now a directory"}
    write(program, code | {"out/model.pt": "local", "log/a": "1", "fetched.json": "1"})

    copy_project(program, work / OWN_DIRECTORY, "second")
    (program / "fetched.json").unlink()
    copy_project(program, work / OWN_DIRECTORY, "third")

    assert read(work) == code | written
    assert "out/model.pt" in capsys.readouterr().err


def test_an_interrupted_copy_is_completed(program, work):
    (program / "m").symlink_to("unreadable")
    with pytest.raises(FileNotFoundError):
        copy_project(program, work / OWN_DIRECTORY, "uid")
    (program / "m").unlink()
    copy_project(program, work / OWN_DIRECTORY, "uid")
    assert read(work) == FILES


def test_a_config_map_replaces_the_links_of_an_earlier_version_and_can_be_edited(work, tmp_path):
    write(mounted := tmp_path / "mounted", {"..2026/lab/net.py": "1"})
    (mounted / "..data").symlink_to("..2026")
    (mounted / "lab").symlink_to("..data/lab")
    link_program(mounted, work)
    copy_project(mounted, work / OWN_DIRECTORY, "uid")
    write(mounted, {"lab/net.py": "2"})
    assert read(work) == {"lab/net.py": "1"}
    copy_project(mounted, work / OWN_DIRECTORY, "uid")
    assert read(work) == {"lab/net.py": "2"}
