"""An in-memory cluster with pods, nodes that can become unreachable, and processes that outlive pods."""

import json

from documents import Object, running, terminated
from kubernetes_fakes.pod_rendering import resource
from simulations import simulated_aggregator

from backupsync.planner.kube import names
from backupsync.planner.kube.job_status import time_of
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.control_api import Desired
from backupsync.runtime.termination_message import encode_final_status

UNKNOWN_SECONDS = 40.0
"""After this long, the node controller marks an unreachable node as Unknown."""
END = 60
"""Iteration at which the training has succeeded."""
UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/3 nodes"}


class Process:
    """A container's process. It is killed by its node or its kubelet, not by deleting the Pod object."""

    def __init__(self, id_: ReplicaId, uid: str, node: str) -> None:
        self.id, self.uid, self.node = id_, uid, node


class Aggregator(Process, simulated_aggregator.Aggregator):
    """The process of one epoch."""

    def __init__(self, id_: ReplicaId, uid: str, node: str, desired: Desired, iteration: int) -> None:
        Process.__init__(self, id_, uid, node)
        simulated_aggregator.Aggregator.__init__(self, id_.attempt, desired, iteration)
        self.job_uid, self.total = "u-1", END


class Cluster:
    """Nodes, pods, processes, the checkpoint volume and the custom resource."""

    def __init__(self, spec: Object) -> None:
        self.now = 1_800_000_000.0
        self.resource = resource(spec)
        self.nodes = {name: {"up": True, "reachable": True, "silent": None} for name in ("n0", "n1", "n2")}
        self.pods: dict[str, Object] = {}
        self.processes: list[Process] = []
        self.full = False
        self.claimed = self.saved = 0
        self._uids = 0

    # ---- the API server

    def create(self, body: Object) -> None:
        name = body["metadata"]["name"]
        if name in self.pods:
            return  # 409: the job already owns this object
        self._uids += 1
        made = json.loads(json.dumps(body))
        made["metadata"]["uid"] = str(self._uids)
        made["status"] = {"phase": "Pending"}
        self.pods[name] = made

    def delete(self, name: str, *, grace: float = 30.0, force: bool = False, disruption: str = "") -> None:
        found = self.pods.get(name)
        if found is None:
            return
        if disruption:
            condition = {"type": "DisruptionTarget", "status": "True", "reason": disruption}
            found["status"].setdefault("conditions", []).append(condition)
        ended = found["status"]["phase"] in ("Failed", "Succeeded")
        if force or ended or not found["spec"].get("nodeName"):
            del self.pods[name]
        else:
            found["metadata"].setdefault("deletionTimestamp", time_of(self.now + grace))

    def node_objects(self) -> dict[str, Object]:
        made = {}
        for name, node in self.nodes.items():
            silent = node["silent"]
            unknown = silent is not None and self.now >= silent + UNKNOWN_SECONDS
            status, since = ("Unknown", silent + UNKNOWN_SECONDS) if unknown else ("True", 0)
            condition = {"type": "Ready", "status": status, "lastTransitionTime": time_of(since)}
            made[name] = {"status": {"conditions": [condition]}}
        return made

    # ---- scheduler and kubelets

    def schedule(self) -> None:
        open_ = [
            n for n, o in self.node_objects().items() if o["status"]["conditions"][0]["status"] == "True"
        ]
        for found in self.pods.values():
            if found["spec"].get("nodeName"):
                continue
            if self.full or not open_:
                found["status"]["conditions"] = [dict(UNSCHEDULABLE)]
            else:
                load = {n: sum(p["spec"].get("nodeName") == n for p in self.pods.values()) for n in open_}
                found["spec"]["nodeName"] = min(open_, key=lambda n: load[n])
                found["status"]["conditions"] = []

    def kubelets(self, desired_of: dict[int, Desired]) -> None:
        alive = {n for n, node in self.nodes.items() if node["up"] and node["reachable"]}
        uids = {p["metadata"]["uid"] for p in self.pods.values()}
        self.processes = [p for p in self.processes if p.node not in alive or p.uid in uids]
        for name, found in list(self.pods.items()):
            if found["spec"].get("nodeName") not in alive:
                continue
            uid = found["metadata"]["uid"]
            if "deletionTimestamp" in found["metadata"]:
                self.processes = [p for p in self.processes if p.uid != uid]
                del self.pods[name]
            elif found["status"]["phase"] == "Pending":
                self._start(found, desired_of)
            elif found["status"]["phase"] == "Running" and all(p.uid != uid for p in self.processes):
                self.end(found, 137, "ContainerStatusUnknown")  # its node crashed

    def _start(self, found: Object, desired_of: dict[int, Desired]) -> None:
        id_ = names.replica_of(found["metadata"]["labels"])
        assert id_ is not None
        node, uid = found["spec"]["nodeName"], found["metadata"]["uid"]
        found["status"] = running(id_.role)
        if id_.role == "worker":
            self.processes.append(Process(id_, uid, node))
        elif self.claimed >= id_.attempt:
            self.end(found, 76)
        else:
            self.claimed = id_.attempt
            self.processes.append(Aggregator(id_, uid, node, desired_of[id_.attempt], self.saved))

    def end(self, found: Object, code: int, reason: str = "Error", message: str = "") -> None:
        """Terminate a pod's container."""
        self.processes = [p for p in self.processes if p.uid != found["metadata"]["uid"]]
        found["status"] |= terminated(found["metadata"]["labels"][names.ROLE_LABEL], code, reason, message)

    def reachable(self, process: Process) -> bool:
        return bool(self.nodes[process.node]["reachable"])

    # ---- the processes

    def aggregator(self, epoch: int) -> Aggregator | None:
        """Return the aggregator process of an epoch, if it is reachable."""
        found = (p for p in self.processes if isinstance(p, Aggregator) and p.id.attempt == epoch)
        return next((p for p in found if self.reachable(p)), None)

    def work(self, epoch: int, iterations: int) -> None:
        """Join workers to the current aggregator, train, and apply the desired state."""
        current = self.aggregator(epoch)
        if current is None:
            return
        here = self._workers()
        for pair, process in here.items():
            if pair not in current.wanted:
                self.exit(process, 76)
            elif current.phase in ("Joining", "Training"):
                current.join(*pair, start=0)
        for pair in current.members.keys() - here:
            current.lose(*pair)
        self._train(current, iterations)
        self._apply_desired(current)

    def _workers(self) -> dict[tuple[int, int], Process]:
        """Return the reachable workers by rank and attempt."""
        workers = (p for p in self.processes if p.id.role == "worker")
        return {(p.id.rank, p.id.attempt): p for p in workers if self.reachable(p)}

    def _train(self, current: Aggregator, iterations: int) -> None:
        live = [pair for pair, m in current.members.items() if m.state == "Live"]
        if current.phase not in ("Joining", "Training") or len(live) < current.desired.workers:
            return
        if self.claimed > current.id.attempt:
            self.exit(current, 76)
            return
        current.train(iterations)
        self.saved = current.iteration = min(END, current.iteration)
        if current.iteration >= END:
            current.phase = "Succeeded"

    def _apply_desired(self, current: Aggregator) -> None:
        if (current.desired.suspend or current.desired.stop) and current.phase in ("Joining", "Training"):
            current.phase = "Suspended"
        if current.phase in ("Suspended", "Succeeded"):
            for pair, process in self._workers().items():
                if pair in current.members:
                    self.exit(process, 0)
        if current.phase == "Succeeded" or current.desired.stop:
            self.exit(current, 0, encode_final_status(current.status()))

    def exit(self, process: Process, code: int, message: str = "") -> None:
        for found in self.pods.values():
            if found["metadata"]["uid"] == process.uid:
                self.end(found, code, message=message)
        self.processes = [p for p in self.processes if p is not process]
