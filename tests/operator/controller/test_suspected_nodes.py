"""Which suspected nodes new pods avoid, and how."""

from dataclasses import replace

import pytest
from documents import Object
from kubernetes_fakes.pod_rendering import context_of

from backupsync.planner.kube.suspicions import StoredSuspicion
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent
from backupsync.planner.stragglers.remediation_history import MAX_NODES
from backupsync_operator.controller.suspected_nodes import suspects
from backupsync_operator.k8s.nodes import KARPENTER_LABEL
from backupsync_operator.render import pod
from backupsync_operator.render.pod_defaults import PodDefaults

PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
SPREAD = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}
WORKER = ReplicaId("worker", 0, 1)
DDP = {"program": {"module": "a.b", "ddp": True}, "training": {}}


def suspicion(node: str, job: str = "a", at: float = 0.0) -> StoredSuspicion:
    return StoredSuspicion(node=node, job=f"lab/{job}", uid=job, found_at=at, expires_at=at + 100)


def off(*nodes: str) -> Object:
    fields = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]
    return {"weight": 100, "preference": {"matchFields": fields}}


def test_nodes_that_more_jobs_suspect_come_first_and_then_the_latest():
    found = [suspicion("n1", at=1), suspicion("n2"), suspicion("n2", "b"), suspicion("n3", at=2)]
    assert suspects(found, {}) == ("n2", "n3", "n1")


def test_the_number_of_avoided_nodes_is_limited():
    assert len(suspects([suspicion(f"n{i}") for i in range(MAX_NODES + 5)], {})) == MAX_NODES


def test_a_node_that_has_left_the_cluster_is_not_named():
    assert suspects([suspicion("gone"), suspicion("n1")], {"n1": {"metadata": {}}}) == ("n1",)


def test_no_node_is_named_where_that_would_keep_karpenter_from_adding_one():
    nodes = {"n1": {"metadata": {}}, "n2": {"metadata": {"labels": {KARPENTER_LABEL: "default"}}}}
    assert suspects([suspicion("n1")], nodes) == ()


@pytest.mark.parametrize(
    ("spec", "role"),
    [
        ({}, "worker"),
        ({}, "aggregator"),
        ({"aggregation": {"workers": 2, "shards": 2}}, "shard"),
        (DDP, "worker"),
        (DDP, "aggregator"),
    ],
)
def test_every_first_pod_gets_one_more_preference_and_nothing_else(spec, role):
    context = context_of(spec)
    usual = pod(context, ReplicaId(role, 0, 1))["spec"]
    avoiding = pod(replace(context, suspected=("n1", "n2")), ReplicaId(role, 0, 1))["spec"]
    expected = usual.get("affinity", {}) | {"nodeAffinity": {PREFERRED: [off("n1", "n2")]}}
    assert avoiding == usual | {"affinity": expected}


def test_a_replacement_names_each_node_once():
    status = JobStatus(members=(MemberIntent(rank=0, attempt=1, avoid=("n1",)),))
    context = replace(context_of(status=status), suspected=("n1", "n2"))
    assert pod(context, WORKER)["spec"]["affinity"]["nodeAffinity"][PREFERRED] == [off("n1"), off("n2")]


def spread_of(default: Object, template: Object | None = None) -> list[Object]:
    """Return the spread of a first worker of five, while a node is suspected."""
    spec = {
        "aggregation": {"workers": 4, "backupWorkers": 1},
        "worker": {"template": {"spec": template or {}}},
    }
    defaults = {"worker": PodDefaults(topology_spread_constraints=(default,)), "aggregator": PodDefaults()}
    context = replace(context_of(spec), defaults=defaults, suspected=("n1",))
    return pod(context, WORKER)["spec"]["topologySpreadConstraints"]


def test_the_default_spread_stays_but_counts_for_less_than_the_suspicion():
    default = dict(SPREAD)
    assert [constraint["maxSkew"] for constraint in spread_of(default)] == [10]
    assert default == SPREAD, "the operator's defaults are shared by all jobs"


def test_a_required_spread_and_that_of_the_template_are_unchanged():
    required = SPREAD | {"whenUnsatisfiable": "DoNotSchedule"}
    assert [constraint["maxSkew"] for constraint in spread_of(required)] == [1]
    assert spread_of(SPREAD, {"topologySpreadConstraints": [SPREAD]}) == [SPREAD]
