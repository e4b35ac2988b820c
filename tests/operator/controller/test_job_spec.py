"""Parsing and validating a custom resource."""

import pytest
from kubernetes_fakes.pod_rendering import resource
from message_facts import mentions

from backupsync_operator.controller.job_spec import InvalidSpec, job_of
from backupsync_operator.render.pod_defaults import PodDefaults


def problems(overrides: dict[str, object]) -> list[str]:
    return refused(resource(overrides))


def refused(made: dict[str, object]) -> list[str]:
    with pytest.raises(InvalidSpec) as caught:
        job_of(made)
    return caught.value.problems


def test_server_side_metadata_is_ignored():
    made = resource(
        metadata={"managedFields": [{"manager": "kubectl"}], "finalizers": ["x"], "labels": {"a": "b"}}
    )
    made["status"] = {"memory": {}}
    job = job_of(made)
    assert (job.metadata.name, job.metadata.namespace, job.metadata.labels) == ("digits", "lab", {"a": "b"})


def test_numbers_are_read_as_the_api_server_writes_them():
    training = {"iterations": 1, "batchSize": 8, "optimizer": {"lr": 1, "weight_decay": 1e-05}}
    job = job_of(resource({"training": training}))
    assert job.spec.training.optimizer.lr == 1.0
    assert job.spec.training.optimizer.keywords == {"weight_decay": 1e-05}


def test_all_problems_are_reported_at_once():
    message = problems({"aggregation": {"workers": "4", "backupWorkers": -1}, "checkpoint": {"every": 1}})
    assert len(message) == 3
    assert any("spec.aggregation.workers" in line for line in message)
    assert any("everyIterations" in line for line in message)


@pytest.mark.parametrize("spec", [None, [], "x", {}])
def test_a_malformed_spec_is_reported(spec):
    assert refused({**resource(), "spec": spec})


def test_an_invalid_quantity_is_refused_before_a_pod_is_rendered():
    container = {"name": "worker", "resources": {"limits": {"cpu": "many"}}}
    (problem,) = problems({"worker": {"template": {"spec": {"containers": [container]}}}})
    assert mentions(problem, "containers[0].resources.limits.cpu", "many", "500m")


def test_the_operators_default_resources_must_be_quantities():
    with pytest.raises(ValueError, match="'4 GB' is not a quantity"):
        PodDefaults(resources={"limits": {"memory": "4 GB"}})


def test_settings_that_are_invalid_only_on_a_cluster():
    assert "Ipc" in problems({"aggregation": {"workers": 1, "wire": {"transport": "Ipc"}}})[0]
    assert "wire.port = 8080" in problems({"aggregation": {"workers": 1, "wire": {"port": 8080}}})[0]
    assert "/data" in problems({"checkpoint": {"path": "/data"}})[0]


@pytest.mark.parametrize(
    ("template", "field"),
    [
        ({"spec": []}, "spec.worker.template"),
        ({"spec": {"containers": {"name": "worker"}}}, "template.spec.containers"),
        ({"spec": {"containers": ["worker"]}}, "template.spec.containers[0]"),
        ({"spec": {"containers": [{"image": "x"}]}}, "template.spec.containers[0].name"),
        ({"spec": {"containers": [{"name": "worker", "env": {"A": "b"}}]}}, "containers[0].env"),
        ({"spec": {"containers": [{"name": "worker", "env": ["A=b"]}]}}, "containers[0].env[0]"),
        ({"spec": {"containers": [{"name": "worker", "image": 3}]}}, "containers[0].image"),
        ({"spec": {"containers": [{"name": "worker", "resources": {"limits": "2"}}]}}, "resources.limits"),
        ({"spec": {"volumes": "x"}}, "template.spec.volumes"),
        ({"spec": {"securityContext": []}}, "template.spec.securityContext"),
        ({"metadata": {"labels": {"a": 1}}}, "template.metadata.labels.a"),
        ({"metadata": {"annotations": []}}, "template.metadata.annotations"),
    ],
)
def test_a_malformed_template_is_rejected_with_its_field_name(template, field):
    message = problems({"worker": {"template": template}})
    assert [line for line in message if field in line], message


@pytest.mark.parametrize(
    "template", [{}, {"spec": {}}, {"metadata": {}}, {"spec": {"containers": None, "volumes": None}}]
)
def test_an_empty_template_is_no_template(template):
    assert job_of(resource({"worker": {"template": template}})).spec.worker.template == template


def test_a_name_that_is_invalid_for_a_service_is_reported():
    (message,) = refused(resource(metadata={"name": "1a"}))
    assert mentions(message, "metadata.name = 1a", "letter")


def test_oversized_args_are_reported():
    program = {"entrypoint": "digits:Digits"}
    job_of(resource({"program": {**program, "args": {"x": "a" * 90_000}}}))
    (message,) = problems({"program": {**program, "args": {"x": "a" * 1_000_000}}})
    assert mentions(message, "spec.program.args", "1000009", "98304")
