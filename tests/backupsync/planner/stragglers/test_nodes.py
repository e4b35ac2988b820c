"""Node suspicion grows, decays and is bounded, and applies only if nodes are known."""

import pytest
from msgspec import structs

from backupsync.planner.stragglers.remediation_history import (
    HALF_LIFE_SECONDS,
    MAX_NODES,
    avoided_nodes,
    weight_of,
    with_suspicion,
    with_suspicions,
)
from backupsync.planner.stragglers.types import JobView, MemberView, RankRecord, StragglerHistory

SCENE = JobView(workers=4, backups=2)
EMPTY = StragglerHistory()


def test_suspicion_grows_and_halves():
    once = with_suspicion(EMPTY, "a", now=0.0)
    twice = with_suspicion(once, "a", now=HALF_LIFE_SECONDS)
    assert [(n.node, weight_of(n, HALF_LIFE_SECONDS)) for n in twice.nodes] == [("a", 1.5)]
    assert weight_of(twice.nodes[0], 2 * HALF_LIFE_SECONDS) == 0.75


@pytest.mark.parametrize(("stragglers", "hours"), [(1, 2), (2, 3)])
def test_how_long_a_node_is_avoided(stragglers, hours):
    history = EMPTY
    for _ in range(stragglers):
        history = with_suspicion(history, "a", now=0.0)
    assert avoided_nodes(SCENE, history, "", hours * 3600 - 1) == ("a",)
    assert avoided_nodes(SCENE, history, "", hours * 3600) == ()


def test_the_own_node_comes_first_and_then_the_most_suspected():
    history = with_suspicion(with_suspicion(with_suspicion(EMPTY, "b", 0.0), "c", 0.0), "c", 0.0)
    scene = structs.replace(SCENE, suspect_nodes=("d", "b"))
    assert avoided_nodes(scene, history, "a", 10.0) == ("a", "c", "b", "d")
    assert avoided_nodes(scene, history, "b", 10.0) == ("b", "c", "d")


def test_a_cleared_node_is_forgotten():
    history = with_suspicion(with_suspicion(EMPTY, "a", 0.0), "a", 3600.0, weight=-1.0)
    assert history.nodes == ()


@pytest.mark.parametrize(
    ("node", "places"), [("b", ("a", "b")), ("a", ())], ids=["it is slow elsewhere too", "it has recovered"]
)
def test_a_worker_that_clears_its_node_leaves_the_suspicion_from_another_straggler(node, places):
    record = RankRecord(rank=0, attempt=1, places=("a",))
    before = structs.replace(with_suspicion(with_suspicion(EMPTY, "a", 0.0), "a", 0.0), ranks=(record,))
    after = structs.replace(before, ranks=(structs.replace(record, places=places),))
    scene = structs.replace(SCENE, members=(MemberView(rank=0, attempt=1, node=node),))
    history = with_suspicions(scene, before, after, 0.0, verdicts={})
    assert [(suspicion.node, suspicion.weight) for suspicion in history.nodes] == [("a", 1.0)]


def test_only_new_evidence_changes_the_time_of_a_suspicion():
    twice = with_suspicion(with_suspicion(EMPTY, "a", 0.0), "a", 10.0, evidence="worker 2 is slow")
    partly_withdrawn = with_suspicion(twice, "a", 20.0, weight=-1.0)
    much_later = with_suspicion(partly_withdrawn, "b", 10 * HALF_LIFE_SECONDS)
    assert [(n.node, n.at, n.evidence) for n in much_later.nodes] == [
        ("b", 10 * HALF_LIFE_SECONDS, ""),
        ("a", 10.0, "worker 2 is slow"),
    ]


def test_the_number_of_remembered_and_avoided_nodes_is_bounded():
    history = EMPTY
    for n in range(3 * MAX_NODES):
        history = with_suspicion(history, f"node-{n:02}", float(n))
    assert len(history.nodes) == MAX_NODES
    assert history.nodes[0].node == f"node-{3 * MAX_NODES - 1}"  # the newest weigh most
    assert len(avoided_nodes(SCENE, history, "mine", 60.0)) == MAX_NODES


def test_where_nodes_are_unknown_none_is_avoided():
    history = with_suspicion(EMPTY, "a", 0.0)
    scene = structs.replace(SCENE, nodes_known=False, suspect_nodes=("b",))
    assert avoided_nodes(scene, history, "c", 0.0) == ()
    assert with_suspicion(EMPTY, "", 0.0) == EMPTY
