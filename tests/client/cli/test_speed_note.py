"""`validate` and `submit` name the speed settings that a manifest leaves unset, all in one note."""

import json
import re
from pathlib import Path

import pytest
import yaml
from documents import manifest_text
from message_facts import mentions

from backupsync.spec import load_manifest
from backupsync.spec.short_forms import auto_shard_count, with_shards
from backupsync_client.cli.commands.init import Template

from .command_line import call, printed

COMMANDS = ["validate", "submit --dry-run"]
SPEED_FIELDS = {"shards", "adaptive_wait", "overlap_forward", "mirror_shards"}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "no-cluster"))
    monkeypatch.chdir(tmp_path)
    Path("digits.py").write_text("class Digits: ...\n")
    Path("short.yaml").write_text(manifest_text("workers: 7, backupWorkers: 1"))


def advised(line):
    """Run a command, and return the settings of its note as a user reads them."""
    result = call(line)
    assert result.exit_code == 0, result.output
    assert "to train faster" not in result.stdout
    advice = "".join(re.findall(r"note: to train faster, (.*)", result.stderr))
    return {name: yaml.safe_load(value) for name, value in re.findall(r"aggregation\.(\w+): (\w+)", advice)}


@pytest.mark.parametrize("command", COMMANDS)
def test_following_the_first_advice_once_gives_the_templates_speed_settings(command):
    manifest = yaml.safe_load(Path("short.yaml").read_text())
    manifest["spec"]["aggregation"] |= advised(f"{command} short.yaml")
    Path("followed.yaml").write_text(yaml.safe_dump(manifest))
    printed("init new --template program")

    followed = load_manifest(Path("followed.yaml"))
    template = load_manifest(Path("new/job.yaml")).spec.aggregation
    assert followed.spec.aggregation.model_dump(include=SPEED_FIELDS) == template.model_dump(
        include=SPEED_FIELDS
    )
    assert with_shards(followed, auto_shard_count(followed.spec)).spec.has_mirrors
    assert advised(f"{command} followed.yaml") == {}


@pytest.mark.parametrize("command", COMMANDS)
def test_the_note_has_each_caveat(command):
    note = call(f"{command} short.yaml").stderr
    assert mentions(" ".join(note.split()), "number of pods", "tiny model", "N + b", "shards: 1")


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("template", Template)
def test_no_template_gets_the_note(template, command):
    printed(f"init new --template {template}")
    assert advised(f"{command} new/job.yaml") == {}


def test_the_submitted_job_has_exactly_the_explicit_values():
    line = (
        "submit --dry-run -o json short.yaml --set aggregation.shards=1 --set aggregation.adaptiveWait=false"
    )
    assert advised(line) == {"overlapForward": True}
    *_, job = json.loads(printed(line))["items"]
    assert job["spec"]["aggregation"] == {
        "workers": 7,
        "backupWorkers": 1,
        "shards": 1,
        "adaptiveWait": False,
    }


def test_a_script_gets_no_note():
    Path("train.py").write_text("")
    assert advised("submit --dry-run --workers 7 --backup-workers 1 train.py") == {}
