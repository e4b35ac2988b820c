"""Reads the state of nodes: whether they are unreachable, and whether they have a termination notice."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import structs

from backupsync.planner.kube.pod_status import condition
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.stragglers.remediation_history import MAX_NODES

LATE_SECONDS: Final = 60.0
"""How long past its grace period a pod may stay terminating before its node counts as lost."""
Nodes = Mapping[str, Mapping[str, Any]]
"""Node objects by name."""
TERMINATION_TAINTS: Final = (
    "node.kubernetes.io/out-of-service",
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
    "karpenter.sh/disruption",
    "cloud.google.com/impending-node-termination",
    "remediator.kubernetes.azure.com/unschedulable",
    "aws-node-termination-handler/spot-itn",
    "aws-node-termination-handler/asg-lifecycle-termination",
    "aws-node-termination-handler/scheduled-maintenance",
)
"""Taints that mean that a node will be removed, not merely that it might be."""
CORDON: Final = "node.kubernetes.io/unschedulable"
"""The taint of a cordoned node, which is the only sign of a drain before its evictions."""
CONTROL_PLANE: Final = "node-role.kubernetes.io/control-plane"
"""The taint that reserves a node for the control plane."""
KARPENTER_LABEL: Final = "karpenter.sh/nodepool"
"""The label of every node that Karpenter has provisioned."""
Taints = Sequence[Mapping[str, Any]]


class NodeState(NamedTuple):
    """The state of a pod's node."""

    name: str
    ready: bool
    lost: bool
    """Whether the node was deleted or stayed unreachable for the grace period, or the pod is stuck on it."""
    deleted: bool = False


def node_state(
    pod: Mapping[str, Any],
    nodes: Nodes | None,
    now: float,
    grace_seconds: float,
    deleted_nodes: Collection[str] = (),
) -> NodeState:
    """Return the state of the pod's node. `nodes` is None for a namespaced operator, which sees only pods."""
    name = (pod.get("spec") or {}).get("nodeName") or ""
    if not name:
        return NodeState("", ready=True, lost=False)
    if name in deleted_nodes:
        return NodeState(name, ready=False, lost=True, deleted=True)
    status = pod.get("status") or {}
    overdue = _overdue(pod, now)
    if status.get("reason") == "NodeLost" or status.get("phase") == "Unknown":
        return NodeState(name, ready=False, lost=True)
    node = (nodes or {}).get(name, {})  # a node that is not cached yet is not lost
    ready = condition(node.get("status") or {}, "Ready")
    if ready.get("status") != "Unknown":
        return NodeState(name, ready=not overdue, lost=overdue)
    since = seconds_of(ready.get("lastTransitionTime")) or 0.0
    return NodeState(name, ready=False, lost=overdue or now >= since + grace_seconds)


def seconds_of(time: str | None) -> float | None:
    """Convert an RFC 3339 time to Unix seconds; None if `time` is None or empty."""
    return None if not time else datetime.fromisoformat(time).timestamp()


def _overdue(pod: Mapping[str, Any], now: float) -> bool:
    # A pod's deletionTimestamp is the end of its grace period (API reference, ObjectMeta).
    due = seconds_of(pod["metadata"].get("deletionTimestamp"))
    return due is not None and now > due + LATE_SECONDS


def is_single_node(nodes: Nodes) -> bool:
    """Whether the cluster has exactly one node that is not reserved for the control plane."""
    for_jobs = (
        node for node in nodes.values() if not any(t.get("key") == CONTROL_PLANE for t in _taints(node))
    )
    first_two = list(islice(for_jobs, 2))
    return len(first_two) == 1


def has_karpenter(nodes: Nodes) -> bool:
    """Whether Karpenter has provisioned any of the nodes."""
    return any(KARPENTER_LABEL in (node["metadata"].get("labels") or ()) for node in nodes.values())


def notice_of(node: Mapping[str, Any] | None, keys: Sequence[str]) -> str:
    """Return the taint that announces a node's removal: the first of `keys` that it has, or else ""."""
    present = {taint.get("key") for taint in _taints(node)}
    return next((key for key in keys if key in present), "")


def with_notices(replicas: Iterable[Replica], nodes: Nodes, keys: Sequence[str]) -> tuple[Replica, ...]:
    """Return `replicas`, each with the `notice_of` its node."""
    return tuple(
        structs.replace(replica, notice=notice_of(nodes.get(replica.node), keys)) for replica in replicas
    )


def terminating_nodes(nodes: Nodes, keys: Collection[str]) -> dict[str, Taints]:
    """Return all taints of each node that is tainted with one of `keys`."""
    taints_by_node = ((name, _taints(node)) for name, node in nodes.items())
    return {
        name: taints for name, taints in taints_by_node if any(taint.get("key") in keys for taint in taints)
    }


def tolerated_nodes(tolerations: Any, nodes: Mapping[str, Taints]) -> list[str]:
    """Return the sorted names of up to `MAX_NODES` of the `nodes` whose taints these tolerations allow."""
    well_formed = (
        [t for t in tolerations if isinstance(t, Mapping)] if isinstance(tolerations, Sequence) else []
    )

    def passes(taint: Mapping[str, Any]) -> bool:
        return taint.get("effect") == "PreferNoSchedule" or any(
            _tolerates(toleration, taint) for toleration in well_formed
        )

    return sorted(name for name, taints in nodes.items() if all(map(passes, taints)))[:MAX_NODES]


def _tolerates(toleration: Mapping[str, Any], taint: Mapping[str, Any]) -> bool:
    if any(toleration.get(field) not in (None, "", taint.get(field)) for field in ("key", "effect")):
        return False
    same = (toleration.get("value") or "") == (taint.get("value") or "")
    return bool(same or toleration.get("operator") == "Exists")


def _taints(node: Mapping[str, Any] | None) -> Taints:
    return ((node or {}).get("spec") or {}).get("taints") or ()
