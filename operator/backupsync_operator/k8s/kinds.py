"""The resource types that the operator uses, and their API paths."""

from typing import Final, NamedTuple

from backupsync.planner.kube import names


class Key(NamedTuple):
    """The namespace and name of a job."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class Kind(NamedTuple):
    """A resource type: API group, version and plural name."""

    group: str
    version: str
    plural: str
    namespaced: bool = True

    @property
    def api_version(self) -> str:
        """The `apiVersion` of this kind's objects."""
        return f"{self.group}/{self.version}" if self.group else self.version

    def path(self, namespace: str | None = None, name: str = "", subresource: str = "") -> str:
        """Return the API server's URL path of an object, or of the collection if `name` is empty."""
        root = f"/apis/{self.group}/{self.version}" if self.group else f"/api/{self.version}"
        scope = f"/namespaces/{namespace}" if self.namespaced and namespace else ""
        parts = [part for part in (self.plural, name, subresource) if part]
        return "/".join([root + scope, *parts])


JOBS: Final = Kind(names.GROUP, names.VERSION, names.PLURAL)
PODS: Final = Kind("", "v1", "pods")
SERVICES: Final = Kind("", "v1", "services")
SECRETS: Final = Kind("", "v1", "secrets")
CLAIMS: Final = Kind("", "v1", "persistentvolumeclaims")
BUDGETS: Final = Kind("policy", "v1", "poddisruptionbudgets")
NETWORK_POLICIES: Final = Kind("networking.k8s.io", "v1", "networkpolicies")
NODES: Final = Kind("", "v1", "nodes", namespaced=False)
VOLUMES: Final = Kind("", "v1", "persistentvolumes", namespaced=False)
CSI_DRIVERS: Final = Kind("storage.k8s.io", "v1", "csidrivers", namespaced=False)
EVENTS: Final = Kind("", "v1", "events")
LEASES: Final = Kind("coordination.k8s.io", "v1", "leases")

WORKLOADS: Final = Kind("kueue.x-k8s.io", "v1beta2", "workloads")
LOCAL_QUEUES: Final = Kind(WORKLOADS.group, WORKLOADS.version, "localqueues")
CLUSTER_QUEUES: Final = Kind(WORKLOADS.group, WORKLOADS.version, "clusterqueues", namespaced=False)
FLAVORS: Final = Kind(WORKLOADS.group, WORKLOADS.version, "resourceflavors", namespaced=False)
PRIORITIES: Final = Kind(WORKLOADS.group, WORKLOADS.version, "workloadpriorityclasses", namespaced=False)
POD_PRIORITIES: Final = Kind("scheduling.k8s.io", "v1", "priorityclasses", namespaced=False)
"""Like Kueue's own types, it is read only if the Kueue integration is enabled."""

CHILDREN: Final = (PODS, SERVICES, CLAIMS, BUDGETS)
"""The kinds of object that the operator creates for jobs and watches, selected by their label."""


def kind_of(document: dict[str, object]) -> Kind:
    """Return the resource type that a manifest's `kind` names. Raises KeyError for an unknown kind."""
    return _BY_KIND[str(document["kind"])]


_BY_KIND: Final = {
    "BackupSyncJob": JOBS,
    "Pod": PODS,
    "Service": SERVICES,
    "Secret": SECRETS,
    "PersistentVolumeClaim": CLAIMS,
    "PodDisruptionBudget": BUDGETS,
    "Node": NODES,
    "Event": EVENTS,
    "Lease": LEASES,
}
