"""A script's working directory in a pod is writable, and shows the program's files."""

from pathlib import Path

import pytest
from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime import working_directory
from backupsync.runtime.working_directory import enter_working_directory, link_program


@pytest.fixture
def program(tmp_path):
    """A directory as the kubelet mounts a ConfigMap."""
    folder = tmp_path / "program"
    (folder / "..2026" / "configs").mkdir(parents=True)
    (folder / "..2026" / "configs" / "a.yaml").write_text("lr: 1")
    (folder / "..2026" / "train.py").write_text("pass")
    (folder / "..data").symlink_to("..2026")
    for name in ("configs", "train.py"):
        (folder / name).symlink_to(f"..data/{name}")
    return folder


def launch(directory):
    common = {"job": "j", "uid": "u", "manifest": {}, "key_file": "", "endpoint": ""}
    return WorkerLaunch(**common, rank=0, attempt=1, working_directory=str(directory))


def test_relative_paths_read_the_program_and_write_to_the_volume(program, tmp_path, monkeypatch):
    monkeypatch.chdir(program)
    monkeypatch.setenv("PWD", str(program))
    assert enter_working_directory(launch(tmp_path / "volume" / "u")).program_directory == str(program)
    assert Path("configs/a.yaml").read_text() == "lr: 1"
    Path("configs/used.yaml").write_text("lr: 2")
    assert (tmp_path / "volume" / "u" / "configs" / "used.yaml").exists()
    assert not (program / "configs" / "used.yaml").exists()
    assert sorted(path.name for path in Path().iterdir()) == [".backupsync", "configs", "train.py"]


def test_a_restart_keeps_the_outputs_and_follows_a_changed_program(program, tmp_path):
    (volume := tmp_path / "volume").mkdir()
    link_program(program, volume)
    (volume / "last.ckpt").symlink_to("configs/own.pt")
    (volume / "configs" / "a.yaml").unlink()
    (volume / "configs" / "a.yaml").write_text("written")
    (program / "train.py").rename(program / "main.py")
    link_program(program, volume)
    assert sorted(path.name for path in volume.iterdir()) == ["configs", "last.ckpt", "main.py"]
    assert (volume / "configs" / "a.yaml").read_text() == "written"


def test_a_large_directory_becomes_one_link(program, tmp_path, monkeypatch):
    monkeypatch.setattr(working_directory, "MAX_LINKS", 3)
    (program / "data").mkdir()
    for index in range(3):
        (program / "data" / f"{index}.png").touch()
    (volume := tmp_path / "volume").mkdir()
    link_program(program, volume)
    assert [(volume / name).is_symlink() for name in ("configs", "data")] == [False, True]


def test_a_working_directory_inside_the_program_does_not_contain_itself(program):
    (volume := program / "runs" / "a").mkdir(parents=True)
    link_program(program, volume)
    assert (volume / "train.py").exists()
    assert list((volume / "runs").iterdir()) == []


def test_a_directory_that_cannot_be_created_is_explained(program):
    with pytest.raises(BackupSyncError, match=r"working directory.*writable"):
        enter_working_directory(launch(program / "train.py" / "u"))


def test_a_ddp_job_resumes_only_among_an_earlier_jobs_files(program, tmp_path, monkeypatch):
    monkeypatch.chdir(program)
    monkeypatch.setenv("PWD", str(program))
    directory = tmp_path / "volume" / "u"
    resuming = structs.replace(launch(directory), resume=True)
    for created_by_the_aggregator in (tmp_path, directory / ".backupsync"):
        created_by_the_aggregator.mkdir(parents=True, exist_ok=True)
        with pytest.raises(BackupSyncError, match=r"resumeFrom.*no files of an earlier job"):
            enter_working_directory(resuming)
    (directory / "checkpoint.pt").touch()
    enter_working_directory(resuming)
    assert Path.cwd() == directory


def test_a_worker_that_starts_later_leaves_the_links_that_the_others_use(program, tmp_path, monkeypatch):
    (volume := tmp_path / "volume").mkdir()
    link_program(program, volume)
    removed = []
    monkeypatch.setattr(Path, "unlink", lambda path: removed.append(path))
    link_program(program, volume)
    assert removed == []


def test_a_linked_directory_that_has_become_small_is_writable_again(program, tmp_path, monkeypatch):
    (volume := tmp_path / "volume").mkdir()
    with monkeypatch.context() as patch:
        patch.setattr(working_directory, "MAX_LINKS", 0)
        link_program(program, volume)
    assert (volume / "configs").is_symlink()
    link_program(program, volume)
    assert ((volume / "configs").is_symlink(), (volume / "configs/a.yaml").read_text()) == (False, "lr: 1")
