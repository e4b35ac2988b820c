"""Each example's manifest works locally and on a cluster, and embeds its program."""

import importlib.util
from pathlib import Path

import pytest
import yaml

from backupsync.planner.kube.checkpoint_storage import checkpoint_location
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.names import program_name
from backupsync.spec import load_manifest, parse_manifest_file
from backupsync.spec.defaults import RULES, defaults_of, is_set
from backupsync.spec.job import NewJob
from backupsync.spec.worker_minimum import threshold_cause
from backupsync_client.cli.commands.init import Template, init

EXAMPLES = Path(__file__).parents[3] / "examples"
MANIFESTS = sorted(EXAMPLES.glob("*.yaml"))
FINETUNE = EXAMPLES / "finetune.yaml"
"""The one manifest that does not embed its program."""
manifests = pytest.mark.parametrize("path", MANIFESTS, ids=lambda path: path.stem)
manifests_with_code = pytest.mark.parametrize(
    "path", [path for path in MANIFESTS if path != FINETUNE], ids=lambda path: path.stem
)


def embedded(text, directory=EXAMPLES):
    spec = importlib.util.spec_from_file_location("embed", EXAMPLES / "embed.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.embedded(text, directory)


@manifests_with_code
def test_the_program_in_the_manifest_is_the_one_beside_it(path):
    text = path.read_text()
    assert embedded(text) == text, "regenerate with `make docs`"
    (config_map,) = parse_manifest_file(text).others
    module = (
        path.stem.removesuffix("_across").removesuffix("_sharded").removesuffix("_balanced").replace("-", "_")
    )
    program = path.with_name(f"{module}.py")
    assert config_map["data"] == {program.name: program.read_text()}


@manifests_with_code
def test_on_a_cluster_the_program_is_where_the_worker_looks_for_it(path):
    found = parse_manifest_file(path.read_text())
    (config_map,) = found.others
    assert found.job.spec.program.config_map == config_map["metadata"]["name"]
    assert config_map["metadata"]["name"] == program_name(found.job.metadata.name)


def test_the_manifest_without_its_program_says_how_to_create_the_config_map():
    name = load_manifest(FINETUNE).spec.program.config_map
    assert f"kubectl create configmap {name} --from-file=examples/finetune.py" in FINETUNE.read_text()


@manifests
def test_on_a_cluster_the_results_are_kept(path):
    assert checkpoint_location(expected_job(load_manifest(path)), "uid").durable


@pytest.mark.parametrize("name", ["digits", "gpt2", "finetune"])
def test_the_main_examples_have_the_settings_of_the_template(name, tmp_path):
    init(tmp_path, Template.PROGRAM, "first")
    template = load_manifest(tmp_path / "job.yaml").spec
    example = load_manifest(EXAMPLES / f"{name}.yaml").spec
    assert (example.aggregation, example.stragglers) == (template.aggregation, template.stragglers)


def test_on_a_cluster_the_template_gets_every_default(tmp_path):
    init(tmp_path, Template.PROGRAM, "first")
    job = expected_job(load_manifest(tmp_path / "job.yaml"))
    assert job.spec.aggregation.adaptive_wait
    assert defaults_of(job) == {
        "checkpoint.storage": "25Gi",
        "checkpoint.everySeconds": 300,
        "aggregation.droppedBatches": "Requeue",
        "aggregation.shards": "Auto",
        "aggregation.overlapForward": True,
        "aggregation.belowQuorum.policy": "Redistribute",
        "stragglers.mode": "Enforce",
    }


@pytest.mark.parametrize("template", Template)
def test_a_template_leaves_the_defaults_alone_and_keeps_its_results(template, tmp_path):
    init(tmp_path, template, "first")
    job = load_manifest(tmp_path / "job.yaml")
    assert [rule.path for rule in RULES if is_set(job.spec, rule.path)] == []
    assert checkpoint_location(expected_job(job), "uid").durable


def test_the_workers_of_the_slow_pod_job_request_as_much_cpu_as_its_shards():
    values = yaml.safe_load((EXAMPLES.parent / "charts/backupsync/values.yaml").read_text())
    (worker,) = load_manifest(EXAMPLES / "slow-pod.yaml").spec.worker.template["spec"]["containers"]
    shard_requests = values["shard"]["podDefaults"]["resources"]["requests"]
    assert worker["resources"]["requests"]["cpu"] == shard_requests["cpu"]


@manifests
def test_changing_the_mode_is_enough_to_turn_replacement_on(path):
    assert_can_enforce(path.read_text())


@pytest.mark.parametrize("template", Template)
def test_the_same_holds_for_the_templates_of_init(template, tmp_path):
    init(tmp_path, template, "first")
    assert_can_enforce((tmp_path / "job.yaml").read_text())


def assert_can_enforce(text):
    document = parse_manifest_file(text).document
    document["spec"].setdefault("stragglers", {})["mode"] = "Enforce"
    spec = NewJob.model_validate(document).spec
    uses_threshold = threshold_cause(spec.stragglers, spec.program, spec.aggregation) is not None
    assert uses_threshold or "minimumPeers" not in text
    assert spec.program.resumes or not spec.is_ddp


def test_only_changed_programs_are_embedded_again(tmp_path):
    (tmp_path / "a.py").write_text('x = 1\n\n\ndef f():\n    return "# end of a.py"\n')
    text = "data:\n  # a.py, by embed.py\n  a.py: |\n    old\n  # end of a.py\n  other: 1\n"
    new = embedded(text, tmp_path)
    assert new == (
        "data:\n  # a.py, by embed.py\n  a.py: |\n    x = 1\n\n\n    def f():\n"
        '        return "# end of a.py"\n  # end of a.py\n  other: 1\n'
    )
    assert embedded(new, tmp_path) == new
