"""A cluster's nodes, ResourceQuota and autoscaler, and the pods that compete for them.

Every worker and every competing pod needs one slot, such as a GPU. The aggregator needs none.
"""

import math
from collections import Counter
from dataclasses import dataclass
from typing import Final

from msgspec import Struct

from backupsync import reasons
from backupsync.planner.lifecycle.types.observed import Rejection, Replica, ReplicaId
from backupsync.planner.rejections import EXCEEDED_QUOTA

SCALE_DOWN_SECONDS: Final = 600.0
"""How long an added node must be empty before it is removed, which is Cluster Autoscaler's default."""
NODE_DELETION_SECONDS: Final = 50.0
"""A cloud deletes a lost machine's node and pods once Kubernetes has marked it as unreachable."""
_AGGREGATOR_NODE: Final = "cpu-node"


class Node(Struct, frozen=True, rename="camel", omit_defaults=True):
    """The speed of a simulated node: its `slowdown` multiplies the step times of the workers on it."""

    slowdown: float
    cycle: tuple[float, float] | None = None
    """The seconds for which the node is slow and then fast, repeated forever; None if it is constant."""

    def slowdown_at(self, seconds: float) -> float:
        """Return the factor by which this node multiplies step times, `seconds` after training began."""
        if self.cycle is None:
            return self.slowdown
        slow_seconds, fast_seconds = self.cycle
        return self.slowdown if seconds % (slow_seconds + fast_seconds) < slow_seconds else 1.0


class CompetingPod(Struct, frozen=True, kw_only=True, rename="camel"):
    """A pod of another job. It preempts nothing, but is scheduled before pods that were created later."""

    arrival_seconds: float = 0.0
    """When the competing pod is created, in seconds since the simulated job began to train."""
    run_seconds: float = 7200.0
    """The default exceeds `runPolicy.pendingDeadlineSeconds`, so that a job that waits for it fails."""
    shares_quota: bool = False
    """Whether the pod counts against the job's ResourceQuota, and takes any that the job frees."""


class Cluster(Struct, frozen=True, kw_only=True, rename="camel"):
    """The nodes, quota, autoscaler and other jobs' pods of a simulated cluster. Pods fill nodes in order."""

    nodes: tuple[Node, ...]
    slots: int = 1
    quota: int | None = None
    """How many pods the namespace's ResourceQuota allows; None without one."""
    competing_pods: tuple[CompetingPod, ...] = ()
    add_node_seconds: float | None = None
    """The time in which an autoscaler adds a healthy node for pending pods; None without an autoscaler."""
    pull_seconds: float = 0.0
    """The time to pull the workers' image, once on each node."""


@dataclass(kw_only=True)
class _Request:
    """What the simulated scheduler knows of any pod: its age, the nodes to avoid, and where it is placed."""

    created: float
    forbidden_nodes: tuple[str, ...] = ()
    avoided_nodes: tuple[str, ...] = ()
    node: str = ""
    scheduled_at: float = math.inf


@dataclass(kw_only=True)
class _Competitor(_Request):
    spec: CompetingPod


@dataclass(kw_only=True)
class Pod(_Request):
    """A pod of the simulated job."""

    id: ReplicaId
    is_standby: bool = False
    """In a DDP job, whether the pod starts its ranks only when it is told to."""
    running_since: float | None = None
    restarts: int = 0
    kill_at: float | None = None
    """The time at which the terminating pod's grace period ends; None if the pod is not terminating."""
    has_trained: bool = False
    node_lost_at: float = math.inf

    def observe(self) -> Replica:
        """Return the pod as the operator sees it."""
        reason = ""
        if self.running_since is None:
            reason = reasons.PULLING if self.node else reasons.UNSCHEDULABLE
        return Replica(
            id=self.id,
            phase="Pending" if self.running_since is None else "Running",
            reason=reason,
            message="" if self.node else "Insufficient nvidia.com/gpu",
            starts=self.restarts,
            stopping=self.kill_at is not None,
            node=self.node,
            created=self.created,
        )


class Scheduler:
    """Admits, places and starts pods. A terminating one keeps its slot and quota until it is removed."""

    def __init__(self, cluster: Cluster) -> None:
        self.pods: dict[ReplicaId, Pod] = {}
        self.nodes = {f"node-{index}": node for index, node in enumerate(cluster.nodes)}
        self.training_began = math.inf
        self._cluster = cluster
        self._uncreated = list(cluster.competing_pods)
        self._competitors: list[_Competitor] = []
        self._pulled_at: dict[str, float] = {}
        self._next_index = len(cluster.nodes)
        self._ready_at: dict[str, float] = {}
        self._last_used: dict[str, float] = {}
        """For each node that the autoscaler has added, when it last had a pod, or else became ready."""

    def create(self, pod: Pod) -> Rejection | None:
        """Create a pod and return None, or return the API server's rejection if it exceeds the quota."""
        if pod.id.role == "aggregator":
            pod.node = _AGGREGATOR_NODE
            pod.running_since = pod.created
        elif self._is_quota_full():
            quota = self._cluster.quota
            message = f"{EXCEEDED_QUOTA}: gpus, requested: gpu=1, used: gpu={quota}, limited: gpu={quota}"
            return Rejection(replica=pod.id, reason=reasons.FORBIDDEN, message=message)
        self.pods[pod.id] = pod
        return None

    def lose_node(self, node: str, now: float) -> None:
        """Remove a node without warning, as when a spot machine is reclaimed. Its pods are deleted later."""
        del self.nodes[node]
        for pod in self.pods.values():
            if pod.node == node:
                pod.node_lost_at = now

    def advance(self, now: float) -> None:
        """Bring the cluster up to the time `now`: add and remove nodes, and schedule and start pods."""
        for pod in list(self.pods.values()):
            if now >= pod.node_lost_at + NODE_DELETION_SECONDS:
                del self.pods[pod.id]
        self._update_competitors(now)
        self._add_ready_nodes(now)
        requests = [*self._competitors, *self.pods.values()]
        pending = [request for request in requests if not request.node]
        for request in sorted(pending, key=lambda request: request.created):
            self._place(request, Counter(other.node for other in requests), now)
        self._autoscale(requests, now)
        for pod in self.pods.values():
            if pod.node and pod.running_since is None:
                pulled_at = self._pulled_at.setdefault(pod.node, now + self._cluster.pull_seconds)
                pod.running_since = now if now >= pulled_at else None

    def _is_quota_full(self) -> bool:
        used = sum(id_.role == "worker" for id_ in self.pods)
        used += sum(competitor.spec.shares_quota for competitor in self._competitors)
        return self._cluster.quota is not None and used >= self._cluster.quota

    def _update_competitors(self, now: float) -> None:
        self._competitors = [
            pod for pod in self._competitors if now < pod.scheduled_at + pod.spec.run_seconds
        ]
        for spec in list(self._uncreated):
            has_arrived = now >= self.training_began + spec.arrival_seconds
            if has_arrived and not (spec.shares_quota and self._is_quota_full()):
                self._uncreated.remove(spec)
                self._competitors.append(_Competitor(created=now, spec=spec))

    def _place(self, request: _Request, used_slots: Counter[str], now: float) -> None:
        allowed = (node for node in self.nodes if node not in request.forbidden_nodes)
        if free := [node for node in allowed if used_slots[node] < self._cluster.slots]:
            request.node = min(free, key=lambda node: node in request.avoided_nodes)
            request.scheduled_at = now

    def _add_ready_nodes(self, now: float) -> None:
        for node, ready_at in list(self._ready_at.items()):
            if now >= ready_at:
                del self._ready_at[node]
                self.nodes[node] = Node(1.0)
                self._last_used[node] = now

    def _autoscale(self, requests: list[_Request], now: float) -> None:
        if self._cluster.add_node_seconds is None:
            return
        pods_by_node = Counter(request.node for request in requests)
        unscheduled = pods_by_node[""]
        while len(self._ready_at) * self._cluster.slots < unscheduled:
            self._ready_at[f"node-{self._next_index}"] = now + self._cluster.add_node_seconds
            self._next_index += 1
        for node, last_used in list(self._last_used.items()):
            if pods_by_node[node]:
                self._last_used[node] = now
            elif now >= last_used + SCALE_DOWN_SECONDS:
                del self._last_used[node]
                del self.nodes[node]
