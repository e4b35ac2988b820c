"""A real Kueue, installed from the chart in its Go module, with a quota that the test's jobs share."""

import json
from typing import Any, Final

from support.api import Api, Object
from support.controllers import chart_of, load_image
from support.helm import helm
from support.waiting import wait

IMAGE: Final = "localhost/kueue:e2e"
NAMESPACE: Final = "kueue-system"
GROUP: Final = "kueue.x-k8s.io"
VERSION: Final = f"{GROUP}/v1beta2"
QUEUE: Final = "default"
"""With this queue name, Kueue also queues every pod in the namespace that it considers unowned."""
PRIORITIES: Final = {"low": 10, "high": 1000}
_VALUES: Final = {
    "image.repository": IMAGE.rpartition(":")[0],
    "image.tag": IMAGE.rpartition(":")[2],
    "image.pullPolicy": "IfNotPresent",
    "resources.requests.cpu": "10m",
    "resources.requests.memory": "64Mi",
}
_CONFIGURATION: Final = {
    "apiVersion": f"config.{GROUP}/v1beta2",
    "kind": "Configuration",
    "health": {"healthProbeBindAddress": ":8081"},
    "metrics": {"bindAddress": ":8443"},
    "webhook": {"port": 9443},
    "leaderElection": {"leaderElect": True, "resourceName": f"c1f6bfd2.{GROUP}"},
    "waitForPodsReady": {"timeout": "10m", "recoveryTimeout": "20s", "blockAdmission": False},
    "integrations": {
        "frameworks": ["batch/job", "pod"],
        "externalFrameworks": ["BackupSyncJob.v1alpha1.backupsync.dev"],
    },
}


class Kueue:
    """Kueue on the project's own cluster."""

    def __init__(self, api: Api) -> None:
        self._api = api

    def install(self) -> None:
        """Build Kueue if necessary, and install it as its documentation describes."""
        load_image("kueue", IMAGE)
        seen = ("--clusterrole=backupsync-view", f"--serviceaccount={NAMESPACE}:kueue-controller-manager")
        self._api.kubectl("create", "clusterrolebinding", "kueue-backupsync", *seen, check=False)
        values = [f"--set=controllerManager.manager.{key}={value}" for key, value in _VALUES.items()]
        values.append(f"--set-json=managerConfig.controllerManagerConfigYaml={json.dumps(_as_text())}")
        where = ["--namespace", NAMESPACE, "--create-namespace", "--wait", "--timeout=420s"]
        helm(self._api, "upgrade", "--install", "kueue", chart_of("kueue"), *where, *values)

    def share(self, namespace: str, cpu: str) -> None:
        """Create a queue with a CPU quota for the jobs of a namespace."""
        quota = [{"name": "cpu", "nominalQuota": cpu}, {"name": "memory", "nominalQuota": "100Gi"}]
        group = {"coveredResources": ["cpu", "memory"], "flavors": [{"name": "linux", "resources": quota}]}
        whole = {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "preemption": {"withinClusterQueue": "LowerPriority"},
            "resourceGroups": [group],
        }
        made = [
            _object("ResourceFlavor", "linux", spec={"nodeLabels": {"kubernetes.io/os": "linux"}}),
            _object("ClusterQueue", namespace, spec=whole),
            _object("LocalQueue", QUEUE, namespace, spec={"clusterQueue": namespace}),
            *(_object("WorkloadPriorityClass", name, value=value) for name, value in PRIORITIES.items()),
        ]
        body = json.dumps({"apiVersion": "v1", "kind": "List", "items": made})
        # its webhooks start serving shortly after its pod is ready
        wait(lambda: self._api.kubectl("apply", "-f", "-", text=body, check=False).count("\n") == len(made))

    def condition(self, namespace: str, job: str, condition: str) -> str:
        """The status of a condition of a job's Workload; empty where it has none."""
        return self.field(namespace, job, f".status.conditions[?(@.type=='{condition}')].status")

    def field(self, namespace: str, job: str, field: str) -> str:
        """A field of a job's Workload, by its JSONPath."""
        path = f"jsonpath={{{field}}}"
        return self._api.kubectl("-n", namespace, "get", f"workload.{GROUP}", f"{job}-backupsync", "-o", path)

    def remove(self) -> None:
        """Uninstall Kueue once no job needs it."""
        for kind in ("workloads", "localqueues", "clusterqueues", "resourceflavors"):
            words = (f"{kind}.{GROUP}", "--all", "--ignore-not-found", "--timeout=60s")
            everywhere = ("--all-namespaces",) if kind in ("workloads", "localqueues") else ()
            self._api.kubectl("delete", *words, *everywhere, check=False)
        helm(self._api, "uninstall", "kueue", "--namespace", NAMESPACE, "--ignore-not-found", "--wait")
        self._api.kubectl("delete", "clusterrolebinding", "kueue-backupsync", "--ignore-not-found")
        self._api.delete("namespace", None, NAMESPACE)

    def explain(self) -> str:
        """Describe Kueue's objects and the end of its log."""
        kinds = f"workloads.{GROUP},clusterqueues.{GROUP}"
        reported = self._api.kubectl("get", kinds, "--all-namespaces", "-o", "yaml", check=False)
        log = ("logs", "deployment/kueue-controller-manager", "--tail=40")
        return reported + self._api.kubectl("--namespace", NAMESPACE, *log, check=False)


def labels(priority: str = "low") -> dict[str, str]:
    """Return the labels that put a job into the queue."""
    return {f"{GROUP}/queue-name": QUEUE, f"{GROUP}/priority-class": priority}


def _as_text() -> str:
    """Return the configuration as the chart expects it. JSON is valid YAML."""
    return json.dumps(_CONFIGURATION)


def _object(kind: str, name: str, namespace: str | None = None, **rest: Any) -> Object:
    metadata = {"name": name} | ({} if namespace is None else {"namespace": namespace})
    return {"apiVersion": VERSION, "kind": kind, "metadata": metadata, **rest}
