"""Node affinity that keeps pods off suspected nodes."""

from typing import Any

import pytest
from pod_rendering import context_of

from backupsync.lifecycle.types import JobStatus, MemberIntent, ReplicaId
from backupsync_operator.k8s.nodes import CONTROL_PLANE, CORDON, is_single_node
from backupsync_operator.render import pod
from backupsync_operator.render.scheduling import avoid_nodes

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
ZONE = {"key": "zone", "operator": "In", "values": ["a"]}
OFF_N1 = {"key": "metadata.name", "operator": "NotIn", "values": ["n1"]}
OFF_N2 = {"key": "metadata.name", "operator": "NotIn", "values": ["n2"]}


def affinity_of(intent: MemberIntent, spec: dict[str, Any] | None = None) -> Any:
    """The affinity of the pod that `intent` asks for."""
    given = {"worker": {"template": {"spec": spec}}} if spec else None
    context = context_of(given, status=JobStatus(members=(intent,)))
    rendered = pod(context, ReplicaId("worker", intent.rank, intent.attempt))
    return rendered["spec"].get("affinity")


def test_a_worker_that_avoids_no_node_gets_no_affinity():
    assert affinity_of(MemberIntent(rank=1, attempt=1)) is None


def test_a_surge_replica_must_avoid_its_predecessors_node_and_prefers_to_avoid_other_suspects():
    intent = MemberIntent(rank=1, attempt=2, candidate=True, avoid=("n1", "n2"))
    required = {"nodeSelectorTerms": [{"matchFields": [OFF_N1]}]}
    preferred = [{"weight": 100, "preference": {"matchFields": [OFF_N2]}}]
    assert affinity_of(intent) == {"nodeAffinity": {REQUIRED: required, PREFERRED: preferred}}
    rendered = avoid_nodes(None, ["n1", "n2"], required=True)
    assert rendered["nodeAffinity"][REQUIRED] == {"nodeSelectorTerms": [{"matchFields": [OFF_N1, OFF_N2]}]}


def test_a_replacement_of_a_deleted_worker_only_prefers_to_avoid_nodes():
    intent = MemberIntent(rank=1, attempt=3, avoid=("n1",))
    preferred = [{"weight": 100, "preference": {"matchFields": [OFF_N1]}}]
    assert affinity_of(intent) == {"nodeAffinity": {PREFERRED: preferred}}


def test_the_templates_affinity_is_preserved():
    preferences = {
        "podAntiAffinity": {PREFERRED: []},
        "nodeAffinity": {
            PREFERRED: [{"weight": 1, "preference": {"matchExpressions": [ZONE]}}],
            REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [ZONE]}, {"matchFields": [OFF_N2]}]},
        },
    }
    rendered = affinity_of(
        MemberIntent(rank=1, attempt=2, candidate=True, avoid=("n1",)), {"affinity": preferences}
    )
    assert rendered["podAntiAffinity"] == preferences["podAntiAffinity"]
    assert rendered["nodeAffinity"][PREFERRED] == preferences["nodeAffinity"][PREFERRED]
    assert rendered["nodeAffinity"][REQUIRED]["nodeSelectorTerms"] == [
        {"matchExpressions": [ZONE], "matchFields": [OFF_N1]},
        {"matchFields": [OFF_N2, OFF_N1]},
    ]
    preferred = avoid_nodes(preferences, ["n1"], required=False)["nodeAffinity"][PREFERRED]
    assert [term["weight"] for term in preferred] == [1, 100]


def test_an_empty_term_still_matches_no_node():
    terms = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{}, {"matchExpressions": []}]}}}
    assert avoid_nodes(terms, ["n1"], required=True) == terms


@pytest.mark.parametrize("empty", [None, {}, {"nodeAffinity": None}, {"nodeAffinity": {REQUIRED: None}}])
def test_what_the_template_leaves_empty_is_filled_in(empty):
    rendered = avoid_nodes(empty, ["n1"], required=True)
    assert rendered["nodeAffinity"][REQUIRED] == {"nodeSelectorTerms": [{"matchFields": [OFF_N1]}]}


@pytest.mark.parametrize(
    "wrong", ["text", 7, {"nodeAffinity": "text"}, {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": ["x"]}}}]
)
def test_a_malformed_affinity_is_left_to_the_api_server(wrong):
    assert avoid_nodes(wrong, ["n1"], required=True) == wrong


def test_the_input_is_not_modified():
    terms = [{"matchExpressions": [ZONE]}]
    given: dict[str, Any] = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}
    avoid_nodes(given, ["n1"], required=True)
    assert given == {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [ZONE]}]}}}


@pytest.mark.parametrize(
    ("taints", "single"),
    [([], False), ([[]], True), ([[CONTROL_PLANE], []], True), ([[], []], False), ([[CORDON], []], False)],
)
def test_a_cluster_has_a_single_node_if_all_others_belong_to_the_control_plane(taints, single):
    nodes = {f"n{i}": {"spec": {"taints": [{"key": key} for key in keys]}} for i, keys in enumerate(taints)}
    assert is_single_node(nodes) == single
