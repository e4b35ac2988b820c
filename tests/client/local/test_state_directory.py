"""The state directory: location, content and locking."""

import os
from pathlib import Path

import pytest
from documents import manifest_text

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import AggregatorIntent, JobStatus
from backupsync.runtime.atomic_files import write_atomically
from backupsync.spec import parse_manifest
from backupsync_client.local import checkpoint_ownership
from backupsync_client.local.files import tail
from backupsync_client.local.state_directory import JobDirectory, RunSettings, state_root


def test_the_state_directory_is_where_the_environment_says():
    home = Path.home() / ".local" / "state" / "backupsync"
    assert state_root(None, {}) == home
    assert state_root(None, {"XDG_STATE_HOME": "/x"}) == Path("/x/backupsync")
    assert state_root(None, {"XDG_STATE_HOME": "/x", "BACKUPSYNC_HOME": "/b"}) == Path("/b")
    assert state_root(Path("/here"), {"BACKUPSYNC_HOME": "/b"}) == Path("/here")


def test_key_and_status_are_readable_by_their_owner_alone(tmp_path):
    home = JobDirectory(tmp_path, "digits")
    home.create()
    home.write_status(JobStatus())
    assert len(bytes.fromhex(home.key_file.read_text())) == 32
    assert {path.stat().st_mode & 0o777 for path in (home.key_file, home.status_file)} == {0o600}


def test_what_is_written_is_read_back(tmp_path):
    home = JobDirectory(tmp_path, "digits")
    home.create()
    facts = RunSettings(uid="u", manifest_source="a.yaml", program_directory=".", checkpoint_directory="c")
    home.write_settings(facts)
    home.write_status(JobStatus(phase="Running", aggregator=AggregatorIntent(attempt=3)))
    assert home.exists
    assert home.read_settings() == facts
    assert home.read_status().aggregator.attempt == 3


def test_a_file_that_an_editor_saved_with_a_byte_order_mark_is_read(tmp_path):
    home = JobDirectory(tmp_path, "digits")
    home.create()
    job = parse_manifest(manifest_text("workers: 2"))
    home.write_job(job)
    home.job_file.write_text(home.job_file.read_text(), encoding="utf-8-sig", newline="\r\n")
    assert home.read_job() == job


def test_a_corrupt_file_is_reported_with_a_remedy(tmp_path):
    home = JobDirectory(tmp_path, "digits")
    home.create()
    home.status_file.write_text("{")
    with pytest.raises(BackupSyncError, match=r"status.json is corrupt: .*--replace"):
        home.read_status()


def test_the_error_for_an_unknown_job_lists_the_existing_ones(tmp_path):
    known = JobDirectory(tmp_path, "digits")
    known.create()
    known.write_settings(
        RunSettings(uid="u", manifest_source="a", program_directory=".", checkpoint_directory="c")
    )
    with pytest.raises(BackupSyncError, match=r"digts.*not found.*jobs: digits"):
        JobDirectory(tmp_path, "digts").require()


def test_one_engine_at_a_time_holds_a_job(tmp_path):
    home = JobDirectory(tmp_path, "digits")
    assert home.lock.holder() is None
    with home.lock.held("digits"):
        assert home.lock.holder() is not None
        with pytest.raises(BackupSyncError, match="is already running"), home.lock.held("digits"):
            pytest.fail("held twice")
    assert home.lock.holder() is None


def test_an_uncreatable_state_directory_is_reported_with_a_remedy():
    with (
        pytest.raises(BackupSyncError, match=r"/proc/nope.*cannot be written: .*--state-dir"),
        JobDirectory(Path("/proc/nope"), "digits").lock.held("digits"),
    ):
        pytest.fail("held without a file")


def test_an_atomic_write_leaves_the_old_content_or_the_new(tmp_path):
    path = tmp_path / "file"
    write_atomically(path, b"old")
    with pytest.raises(TypeError):
        write_atomically(path, "no bytes")  # type: ignore[arg-type]
    assert path.read_bytes() == b"old"
    assert [entry.name for entry in tmp_path.iterdir()] == ["file"]


def test_the_tail_of_a_log_is_complete_lines_even_with_invalid_text(tmp_path):
    path = tmp_path / "log"
    path.write_bytes(b"a\nb\xff\nc\n")
    assert tail(path, 2) == "b\ufffd\nc"
    assert tail(tmp_path / "absent", 2) == ""


def test_a_checkpoint_directory_belongs_to_the_job_that_created_it(tmp_path):
    path = tmp_path / "out"
    checkpoint_ownership.check(path, "digits", replace=False)
    checkpoint_ownership.claim(path, "digits", "uid")
    assert checkpoint_ownership.owner_of(path) == checkpoint_ownership.Owner("digits", "uid")
    with pytest.raises(BackupSyncError, match="contains the checkpoints of job digits"):
        checkpoint_ownership.check(path, "other", replace=True)
    checkpoint_ownership.check(path, "digits", replace=False)  # that run wrote nothing
    (path / "checkpoint-00000010-epoch-00000001").mkdir()
    with pytest.raises(BackupSyncError, match="earlier run of this job"):
        checkpoint_ownership.check(path, "digits", replace=False)
    checkpoint_ownership.check(path, "digits", replace=True)
    assert not checkpoint_ownership.delete(path, "other")
    assert path.exists()
    assert checkpoint_ownership.delete(path, "digits")
    assert not path.exists()


def test_a_directory_that_another_job_is_claiming_is_refused_as_in_use(tmp_path, monkeypatch):
    refusals = []

    def start_second_job(_handle):
        try:
            checkpoint_ownership.check(tmp_path, "second", replace=False)
            with checkpoint_ownership.locked(tmp_path):
                pass
        except BackupSyncError as refusal:
            refusals.append(str(refusal))

    monkeypatch.setattr(checkpoint_ownership, "_LOCK_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(os, "fsync", start_second_job)  # called before and after the marker is renamed
    with checkpoint_ownership.locked(tmp_path):
        checkpoint_ownership.claim(tmp_path, "first", "uid")
    before_rename, after_rename = refusals
    assert "another job is running" in before_rename
    assert "job first" in after_rename


def test_a_run_that_was_killed_while_it_claimed_a_directory_does_not_block_it(tmp_path, monkeypatch):
    path = tmp_path / "out"
    with monkeypatch.context() as killed:
        killed.setattr(Path, "replace", lambda *_: None)
        checkpoint_ownership.claim(path, "killed", "uid")
    assert any(path.iterdir())
    checkpoint_ownership.check(path, "digits", replace=False)
    checkpoint_ownership.claim(path, "digits", "uid")
    assert checkpoint_ownership.delete(path, "digits")
    assert not path.exists()


@pytest.mark.parametrize("name", ["a\0b", "x" * 5000])
def test_an_invalid_checkpoint_path_is_rejected_with_its_field_name(tmp_path, name):
    with pytest.raises(BackupSyncError, match=r"spec\.checkpoint\.path = .*cannot be used"):
        checkpoint_ownership.check(tmp_path / name, "digits", replace=False)


def test_unrelated_files_are_never_deleted(tmp_path):
    (tmp_path / "thesis.tex").write_text("precious")
    with pytest.raises(BackupSyncError, match="files that BackupSync did not write"):
        checkpoint_ownership.check(tmp_path, "digits", replace=True)
    assert not checkpoint_ownership.delete(tmp_path, "digits")
    assert (tmp_path / "thesis.tex").exists()
