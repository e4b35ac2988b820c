"""Warnings about valid but suspicious templates, and the defaults that the operator adds."""

import json

import pytest
from kubernetes_fakes.pod_rendering import context_of, render, resource
from message_facts import mentions

from backupsync.planner.kube.template_validation import template_warnings
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_client.cli.validation import check_job
from backupsync_client.cluster.project_upload.program_configmap import with_program
from backupsync_client.cluster.submission import read_submission


def spec_of(role, *containers, **pod):
    return {role: {"template": {"spec": {"containers": list(containers), **pod}}}}


def warnings(spec):
    return [warning.message for warning in template_warnings(context_of(spec).job)]


@pytest.mark.parametrize("role", ["worker", "aggregator"])
@pytest.mark.parametrize("name", ["pytorch", "my-model"])
def test_a_template_without_the_roles_container_is_warned_of_by_name(role, name):
    other = {"name": name, "image": "mine"}
    (warning,) = warnings(spec_of(role, other))
    assert mentions(warning, f"spec.{role}.template", f"`{name}`", "sidecar")
    assert warnings(spec_of(role, other, {"name": role, "resources": {}})) == []


def test_a_worker_container_that_only_mounts_the_program_does_not_hide_a_trainer():
    worker = {"name": "worker", "volumeMounts": []}
    assert "`trainer`" in warnings(spec_of("worker", worker, {"name": "trainer"}, {"name": "proxy"}))[0]
    assert warnings(spec_of("worker", worker, {"name": "proxy"})) == []


def test_validate_submit_and_the_operator_all_warn(tmp_path):
    document = resource(spec_of("worker", {"name": "my-model", "image": "mine"}))
    manifest = tmp_path / "job.yaml"
    manifest.write_text(json.dumps(document | {"metadata": {"name": "digits"}}))
    (warning,) = warnings(document["spec"])
    assert warning in check_job(manifest, context_of(document["spec"]).job)[1]
    assert warning in read_submission(manifest, None, "default").note
    assert warnings(with_program(document, {"digits.py": b""})["spec"]) == [warning]


@pytest.mark.parametrize("role", ["worker", "aggregator"])
@pytest.mark.parametrize(
    ("pod", "policy"),
    [
        ({"hostNetwork": True}, "ClusterFirstWithHostNet"),
        ({"hostNetwork": True, "dnsPolicy": "ClusterFirst"}, "ClusterFirstWithHostNet"),
        ({"hostNetwork": True, "dnsPolicy": "None"}, "None"),
        ({"hostNetwork": False}, None),
    ],
)
def test_a_pod_on_the_hosts_network_resolves_services(role, pod, policy):
    assert render(ReplicaId(role, 0, 1), spec_of(role, **pod))["spec"].get("dnsPolicy") == policy


def test_workers_that_use_the_nodes_resolver_are_warned_of():
    assert "dnsPolicy = 'Default'" in warnings(spec_of("worker", dnsPolicy="Default"))[0]


def test_init_containers_leave_their_log_unless_they_say_otherwise():
    inits = [{"name": "fetch"}, {"name": "quiet", "terminationMessagePolicy": "File"}]
    rendered = render(ReplicaId("worker", 0, 1), spec_of("worker", initContainers=inits))["spec"][
        "initContainers"
    ]
    assert [c["terminationMessagePolicy"] for c in rendered] == ["FallbackToLogsOnError", "File"]
