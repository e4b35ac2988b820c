"""Fault injection for the nodes, network and processes of the project's own cluster."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster import Cluster
from cluster.settings import SHARED_DIRECTORY
from support.api import Api, Object, name_of
from support.operator import Operator, is_ready
from support.volumes import Disk
from support.waiting import wait


class FaultInjector:
    """The cluster's nodes and processes. `repair_all` undoes every fault."""

    def __init__(self, api: Api, operator: Operator) -> None:
        self._api = api
        self._operator = operator
        self._cluster = Cluster.running()
        self._broken: dict[str, str] = {}

    @property
    def disk(self) -> Disk:
        """The directory that all nodes share."""
        return Disk(self._cluster.settings.shared, Path(SHARED_DIRECTORY))

    @property
    def address(self) -> str:
        """The address at which pods reach a server in this process."""
        return self._cluster.settings.addresses.host

    @property
    def safe_node(self) -> str:
        """The node of the leading operator."""
        return str(self._operator.wait_until_ready()["spec"]["nodeName"])

    @property
    def victim(self) -> str:
        """The node to break, which is not the operator's."""
        safe = self.safe_node
        return next(name for node in self._api.list("node") if (name := name_of(node)) != safe)

    def crash(self, node: str, *, wait: bool = True) -> None:
        """Power off a node, and by default wait until Kubernetes has noticed."""
        self._broken[node] = "crashed"
        self._cluster.crash(node, wait=wait)

    def start(self, node: str) -> None:
        """Power a node on again."""
        self._cluster.start(node)

    def cut(self, node: str, *, wait: bool = True) -> None:
        """Partition a node, and by default wait until Kubernetes has noticed. Its processes keep running."""
        self._broken[node] = "cut"
        self._cluster.cut(node, wait=wait)

    def mend(self, node: str) -> None:
        """End the partition without waiting for the node to be ready."""
        self._cluster.mend(node, wait=False)

    def stop_kubelet(self, node: str) -> None:
        """Stop a node's kubelet. Its pods keep running."""
        self._broken[node] = "without kubelet"
        self._cluster.node(node).stop_daemon("kubelet", grace=0)

    def start_kubelet(self, node: str) -> None:
        """Start a node's kubelet again."""
        self._cluster.node(node).join()

    @contextmanager
    def tainted(self, node: str, key: str) -> Iterator[None]:
        """Temporarily taint a healthy node so that no pod is scheduled on it. None is evicted."""
        self._api.patch("node", None, node, {"spec": {"taints": [{"key": key, "effect": "NoSchedule"}]}})
        try:
            yield
        finally:
            self._api.patch("node", None, node, {"spec": {"taints": None}})

    @contextmanager
    def extra_node(self) -> Iterator[str]:
        """Temporarily add a node, as an autoscaler would."""
        node = self._cluster.add_node()
        try:
            yield node
        finally:
            self._cluster.delete_node(node)

    def is_ready(self, node: str) -> bool:
        """Whether the API server reports a node as ready."""
        return is_ready(self._api.get("node", None, node))

    def restart_api_server(self) -> None:
        """Kill the API server and start it again; returns when it serves."""
        self._broken["kube-apiserver"] = "killed"
        self._cluster.restart_apiserver(kill=True)

    def repair_all(self) -> None:
        """Undo every fault, and wait until every node is ready and schedulable."""
        if self._broken:
            self._cluster.heal()
            self._broken.clear()
            wait(self._is_healthy, timeout=180)

    def group_of(self, node: str) -> str:
        """Return a node's cgroup, relative to the root of each hierarchy. It contains the pods' cgroups."""
        return f"{self._cluster.settings.name}/{node}"

    def tag_image(self, image: str, name: str) -> None:
        """Give an image that every node has another name."""
        for node in self._api.list("node"):
            self._ctr(name_of(node), "images", "tag", image, name)

    def containers_of(self, pod: Object, node: str) -> set[str]:
        """Ids of the running containers of a pod, whether or not the API server reaches its node."""
        uid = pod["metadata"]["uid"]
        ours = f'labels."io.kubernetes.pod.uid"=={uid},labels."io.cri-containerd.kind"==container'
        known = set(self._ctr(node, "containers", "ls", "-q", ours).split())
        tasks = (line.split() for line in self._ctr(node, "tasks", "ls").splitlines()[1:])
        return {words[0] for words in tasks if words[-1] == "RUNNING"} & known

    def log_of(self, pod: Object, node: str) -> str:
        """Read the logs of a pod's containers from the node's disk."""
        script = f"cat /var/log/pods/*_{pod['metadata']['uid']}/*/*.log"
        return str(self._cluster.node(node).run("sh", "-c", script))

    def kill(self, pod: Object, container: str) -> None:
        """Kill the processes of a pod's container at once, as the kernel would."""
        node, uid = str(pod["spec"]["nodeName"]), pod["metadata"]["uid"]
        named = f'labels."io.kubernetes.pod.uid"=={uid},labels."io.kubernetes.container.name"=={container}'
        for found in self._ctr(node, "containers", "ls", "-q", named).split():
            self._ctr(node, "tasks", "kill", "--signal", "SIGKILL", found, check=False)

    def freeze(self, pod: Object) -> None:
        """Pause all processes of a pod. Their connections stay open."""
        node = str(pod["spec"]["nodeName"])
        for container in self.containers_of(pod, node):
            self._ctr(node, "tasks", "pause", container)

    def _ctr(self, node: str, *arguments: str, check: bool = True) -> str:
        return str(self._cluster.node(node).run("ctr", "-n", "k8s.io", *arguments, check=check))

    def _is_healthy(self) -> bool:
        nodes = self._api.list("node")
        return all(is_ready(node) and not node["spec"].get("taints") for node in nodes)
