"""A local job gets its defaults when it starts or resumes, and its status shows them."""

import json
import shutil
from pathlib import Path

import pytest
from tools import ROOT
from typer.testing import CliRunner

from backupsync.spec import defaults, load_manifest
from backupsync_client.cli.app import app
from backupsync_client.cli.local_backend import edit_spec
from backupsync_client.local.job_setup import RunOptions, check_can_start, prepare
from backupsync_client.local.state_directory import JobDirectory

STORED = ROOT / "tests/versions/data/f588b6e8/local"
MANIFEST = STORED / "job.yaml"
VALUES = {
    "aggregation.droppedBatches": "Requeue",
    "aggregation.overlapForward": True,
    "aggregation.belowQuorum.policy": "Redistribute",
    "stragglers.mode": "Observe",
}


@pytest.fixture(autouse=True)
def _fixed_rules(monkeypatch):
    rules = [rule._replace(choose=lambda *_, path=rule.path: VALUES.get(path)) for rule in defaults.RULES]
    monkeypatch.setattr(defaults, "RULES", rules)


@pytest.fixture
def resumed(tmp_path) -> JobDirectory:
    """The state directory of f588b6e8, prepared to resume."""
    directory = JobDirectory(shutil.copytree(STORED, tmp_path / "state"), "rollback")
    job = load_manifest(MANIFEST)
    check_can_start(job, directory, RunOptions())
    assert prepare(job, MANIFEST, directory, RunOptions()).resumed_from is not None
    return directory


def output_of(*arguments: str | Path) -> str:
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.stdout


def test_a_job_of_f588b6e8_resumes_with_the_new_defaults(resumed):
    assert defaults.defaults_of(resumed.read_job()) == VALUES


def test_an_edit_keeps_the_defaults(resumed):
    with resumed.lock.held("rollback"):
        edit_spec(resumed, "aggregation", {"workers": 2})
    assert defaults.defaults_of(resumed.read_job()) == VALUES


def test_the_status_shows_them(resumed, tmp_path):
    command = ("status", "rollback", "--local", "--state-dir", tmp_path / "state")
    assert "aggregation.overlapForward=true" in output_of(*command)
    assert json.loads(output_of(*command, "-o", "json"))["defaults"] == VALUES


def test_validate_shows_them_in_advance(tmp_path):
    shutil.copy(STORED.parent / "sample_programs.py", tmp_path)
    shown = output_of("validate", shutil.copy(MANIFEST, tmp_path))
    for place in ("locally", "on a cluster"):
        assert f"defaults {place}: aggregation.droppedBatches=Requeue, " in shown
