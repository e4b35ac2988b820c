"""The CRD has descriptions, size bounds and valid printer columns."""

import re

import pytest

from .schemas import nodes


@pytest.fixture(scope="module")
def everything(schema):
    return dict(nodes(schema))


def test_every_field_has_a_description(everything):
    undescribed = {path for path, reported in everything.items() if not reported.get("description")}
    assert undescribed == {
        "metadata",
        "metadata.name",
        "spec.program.argv[]",
        "spec.program.requirements[]",
        "spec.training.optimizer.groups[].match[]",
        "spec.aggregation.outerOptimizer.groups[].match[]",
    }


def test_a_status_is_bounded(everything):
    """One job is one object, and etcd takes 1.5 MiB."""
    for path, reported in everything.items():
        if not path.startswith("status") or "x-kubernetes-int-or-string" in reported:
            continue
        if reported["type"] == "string":
            assert {"maxLength", "enum", "format"} & reported.keys(), path
        if reported["type"] == "array":
            assert reported["maxItems"] <= 1000, path
            assert "x-kubernetes-list-type" in reported, path


def test_conditions_are_a_map_by_type(everything):
    conditions = everything["status.conditions"]
    assert conditions["x-kubernetes-list-type"] == "map"
    assert conditions["x-kubernetes-list-map-keys"] == ["type"]


def test_printer_columns_and_scale_read_fields_that_exist(crd, everything):
    (version,) = crd["spec"]["versions"]
    scale = version["subresources"]["scale"]
    paths = [column["jsonPath"] for column in version["additionalPrinterColumns"]] + list(scale.values())
    known = everything.keys() | {"metadata.creationTimestamp"}
    for path in paths:
        assert re.sub(r"\[\?\(.*?\)\]", "[]", path).lstrip(".") in known, path
    assert [column["name"] for column in version["additionalPrinterColumns"]] == [
        "State", "Ready", "Workers", "Iteration", "Rate", "Remaining", "Slow", "Age", "Message",
    ]  # fmt: skip


def test_every_rule_says_what_is_wrong(everything):
    rules = [
        rule for reported in everything.values() for rule in reported.get("x-kubernetes-validations", [])
    ]
    assert len(rules) > 20
    assert all(rule["message"] for rule in rules)


def test_no_field_has_both_a_rule_and_a_default(everything):
    """The API server validates a default before it fills in nested defaults.

    It would reject the whole CRD, because `{}` has none of the fields that a rule reads.
    """
    beside = {
        path
        for path, reported in everything.items()
        if "x-kubernetes-validations" in reported and "default" in reported
    }
    assert beside == set()
