"""Every alert has a runbook whose commands exist."""

import re
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
RULES = yaml.safe_load((ROOT / "charts" / "backupsync" / "alerts" / "backupsync.yaml").read_text())
ALERTS = {rule["alert"]: rule for group in RULES["groups"] for rule in group["rules"]}
RUNBOOKS = ROOT / "docs" / "runbooks"
COMMANDS = set(
    re.findall(r"^## `backupsync ([\w-]+)", (ROOT / "docs/reference/cli.md").read_text(), re.MULTILINE)
)


@pytest.mark.parametrize("name", ALERTS)
def test_the_alert_has_a_severity_summary_and_description(name):
    rule = ALERTS[name]
    assert re.fullmatch(r"BackupSync[A-Z]\w+", name)
    assert rule["labels"]["severity"] in ("critical", "warning", "info")
    assert rule["annotations"].keys() == {"summary", "description"}


def test_there_is_one_runbook_for_each_alert():
    assert {path.stem for path in RUNBOOKS.glob("*.md")} == ALERTS.keys() | {"README"}


@pytest.mark.parametrize("name", ALERTS)
def test_the_runbook_has_the_severity_of_its_alert_and_commands_that_exist(name):
    text = (RUNBOOKS / f"{name}.md").read_text()
    assert ALERTS[name]["labels"]["severity"] in text
    assert set(re.findall(r"(?:^\$ |`)backupsync ([\w-]+)", text, re.MULTILINE)) <= COMMANDS
