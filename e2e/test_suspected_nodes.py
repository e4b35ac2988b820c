"""A node on which a worker was slow or crashed is remembered beyond its job and the operator's leader."""

import pytest

from support.api import name_of
from support.cli import Cli
from support.cpu_throttling import Throttler
from support.fault_injection import FaultInjector
from support.manifest import endless, on_node, pod_template, worker_template
from support.namespace import Namespace, NodeLabel
from support.operator import NAMESPACE, Operator
from support.stragglers import detection_spec, wait_until_healthy
from support.waiting import wait
from support.warning_events import CRASHED_WORKER, SLOW_WORKER

pytestmark = [pytest.mark.needs_own_cluster, pytest.mark.allow_warnings(*SLOW_WORKER)]


def placement(ns: Namespace, name: str, node: str = "") -> list[str]:
    """Return the nodes on which the four pods of a new job are scheduled. They require `node`, if given."""
    fields = on_node(node) if node else {}
    job = ns.start(
        name,
        **endless(),
        aggregation={"workers": 3},
        worker={"template": worker_template(fields)},
        aggregator={"template": pod_template("aggregator", fields)},
    )

    def scheduled() -> list[str]:
        return [pod["spec"]["nodeName"] for pod in job.pods() if "nodeName" in pod["spec"]]

    job.wait(lambda: len(scheduled()) == 4)
    nodes = scheduled()
    job.delete()
    return nodes


@pytest.mark.full
def test_later_jobs_prefer_other_nodes_until_the_node_is_cleared(
    ns: Namespace, cli: Cli, operator: Operator, faults: FaultInjector, throttler: Throttler
) -> None:
    slow_node = faults.victim
    spec = detection_spec({"mode": "Observe"})
    job = ns.start("first", **spec, worker={"template": worker_template(on_node(slow_node))})
    wait_until_healthy(job)
    throttler.throttle(job.wait(lambda: job.worker(1)))
    job.wait(operator.has_suspicions)
    job.delete()
    job.wait_until_gone()
    throttler.lift()
    leader = operator.holder()
    ns.api.delete("pod", NAMESPACE, leader)
    wait(lambda: name_of(operator.wait_until_ready()) != leader)

    (suspicion,) = cli("nodes", "-o", "json").json
    assert (suspicion["node"], suspicion["job"]) == (slow_node, f"{ns.name}/first")
    refused = cli("nodes", "--as", "tenant")
    assert (refused.code, "may not list Leases" in refused.err) == (2, True)
    assert slow_node not in placement(ns, "later")
    assert set(placement(ns, "pinned", slow_node)) == {slow_node}
    assert not ns.api.get("node", None, slow_node)["spec"].get("unschedulable")

    assert cli("nodes", "--clear", slow_node).code == 0
    wait(lambda: not operator.has_suspicions())
    assert slow_node in placement(ns, "cleared"), "its workers are spread over both nodes again"


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER)
def test_a_worker_leaves_the_node_on_which_it_crashes_once_another_has_room(
    ns: Namespace, cli: Cli, operator: Operator, faults: FaultInjector, node_label: NodeLabel
) -> None:
    bad_node = faults.victim
    ns.api.patch("node", None, bad_node, {"metadata": {"labels": {node_label.key: "yes"}}})
    variable = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    job = ns.start(
        "crashing",
        program={"entrypoint": "linear:CrashingOnNode", "args": {"node": bad_node}},
        training=endless()["training"],
        worker={"template": worker_template({"nodeSelector": {node_label.key: "yes"}}, {"env": [variable]})},
    )
    job.wait(lambda: job.holds("CrashLooping"))  # the worker has returned to the only node with room
    node_label.set("yes")

    assert f"on node {bad_node}" in job.condition("CrashLooping")["message"]
    job.wait(lambda: any(f"on node {bad_node} crashed" in event.message for event in job.events()))
    job.wait(operator.has_suspicions, timeout=300)
    assert job.wait(lambda: job.worker(0))["spec"]["nodeName"] != bad_node
    (suspicion,) = cli("nodes", "-o", "json").json
    assert suspicion["node"] == bad_node
    assert "crashes" in suspicion["evidence"]
