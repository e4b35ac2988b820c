"""The commands on the state of two real jobs with a chief: `finished`, and the stopped `train`."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
from message_facts import mentions
from typer.testing import CliRunner

import backupsync
from backupsync.errors import BackupSyncError
from backupsync.spec import parse_manifest
from backupsync.spec.retired import UPGRADE_STEP
from backupsync_client.cli.app import app
from backupsync_client.local.job_setup import RunOptions, check_can_start, prepare
from backupsync_client.local.state_directory import JobDirectory

STORED = Path(__file__).parents[2] / "versions" / "data" / "chief" / "local"
JOBS = ("finished", "train")


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    root = shutil.copytree(STORED, tmp_path / "state")
    monkeypatch.setenv("BACKUPSYNC_HOME", str(root))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "no-cluster"))
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("print(1)\n")
    shutil.copy(root / "jobs" / "train" / "job.json", "old.yaml")
    return root


def call(line):
    return CliRunner().invoke(app, shlex.split(line))


def printed(line):
    result = call(line)
    assert result.exit_code == 0, result.output
    return result.stdout


def contents(root):
    return {path: path.read_bytes() for path in root.rglob("*") if path.is_file() and path.name != "lock"}


def test_both_jobs_are_listed():
    rows = json.loads(printed("list --local -o json"))
    assert [(row["name"], row["state"], row["iteration"]) for row in rows] == [
        ("finished", "Succeeded", 6),
        ("train", "Suspended", 5),
    ]


@pytest.mark.parametrize(
    ("line", "facts"),
    [
        ("status finished --local", ["Succeeded", "iteration 6", "0.7844"]),
        ("status train --local", ["Suspended", "iteration 5", "CHANGELOG.md"]),
        ("explain finished --local", ["has succeeded", "the files that its script has saved"]),
        ("explain train --local", ["cannot be resumed", "CHANGELOG.md"]),
        ("logs finished --local --all", ["chief-1 | saved out/model.pt"]),
        ("logs train --local --rank 1", ["joined the aggregator"]),
        ("events train --local", ["Started: chief attempt 1", "Suspended"]),
        ("compare finished train", ["0.7844", "0.9271"]),
    ],
)
def test_what_a_job_has_stored_is_shown(line, facts):
    assert mentions(" ".join(printed(line).split()), *facts)


def test_the_losses_are_exported():
    printed("export finished --local --csv losses.csv")
    header, *rows = Path("losses.csv").read_text().splitlines()
    assert "loss" in header and len(rows) == 6


@pytest.mark.parametrize("command", ["checkpoints", "get-model"])
def test_the_commands_for_checkpoints_name_the_scripts_directory(command):
    result = call(f"{command} finished --local")
    assert result.exit_code == 2 and "/home/user/project" in result.stderr


@pytest.mark.parametrize("name", JOBS)
def test_a_job_is_deleted_with_all_of_its_state(state, name):
    printed(f"delete {name} --local")
    assert {path.name for path in (state / "jobs").iterdir()} == set(JOBS) - {name}


@pytest.mark.parametrize(
    "line",
    [
        "validate old.yaml",
        "run old.yaml",
        "run old.yaml --resume",
        "run old.yaml --replace",
        "submit old.yaml --dry-run",
        "run --replace --set program.chief=true train.py",
        "run --workers 2 train.py --pause 0.5",
        "run --resume --script-resumes train.py",
        "run --name finished train.py",
        "resume train --local",
        "scale train --local --workers 3",
    ],
)
def test_nothing_is_started_or_changed(state, line):
    before = contents(state)
    result = call(line)
    assert result.exit_code == 2 and UPGRADE_STEP in result.stderr
    assert contents(state) == before


@pytest.mark.integration
def test_the_python_api_does_not_resume_a_job():
    spec = {"program": {"script": "train.py", "ddp": True, "resumes": True}, "aggregation": {"workers": 2}}
    with pytest.raises(BackupSyncError, match=r"(?s)job train: has a chief.*replace=True.*CHANGELOG"):
        backupsync.run(spec, name="train", quiet=True)


@pytest.mark.parametrize("name", JOBS)
def test_a_new_job_takes_the_name_with_replace(state, name):
    job = parse_manifest(printed(f"run --dry-run --name {name} train.py"))
    directory = JobDirectory(state, name)
    with directory.lock.held(name):
        check_can_start(job, directory, RunOptions(replace=True))
        prepare(job, Path("train.py"), directory, RunOptions(replace=True))
    assert directory.read_job().spec.is_ddp
    assert not directory.read_status().begun
    assert not list(directory.checkpoints.glob("*progress*"))
