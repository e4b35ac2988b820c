"""The affinities that keep pods off suspected nodes, and off those of their predecessors."""

import copy
from dataclasses import replace
from typing import Any

import pytest
from kubernetes_fakes.pod_rendering import context_of, repelled_by

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent
from backupsync_operator.k8s.nodes import CONTROL_PLANE, CORDON, is_single_node
from backupsync_operator.render import pod
from backupsync_operator.render.scheduling import avoid_nodes, avoid_pods

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
ZONE = {"key": "zone", "operator": "In", "values": ["a"]}
OFF_N1 = {"key": "metadata.name", "operator": "NotIn", "values": ["n1"]}
OFF_N2 = {"key": "metadata.name", "operator": "NotIn", "values": ["n2"]}
CANDIDATE = MemberIntent(rank=1, attempt=2, candidate=True, avoid=("n1",))
PREDECESSOR = ReplicaId("worker", 1, 1)
NEIGHBORS = (ReplicaId("worker", 0, 1), ReplicaId("shard", 1, 1))


def affinity_of(
    intent: MemberIntent, spec: dict[str, Any] | None = None, on_n1=(PREDECESSOR, *NEIGHBORS)
) -> Any:
    """The affinity of the pod that `intent` asks for."""
    given = {"worker": {"template": {"spec": spec}}} if spec else None
    context = context_of(given, status=JobStatus(members=(intent,)))
    context = replace(context, pod_nodes=dict.fromkeys(on_n1, "n1"))
    rendered = pod(context, ReplicaId("worker", intent.rank, intent.attempt))
    return rendered["spec"].get("affinity")


def test_a_worker_that_avoids_no_node_gets_no_affinity():
    assert affinity_of(MemberIntent(rank=1, attempt=1)) is None


def test_a_surge_replica_must_avoid_its_predecessors_node_and_prefers_to_avoid_other_suspects():
    intent = MemberIntent(rank=1, attempt=2, candidate=True, avoid=("n1", "n2"))
    affinity = affinity_of(intent)
    assert repelled_by(affinity) == {PREDECESSOR}
    assert affinity["nodeAffinity"] == {PREFERRED: [{"weight": 100, "preference": {"matchFields": [OFF_N2]}}]}


def test_a_surge_replica_does_not_name_its_predecessors_node_which_karpenter_would_reject():
    assert list(affinity_of(CANDIDATE)) == ["podAntiAffinity"]


def test_without_its_predecessor_it_prefers_other_nodes_whatever_the_template_prefers():
    terms = [{"weight": 100, "preference": preference} for preference in ({"matchExpressions": [ZONE]}, {})]
    affinity = affinity_of(CANDIDATE, {"affinity": {"nodeAffinity": {PREFERRED: terms}}}, on_n1=NEIGHBORS)
    assert not repelled_by(affinity)
    assert [term["preference"] for term in affinity["nodeAffinity"][PREFERRED]] == [
        {"matchExpressions": [ZONE], "matchFields": [OFF_N1]},
        {},
        {"matchFields": [OFF_N1]},
    ]


def test_a_replacement_of_a_deleted_worker_only_prefers_to_avoid_nodes():
    intent = MemberIntent(rank=1, attempt=3, avoid=("n1",))
    preferred = [{"weight": 100, "preference": {"matchFields": [OFF_N1]}}]
    affinity = affinity_of(intent)
    assert list(affinity.pop("podAntiAffinity")) == [PREFERRED], "to the shard on that node"
    assert affinity == {"nodeAffinity": {PREFERRED: preferred}}


def test_the_templates_affinity_is_preserved():
    term = {"labelSelector": {"matchLabels": {"app": "database"}}, "topologyKey": "rack"}
    preference = {"weight": 1, "preference": {"matchExpressions": [ZONE]}}
    given = {
        "podAntiAffinity": {PREFERRED: [], REQUIRED: [term]},
        "nodeAffinity": {
            PREFERRED: [preference],
            REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [ZONE]}]},
        },
    }
    rendered = affinity_of(CANDIDATE, {"affinity": given})
    assert repelled_by(rendered) == {PREDECESSOR}
    rendered["podAntiAffinity"][REQUIRED].pop()
    assert rendered == given
    assert avoid_nodes(given, ["n1"])["nodeAffinity"][PREFERRED][:-1] == [preference]


@pytest.mark.parametrize("empty", [None, {}, {REQUIRED: None, PREFERRED: None}])
def test_what_the_template_leaves_empty_is_filled_in(empty):
    assert len(avoid_nodes({"nodeAffinity": empty}, ["n1"])["nodeAffinity"][PREFERRED]) == 1
    assert len(avoid_pods({"podAntiAffinity": empty}, [{}])["podAntiAffinity"][REQUIRED]) == 1


@pytest.mark.parametrize("wrong", ["text", 7, {"nodeAffinity": "text", "podAntiAffinity": "text"}])
def test_a_malformed_affinity_is_left_to_the_api_server(wrong):
    assert avoid_nodes(wrong, ["n1"]) == avoid_pods(wrong, [{}]) == wrong


def test_the_input_is_not_modified():
    preference = {"weight": 1, "preference": {"matchExpressions": [ZONE]}}
    given = {"nodeAffinity": {PREFERRED: [preference]}, "podAntiAffinity": {REQUIRED: [{}]}}
    before = copy.deepcopy(given)
    avoid_nodes(given, ["n1"], overrides=True)
    avoid_pods(given, [{}])
    assert given == before


@pytest.mark.parametrize(
    ("taints", "single"),
    [([], False), ([[]], True), ([[CONTROL_PLANE], []], True), ([[], []], False), ([[CORDON], []], False)],
)
def test_a_cluster_has_a_single_node_if_all_others_belong_to_the_control_plane(taints, single):
    nodes = {f"n{i}": {"spec": {"taints": [{"key": key} for key in keys]}} for i, keys in enumerate(taints)}
    assert is_single_node(nodes) == single


def test_a_replacement_of_a_deleted_worker_prefers_another_suspected_node_to_its_old_one():
    both, old = affinity_of(MemberIntent(rank=1, attempt=3, avoid=("n1", "n2")))["nodeAffinity"][PREFERRED]
    assert (len(both["preference"]["matchFields"]), old["preference"]["matchFields"]) == (2, [OFF_N1])
