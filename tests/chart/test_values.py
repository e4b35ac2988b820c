"""The chart's values are documented, validated by a schema, and consistent across file, schema and pages."""

import json
import runpy
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml
from helm import Refused

ROOT = Path(__file__).parents[2]
CHART = ROOT / "charts" / "backupsync"
README = runpy.run_path(str(ROOT / "charts" / "readme.py"))
VALUES = yaml.safe_load((CHART / "values.yaml").read_text())
PATHS = {value.path for value in README["described"]((CHART / "values.yaml").read_text())}
SCHEMA = json.loads((CHART / "values.schema.json").read_text())
KINDS = {bool: "boolean", int: "integer", float: "number", str: "string", list: "array", dict: "object"}


def at(path: str) -> dict[str, Any]:
    """The schema of one value."""
    found = SCHEMA
    for key in path.split("."):
        found = found["properties"][key]
    return found


def value(path: str, values: Any = VALUES) -> Any:
    for key in path.split("."):
        values = values[key]
    return values


def test_every_value_is_documented():
    assert set(README["leaves"](VALUES, PATHS)) == PATHS


@pytest.mark.parametrize("name", README["PAGES"])
def test_the_committed_page_is_up_to_date(name):
    assert (ROOT / name).read_text() == README["pages"]()[name], "run `python charts/readme.py`"


@pytest.mark.parametrize("path", sorted(PATHS))
def test_the_schema_knows_every_value_by_its_kind(path):
    reported, default = at(path), value(path)
    kinds = {part["type"] for part in reported.get("anyOf", [reported])}
    found = KINDS[type(default)]
    assert found in kinds or (found == "integer" and "number" in kinds)


def groups(reported: dict[str, Any], values: Any, path: str = ""):
    """Yield (path, schema, values) of every mapping with keys of its own."""
    if path in PATHS or not isinstance(values, dict):
        return
    yield path, reported, values
    for key, inside in values.items():
        yield from groups(reported["properties"][key], inside, f"{path}.{key}".lstrip("."))


def test_the_schema_knows_no_other_values_and_refuses_them():
    for path, reported, values in groups(SCHEMA, VALUES):
        assert reported["additionalProperties"] is False, path
        assert reported["properties"].keys() - {"global", "chief", "admissionPolicy"} == values.keys(), path


def test_values_for_a_chief_still_install_and_change_nothing(helm):
    of_an_old_release = {"chief": {"podDefaults": {"annotations": {"karpenter.sh/do-not-disrupt": "true"}}}}
    assert list(helm.template(of_an_old_release)) == list(helm.template({}))
    for values, is_noted in ((of_an_old_release, True), ({}, False)):
        output = helm.run("install", "backupsync", str(helm.chart), "--dry-run=client", values=values)
        assert ("chief.podDefaults is ignored" in output.partition("\nNOTES:")[2]) == is_noted


def test_the_value_for_the_admission_policy_still_installs_and_changes_nothing(helm):
    assert list(helm.template({"admissionPolicy": {"enabled": "auto"}})) == list(helm.template({}))


def test_everything_on_sets_every_value_to_something_else():
    everything = yaml.safe_load((ROOT / "tests" / "chart" / "everything.yaml").read_text())
    assert set(README["leaves"](everything, PATHS)) == PATHS
    same = {path for path in PATHS if value(path, everything) == value(path)}
    assert same == {
        "crds.enabled", "rbac.create", "rbac.aggregate", "serviceAccount.create", "image.digest",
        "worker.image.digest", "prometheus.image.digest", "podDisruptionBudget.enabled",
        "metrics.service.enabled", "networkPolicy.operator.enabled", "networkPolicy.defaultPolicies",
    }  # fmt: skip


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"replica": 2}, "additional properties 'replica' not allowed"),
        ({"replicas": "two"}, "at '/replicas': got string, want integer"),
        ({"watch": {"namespaces": ["Team_A"]}}, "at '/watch/namespaces/0'"),
        ({"image": {"digest": "abc"}}, "at '/image/digest'"),
        ({"operator": {"logFormat": "xml"}}, "at '/operator/logFormat'"),
        ({"metrics": {"podMonitor": {"renderMode": "perhaps"}}}, "at '/metrics/podMonitor/renderMode'"),
        ({"prometheus": {"url": "prometheus:9090"}}, "at '/prometheus/url'"),
        ({"prometheus": {"url": "http://user:word@prometheus"}}, "at '/prometheus/url'"),
        ({"prometheus": {"extraParams": {"query": "up"}}}, "at '/prometheus/extraParams/query'"),
        (
            {"prometheus": {"headers": {"authorization": "Bearer x"}}},
            "at '/prometheus/headers/authorization'",
        ),
        ({"prometheus": {"retention": "a week"}}, "at '/prometheus/retention'"),
        ({"jobs": {"podDefaults": {"nodeSelektor": {}}}}, "additional properties 'nodeSelektor' not allowed"),
        ({"worker": {"podDefaults": {"labels": {"a": 1}}}}, "at '/worker/podDefaults/labels/a': got number"),
        (
            {"aggregator": {"podDefaults": {"resources": {"limits": {"memory": "4 GB"}}}}},
            "at '/aggregator/podDefaults/resources/limits/memory'",
        ),
        (
            {"worker": {"podDefaults": {"tolerations": [{"key": "gpu", "operator": "Exist"}]}}},
            "at '/worker/podDefaults/tolerations/0/operator'",
        ),
    ],
    ids=str,
)
def test_a_wrong_value_is_named(helm, values, message):
    with pytest.raises(Refused, match="values don't meet the specifications") as caught:
        helm.template(values)
    assert message in str(caught.value)


def test_chart_and_project_have_the_same_version():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert chart["version"] == chart["appVersion"] == project["version"]
