"""The security page lists exactly the permissions that the chart grants."""

from pathlib import Path

import yaml

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "advanced" / "security-model.md"


def test_the_permissions_table_matches_the_rules():
    rules = yaml.safe_load((ROOT / "charts" / "backupsync" / "files" / "rbac-rules.yaml").read_text())
    granted = {
        (group or "core", resource): rule["verbs"]
        for rule in rules
        for group in rule["apiGroups"]
        for resource in rule["resources"]
    }
    lines = PAGE.read_text().partition("| group | resource |")[2].partition("\n\n")[0].splitlines()[2:]
    rows = [[cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines]
    assert {(group, resource): verbs.split(", ") for group, resource, verbs, _ in rows} == granted
