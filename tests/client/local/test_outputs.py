"""The trace and the report of a finished run."""

import os
from pathlib import Path

import pytest

from backupsync.errors import BackupSyncError
from backupsync_client.local.outputs import Outputs
from backupsync_client.local.state_directory import JobDirectory

DATA = Path(__file__).parents[2] / "versions" / "data"


@pytest.fixture
def home(tmp_path) -> JobDirectory:
    directory = JobDirectory(tmp_path, "outputs")
    directory.path.mkdir(parents=True)
    return directory


def test_a_corrupt_trace_loses_only_the_report_and_the_error_names_the_line(home):
    home.trace_file.write_text("no line of a trace\n{}\n")
    outputs = Outputs(home, None, None)
    outputs.finish()
    assert outputs.report is None
    assert outputs.problem.startswith(f"the report was not written: {home.trace_file}:1: ")


def test_the_trace_is_copied_even_if_the_report_fails(home, tmp_path):
    home.trace_file.write_text("no line of a trace\n{}\n")
    outputs = Outputs(home, tmp_path / "kept.jsonl", None)
    outputs.finish()
    assert outputs.problem.startswith("the report was not written")
    assert (tmp_path / "kept.jsonl").read_text() == home.trace_file.read_text()


@pytest.mark.parametrize("option", ["--trace", "--report"])
def test_a_special_file_is_rejected_and_never_replaced(home, tmp_path, option):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    given = {"trace": None, "report": None, option.removeprefix("--"): pipe}
    with pytest.raises(BackupSyncError, match=f"{option} {pipe}: is not a regular file"):
        Outputs(home, **given).check()
    assert pipe.is_fifo()


def test_an_invalid_file_name_is_rejected(home, tmp_path):
    with pytest.raises(BackupSyncError, match="File name too long"):
        Outputs(home, tmp_path / ("x" * 300), None).check()


def test_the_jobs_own_trace_may_be_named_and_is_kept(home):
    home.trace_file.write_text("what was\n")
    Outputs(home, home.trace_file, None).link_trace()
    assert home.trace_file.read_text() == "what was\n"


def test_without_a_trace_there_is_no_report_and_no_error(home):
    outputs = Outputs(home, None, None)
    outputs.finish()
    assert (outputs.report, outputs.problem) == (None, "")


def test_a_job_without_a_trace_reports_nothing_of_the_run_before(home, tmp_path):
    home.trace_file.write_text("what an earlier run left\n")
    outputs = Outputs(home, None, None, traced=False)
    outputs.finish()
    assert (outputs.report, outputs.problem) == (None, "")
    with pytest.raises(BackupSyncError, match=r"--trace .*spec.trace.limitMebibytes is 0"):
        Outputs(home, tmp_path / "trace.jsonl", None, traced=False).check()


def test_the_users_trace_is_relinked_after_compaction(home, tmp_path):
    mine, shorter = tmp_path / "mine.jsonl", tmp_path / "shorter"
    outputs = Outputs(home, mine, None)
    outputs.link_trace()
    shorter.write_text("what is left\n")
    shorter.replace(home.trace_file)
    outputs.link_trace()
    assert mine.read_text() == "what is left\n"


def test_an_unrelated_user_file_is_never_replaced(home, tmp_path):
    manifest, old = tmp_path / "job.yaml", tmp_path / "old.jsonl"
    manifest.write_text("kind: BackupSyncJob\n")
    with pytest.raises(BackupSyncError, match=rf"--trace {manifest}: .*exists"):
        Outputs(home, manifest, None).check()
    with pytest.raises(BackupSyncError, match=f"--report {old}: --trace names the same file"):
        Outputs(home, old, old).check()
    old.write_bytes((DATA / "trace-1.jsonl").read_bytes())
    Outputs(home, old, None).check()
