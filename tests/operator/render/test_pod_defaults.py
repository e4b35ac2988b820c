"""Operator-wide defaults for the pods of jobs."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from kubernetes_fakes.pod_rendering import container, context_of, environment

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync_operator.render import pod
from backupsync_operator.render.pod_defaults import PodDefaults
from backupsync_operator.settings import Settings

WORKER = ReplicaId("worker", 0, 1)
SPREAD = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
DEFAULTS = {
    "labels": {"team": "platform", "cost": "7", names.RANK_LABEL: "99"},
    "annotations": {"note": "platform", "safe": "no"},
    "priorityClassName": "batch",
    "nodeSelector": {"pool": "ml"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "imagePullSecrets": [{"name": "registry"}],
    "topologySpreadConstraints": [SPREAD],
    "resources": {"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {"memory": "4Gi"}},
}
"""In the form in which the chart passes them."""


def rendered(
    spec: dict[str, Any] | None = None,
    marks: dict[str, Any] | None = None,
    metadata: dict[str, Any] | None = None,
    status: JobStatus | None = None,
) -> dict[str, Any]:
    """Render a worker pod with every default set.

    `spec` and `marks` go into the template, and `metadata` into the job.
    """
    template = {"spec": spec or {}, "metadata": marks or {}}
    context = context_of({"worker": {"template": template}}, metadata, status)
    defaults: dict[Role, PodDefaults] = {"worker": PodDefaults.model_validate(DEFAULTS)}
    return pod(replace(context, defaults=defaults | {"aggregator": PodDefaults()}), WORKER)


def test_unset_fields_get_the_defaults() -> None:
    result = rendered()
    spec = result["spec"]
    for field in ("priorityClassName", "nodeSelector"):
        assert spec[field] == DEFAULTS[field]
    for field in ("tolerations", "imagePullSecrets"):
        assert list(spec[field]) == DEFAULTS[field]
    assert container(result, "worker")["resources"] == DEFAULTS["resources"]
    assert result["metadata"]["annotations"] == DEFAULTS["annotations"]
    labels = result["metadata"]["labels"]
    assert (labels["team"], labels["cost"], labels[names.RANK_LABEL]) == ("platform", "7", "0")


def test_workers_of_one_job_are_spread() -> None:
    (spread,) = rendered()["spec"]["topologySpreadConstraints"]
    assert spread.items() >= SPREAD.items()
    chosen = spread["labelSelector"]["matchLabels"]
    assert chosen == {names.UID_LABEL: "u-1", names.ROLE_LABEL: "worker"}
    assert chosen.items() <= rendered()["metadata"]["labels"].items()


def test_a_node_affinity_disables_the_default_spread() -> None:
    preference = {"weight": 1, "preference": {"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}}
    own = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [preference]}}
    assert "topologySpreadConstraints" not in rendered({"affinity": own})["spec"]


@pytest.mark.parametrize("candidate", [False, True])
def test_avoiding_a_suspected_node_disables_the_default_spread(candidate: bool) -> None:
    member = MemberIntent(rank=0, attempt=1, candidate=candidate, avoid=("node1",))
    result = rendered(status=JobStatus(members=(member,)))["spec"]
    assert "nodeAffinity" in result["affinity"]
    assert "topologySpreadConstraints" not in result


@pytest.mark.parametrize(
    ("field", "own"),
    [
        ("priorityClassName", "urgent"),
        ("nodeSelector", {"gpu": "a100"}),
        ("nodeSelector", {}),
        ("tolerations", [{"key": "spot", "operator": "Exists"}]),
        ("tolerations", []),
        ("imagePullSecrets", [{"name": "mine"}]),
        ("topologySpreadConstraints", []),
    ],
)
def test_a_field_of_the_template_takes_precedence(field: str, own: Any) -> None:
    assert rendered({field: own})["spec"][field] == own


def test_labels_and_annotations_merge_by_key() -> None:
    result = rendered(
        marks={"labels": {"cost": "0"}},
        metadata={"labels": {"team": "job"}, "annotations": {"safe": "yes"}},
    )["metadata"]
    assert (result["labels"]["team"], result["labels"]["cost"]) == ("job", "0")
    assert result["annotations"] == {"note": "platform", "safe": "yes"}


@pytest.mark.parametrize(
    ("own", "result"),
    [
        (
            {"limits": {"nvidia.com/gpu": 1}},
            {"requests": {"cpu": "2", "memory": "1Gi"}, "limits": {"memory": "4Gi", "nvidia.com/gpu": 1}},
        ),
        ({"limits": {"memory": "512Mi"}}, {"requests": {"cpu": "2"}, "limits": {"memory": "512Mi"}}),
        ({"requests": {"memory": "8Gi"}}, {"requests": {"cpu": "2", "memory": "8Gi"}}),
    ],
    ids=str,
)
def test_a_resource_that_the_container_sets_gets_no_default(
    own: dict[str, Any], result: dict[str, Any]
) -> None:
    found = container(rendered({"containers": [{"name": "worker", "resources": own}]}), "worker")
    assert found["resources"] == result


def test_resources_of_the_pod_as_a_whole_are_not_contradicted() -> None:
    result = rendered({"resources": {"limits": {"memory": "512Mi"}}})
    assert "resources" not in container(result, "worker")


def test_a_worker_has_threads_for_the_cpus_that_it_is_given() -> None:
    assert environment(rendered(), WorkerLaunch).threads == 2


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"nodeSelektor": {}}', "BACKUPSYNC_WORKER_PODS nodeSelektor: Extra inputs"),
        ('{"labels": {"a": 1}}', r"BACKUPSYNC_WORKER_PODS labels.a: .*string"),
        ("{", "BACKUPSYNC_WORKER_PODS: "),
    ],
)
def test_an_invalid_default_is_reported_by_its_variable_name(text: str, message: str) -> None:
    needed = {"BACKUPSYNC_WORKER_IMAGE": "w", "BACKUPSYNC_AGGREGATOR_IMAGE": "a"}
    with pytest.raises(BackupSyncError, match=message):
        Settings.from_environment(
            {**needed, "BACKUPSYNC_LEASE_NAMESPACE": "x", "BACKUPSYNC_WORKER_PODS": text}
        )


def test_changed_defaults_do_not_affect_running_pods(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
        before = cluster.pods()
        async with cluster.operator(worker_pods=PodDefaults(node_selector={"pool": "new"})):
            await cluster.quiet()
            assert cluster.pods() == before
            await cluster.kubelet.exit("digits-worker-1-1", 1, "a crash")
            await cluster.until("its successor", lambda: "digits-worker-1-2" in cluster.pods())
        assert before < cluster.pods()
        result = cluster.api.get("pods", "digits-worker-1-2")
        assert result is not None
        assert result["spec"]["nodeSelector"] == {"pool": "new"}

    run(body)
