"""Each alert fires when it should and only then, according to `promtool test rules`.

The cases are in situations/ALERT.yaml: input series, evaluation times and the expected alerts.
"""

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

HERE = Path(__file__).parent
RULES = HERE.parents[1] / "charts" / "backupsync" / "alerts" / "backupsync.yaml"
GROUPS = yaml.safe_load(RULES.read_text())["groups"]
ALERTS = {rule["alert"]: rule for group in GROUPS for rule in group["rules"]}
SHORT = {
    "@aggregator": 'namespace="team",job_name="digits",pod="digits-aggregator-1",role="aggregator"',
    "@observed": 'namespace="team",job_name="JobSet/digits",pod="digits-node-0-0-x",role="aggregator"',
    "@operator": 'namespace="system",pod="operator-a"',
    "@job": 'namespace="team",job_name="digits"',
}
LABELS = {
    "@aggregator": {
        "namespace": "team",
        "job_name": "digits",
        "pod": "digits-aggregator-1",
        "role": "aggregator",
    },
    "@operator": {"namespace": "system", "pod": "operator-a"},
    "@job": {"namespace": "team", "job_name": "digits"},
}
SITUATIONS = {path.stem: yaml.safe_load(path.read_text()) for path in sorted(HERE.glob("situations/*.yaml"))}
ALL = [(name, situation) for name, found in SITUATIONS.items() for situation in found]


def series(name: str, values: Any) -> dict[str, str]:
    for short, labels in SHORT.items():
        name = name.replace(short, labels)
    return {"series": name, "values": str(values)}


def fired(name: str, expected: dict[str, Any]) -> dict[str, Any]:
    rule = ALERTS[name]
    labels = LABELS.get(expected.get("of", ""), {}) | expected.get("labels", {})
    annotations = {
        "summary": expected["summary"],
        "description": expected.get("description", rule["annotations"]["description"]),
    }
    return {"exp_labels": rule["labels"] | labels, "exp_annotations": annotations}


def relevant_rules(name: str, situation: dict[str, Any]) -> dict[str, Any]:
    """Return the alert and every rule that reads a series of the situation. The rest have no input."""
    metrics = {key.partition("{")[0] for key in situation["series"]}

    def reads(rule: dict[str, Any]) -> bool:
        return rule["alert"] == name or not metrics.isdisjoint(re.findall(r"\w+", rule["expr"]))

    return {"groups": [group | {"rules": list(filter(reads, group["rules"]))} for group in GROUPS]}


def promtool_test(name: str, situation: dict[str, Any]) -> dict[str, Any]:
    checks = [
        {
            "alertname": name,
            "eval_time": at,
            "exp_alerts": [fired(name, expected) for expected in fires or []],
        }
        for at, fires in situation["at"].items()
    ]
    given = [series(key, values) for key, values in situation["series"].items()]
    test = {"interval": situation.get("interval", "30s"), "input_series": given, "alert_rule_test": checks}
    every = situation.get("evaluation_interval", "30s")
    return {"rule_files": ["rules.yaml"], "evaluation_interval": every, "tests": [test]}


def run_promtool(
    promtool: Path, directory: Path, name: str, situation: dict[str, Any]
) -> subprocess.CompletedProcess[str]:
    file = directory / "test.yaml"
    file.write_text(yaml.safe_dump(promtool_test(name, situation)))
    (directory / "rules.yaml").write_text(yaml.safe_dump(relevant_rules(name, situation)))
    command = [str(promtool), "test", "rules", str(file)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("name", "situation"), ALL, ids=[f"{name}: {situation['when']}" for name, situation in ALL]
)
def test_it_fires_where_it_should_and_nowhere_else(promtool, tmp_path, name, situation):
    done = run_promtool(promtool, tmp_path, name, situation)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_is_tested_firing_and_silent():
    assert SITUATIONS.keys() == ALERTS.keys()
    for name, found in SITUATIONS.items():
        outcomes = [bool(fires) for situation in found for fires in situation["at"].values()]
        assert {True, False} == set(outcomes), name
        silent_throughout = [s for s in found if not any(s["at"].values())]
        assert silent_throughout, f"{name}: no near-miss situation in which it stays silent"


def test_a_wrong_expectation_is_noticed(promtool, tmp_path):
    name, situation = next((n, s) for n, s in ALL if any(s["at"].values()))
    silenced = situation | {"at": {at: [] for at in situation["at"]}}
    assert run_promtool(promtool, tmp_path, name, silenced).returncode != 0


def test_the_rules_pass_prometheus_own_check(promtool):
    done = subprocess.run(
        [str(promtool), "check", "rules", str(RULES)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
