"""The traces, reports, state directory and project archive in `data/f588b6e8` open whole."""

import json
import os
import shutil
from pathlib import Path

import msgspec
import pytest
from typer.testing import CliRunner

from backupsync.errors import BackupSyncError
from backupsync.report import from_trace, read_report
from backupsync.trace import read_trace
from backupsync.upload.archive import unpack
from backupsync_client.cli.app import app
from backupsync_client.local import checkpoint_ownership
from backupsync_client.local.events import read_events
from backupsync_client.local.state_directory import JobDirectory

DATA = Path(__file__).parent / "data" / "f588b6e8"
CHIEF = DATA.with_name("chief")


@pytest.fixture
def state(tmp_path):
    return shutil.copytree(DATA / "local", tmp_path / "state")


@pytest.mark.parametrize("version", [2, 3])
def test_a_trace_is_read_whole_and_gives_the_same_report_as_then(version):
    trace = DATA / "traces" / f"trace-{version}.jsonl"
    stored = [json.loads(text) for text in trace.read_text().splitlines()]
    lines = list(read_trace(trace))
    assert lines[0].trace_version == version
    assert json.loads(msgspec.json.encode(lines)) == stored
    report = from_trace(lines)
    assert report == read_report(DATA / "traces" / f"report-of-trace-{version}.json")
    assert (report.outcome, report.iterations, report.examples) == ("Succeeded", 8, 64)


def test_a_report_is_read_whole(tmp_path):
    stored = DATA / "traces" / "report-of-trace-2.json"
    read_report(stored).write(tmp_path / "report.json")
    assert json.loads((tmp_path / "report.json").read_text()) == json.loads(stored.read_text())


def test_each_document_of_a_state_directory_is_read(state):
    home = JobDirectory(state, "rollback")
    spec = home.read_job().spec
    assert (spec.program.entrypoint, spec.checkpoint.resume_iteration) == ("sample_programs:Regression", 4)
    assert home.read_settings().manifest_source == "rollback.yaml"
    status = home.read_status()
    assert (status.phase, status.progress.iteration, status.aggregator.attempt) == ("Running", 4, 2)
    assert [verdict.rank for verdict in home.read_verdicts()] == [0]
    assert list(home.read_explanation()) == json.loads(home.explanation_file.read_text())
    events = [json.loads(text)["message"] for text in home.events_file.read_text().splitlines()]
    assert [event.message for event in read_events(home.events_file)] == events


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        (["list"], "rollback"),
        (["status", "rollback"], "4/8"),
        (["events", "rollback"], "TrainingResumed"),
        (["checkpoints", "rollback"], "abandoned"),
        (["logs", "rollback", "--attempt", "2"], "went back to checkpoint-00000004"),
    ],
)
def test_the_commands_show_the_job_of_a_state_directory(state, command, shown):
    result = CliRunner().invoke(app, [*command, "--local", "--state-dir", str(state)])
    assert result.exit_code == 0, result.output
    assert shown in " ".join(result.output.split())


def test_a_projects_archive_is_unpacked(tmp_path):
    with (DATA / "cluster" / "project.tar.gz").open("rb") as file:
        unpack(file, "918499b74d36bc2a73972a28121fd364ffd4095b8870c0802d01f538361519fd", tmp_path)
    assert (tmp_path / "train.py").read_text() == 'print("training")\n'
    assert os.access(tmp_path / "tools" / "prepare.sh", os.X_OK)
    assert list((tmp_path / "results").iterdir()) == []


@pytest.mark.parametrize(
    "progress", ["local/jobs/train/checkpoints/backupsync-progress.json", "files/keyed-progress.json"]
)
def test_replacing_a_job_with_a_chief_deletes_its_progress_and_keeps_its_log_of_paths(progress, tmp_path):
    log = tmp_path / ".backupsync-checkpoints" / "f24320f7-3184-4a33-9d3c-35223286cb86.jsonl"
    log.parent.mkdir()
    shutil.copy(CHIEF / "files" / "saved-paths.jsonl", log)
    shutil.copy(CHIEF / progress, tmp_path / "backupsync-progress.json")
    checkpoint_ownership.claim(tmp_path, "train", log.stem)

    with pytest.raises(BackupSyncError, match="--replace"):
        checkpoint_ownership.check(tmp_path, "train", replace=False)
    checkpoint_ownership.clear(tmp_path)

    assert not (tmp_path / "backupsync-progress.json").exists()
    assert json.loads(log.read_text()) == ["saved", "/home/user/project/checkpoint.pt"]
