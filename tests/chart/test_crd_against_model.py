"""The CRD matches the model, so the API server and `backupsync run` validate a manifest identically."""

import json
import re
import runpy
from pathlib import Path

import pytest
import yaml

from backupsync.planner.kube.names import GROUP, PLURAL, VERSION
from backupsync.spec import defaults, parse_manifest
from backupsync.spec.job import API_VERSION, KIND
from backupsync.spec.storage import SIZE_PATTERN
from support.cross_field_rules import CROSS_FIELD, SMALL, problems
from support.manifest import merged

from .schemas import defaulted, facts, model_schema, nodes

MODEL = dict(nodes(model_schema()["properties"]["spec"]))
TEMPLATES = {f"{role}.template" for role in ("worker", "aggregator", "shard", "chief")}
TEMPLATES |= {"checkpoint.volumeClaimTemplate"}
"""The model takes any mapping with these two keys; the CRD spells them out, and passes what is inside."""
OPEN = {"program.args", "training.optimizer", "training.optimizer.groups[]", "training.schedule"}
OPEN |= {"aggregation.outerOptimizer", "aggregation.outerOptimizer.groups[]"}
"""Fields that hold user-defined keywords or those of torch classes."""
REQUIRED_BY_RULE = {"": ["training"], "training": ["batchSize"]}
"""Fields that a DDP job does not need."""
SMALLEST = """
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: smallest}
spec:
  program: {script: train.py}
  aggregation: {workers: 2}
  training: {epochs: 1, batchSize: 8, optimizer: {lr: 1}, schedule: {name: StepLR}, warmup: {examples: 8}}
"""


@pytest.fixture(scope="module")
def spec(schema):
    return dict(nodes(schema["properties"]["spec"]))


def test_the_committed_crd_is_up_to_date():
    maker = runpy.run_path(str(Path(__file__).parents[2] / "charts" / "crd.py"))
    assert maker["CRD"].read_text(encoding="utf-8") == maker["text"](), "run `make docs`"


def test_the_crd_knows_the_fields_of_the_model_and_no_others(spec):
    inside = {path for path in spec if any(path.startswith(f"{t}.") for t in TEMPLATES)}
    assert inside == {f"{t}.{part}" for t in TEMPLATES for part in ("metadata", "spec")}
    assert spec.keys() - inside == MODEL.keys()


@pytest.mark.parametrize("path", MODEL)
def test_a_field_is_described_bounded_and_defaulted_alike(path, spec):
    ours, theirs = facts(MODEL[path]), facts(spec[path])
    if path in TEMPLATES:
        assert theirs.pop("names") == ["metadata", "spec"]
        assert ours.pop("names") == []
    theirs["required"] = sorted(theirs["required"] + REQUIRED_BY_RULE.get(path, []))
    assert theirs == ours
    assert theirs["description"] or path.endswith(
        (".groups[].match[]", "program.argv[]", "program.requirements[]")
    )


@pytest.mark.parametrize("path", MODEL)
def test_what_the_model_leaves_open_is_not_pruned(path, spec):
    open_in_model = MODEL[path].get("additionalProperties") is True
    assert open_in_model == (path in OPEN | TEMPLATES)
    holders = [f"{path}.metadata", f"{path}.spec"] if path in TEMPLATES else [path]
    for holder in holders:
        assert spec[holder].get("x-kubernetes-preserve-unknown-fields", False) == open_in_model


def test_an_integer_without_a_bound_is_one_of_64_bits(spec):
    unbounded = {
        p for p, reported in spec.items() if reported.get("type") == "integer" and "maximum" not in reported
    }
    assert {p for p, reported in spec.items() if reported.get("format") == "int64"} == unbounded


def test_the_crd_accepts_the_sizes_that_the_model_does(spec):
    (check,) = spec["checkpoint.storage"]["x-kubernetes-validations"]
    assert check["rule"] == f"self.matches('{SIZE_PATTERN}')"


def test_the_api_server_fills_in_what_the_model_does(schema):
    job = parse_manifest(SMALLEST)
    filled = defaulted(schema["properties"]["spec"], yaml.safe_load(SMALLEST)["spec"])
    assert "everyIterations" not in filled["checkpoint"], "everySeconds could not replace a stored default"
    filled["checkpoint"]["everyIterations"] = 100
    filled["aggregation"]["belowQuorum"]["policy"] = "Wait"
    filled["stragglers"]["mode"] = "Observe"
    assert filled == job.spec.model_dump(mode="json", by_alias=True, exclude_none=True)


def test_the_crd_fills_in_only_fields_that_the_images_of_f588b6e8_know(spec):
    """A default of the CRD would reach the pods of a running job, whose images refuse an unknown field."""
    known = Path(__file__).parents[1] / "versions" / "data" / "f588b6e8" / "crd-defaults.txt"
    filled = {path for path, field in spec.items() if "default" in field}
    assert filled <= set(known.read_text().split()), "give a new field the default None, or a default_factory"
    assert filled.isdisjoint(rule.path for rule in defaults.RULES)


def test_a_filled_in_manifest_is_the_same_job(schema):
    document = yaml.safe_load(SMALLEST)
    document["spec"] = defaulted(schema["properties"]["spec"], document["spec"])
    assert parse_manifest(json.dumps(document)) == parse_manifest(SMALLEST)


def test_the_crd_has_the_names_that_operator_and_cli_use(crd):
    names, (version,) = crd["spec"]["names"], crd["spec"]["versions"]
    assert f"{crd['spec']['group']}/{version['name']}" == f"{GROUP}/{VERSION}" == API_VERSION
    assert (names["plural"], names["kind"]) == (PLURAL, KIND)
    assert crd["metadata"]["name"] == f"{PLURAL}.{GROUP}"


@pytest.mark.parametrize("case", CROSS_FIELD)
def test_a_cross_field_rule_has_the_models_wording(case, schema):
    """e2e compares with the API server's answer. This finds a rewording without a cluster."""
    (message,) = problems(merged(SMALL, {"spec": CROSS_FIELD[case].bad}))
    rules = [rule for _, node in nodes(schema) for rule in node.get("x-kubernetes-validations", ())]
    assert any(re.fullmatch(_message_pattern(rule), message) for rule in rules), message


def _message_pattern(rule):
    """Return a regular expression for the message that the API server builds from a rule."""
    if "messageExpression" not in rule:
        return re.escape(rule["message"])
    text = re.match(r"""(["'])(.*?)\1""", rule["messageExpression"])[2]
    return ".+".join(map(re.escape, re.split("%[sd]", text)))
