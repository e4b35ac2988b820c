"""The resources that the fake API server serves, and the parsing of its paths."""

from typing import NamedTuple

from documents import Object

Key = tuple[str, str, str]
"""(plural, namespace or empty, name)."""

VERBS = ["create", "delete", "get", "list", "patch", "update", "watch"]


class Resource(NamedTuple):
    """A kind of object, as discovery describes it."""

    group: str
    version: str
    plural: str
    kind: str
    namespaced: bool = True
    subresources: tuple[str, ...] = ()

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def full_name(self) -> str:
        """The plural as messages name it."""
        return f"{self.plural}.{self.group}" if self.group else self.plural


RESOURCES = {
    resource.plural: resource
    for resource in (
        Resource("", "v1", "configmaps", "ConfigMap"),
        Resource("", "v1", "events", "Event"),
        Resource("", "v1", "namespaces", "Namespace", namespaced=False),
        Resource("", "v1", "nodes", "Node", namespaced=False, subresources=("status",)),
        Resource("", "v1", "persistentvolumeclaims", "PersistentVolumeClaim"),
        Resource("", "v1", "persistentvolumes", "PersistentVolume", namespaced=False),
        Resource("", "v1", "pods", "Pod", subresources=("status", "log")),
        Resource("", "v1", "secrets", "Secret"),
        Resource("", "v1", "services", "Service"),
        Resource(
            "apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", False
        ),
        Resource("backupsync.dev", "v1alpha1", "backupsyncjobs", "BackupSyncJob", subresources=("status",)),
        Resource("coordination.k8s.io", "v1", "leases", "Lease"),
        Resource("kueue.x-k8s.io", "v1beta2", "clusterqueues", "ClusterQueue", namespaced=False),
        Resource("kueue.x-k8s.io", "v1beta2", "localqueues", "LocalQueue"),
        Resource("kueue.x-k8s.io", "v1beta2", "resourceflavors", "ResourceFlavor", namespaced=False),
        Resource("kueue.x-k8s.io", "v1beta2", "workloadpriorityclasses", "WorkloadPriorityClass", False),
        Resource("kueue.x-k8s.io", "v1beta2", "workloads", "Workload", subresources=("status",)),
        Resource("networking.k8s.io", "v1", "networkpolicies", "NetworkPolicy"),
        Resource("policy", "v1", "poddisruptionbudgets", "PodDisruptionBudget"),
        Resource("scheduling.k8s.io", "v1", "priorityclasses", "PriorityClass", namespaced=False),
        Resource("storage.k8s.io", "v1", "csidrivers", "CSIDriver", namespaced=False),
    )
}


class Target(NamedTuple):
    """The target of a path: an object, a subresource, or all objects of a kind."""

    resource: Resource
    namespace: str
    """Empty for cluster-scoped objects, and for all namespaces."""
    name: str
    """Empty for all objects."""
    sub: str

    @property
    def label(self) -> str:
        """Plural[/subresource]."""
        return "/".join(part for part in (self.resource.plural, self.sub) if part)

    @property
    def key(self) -> Key:
        return self.resource.plural, self.namespace, self.name


def target_of(path: str) -> Target | None:
    """Parse a path; return None if nothing is served there."""
    match path.strip("/").split("/"):
        case ["api", version, _, *_] as whole:
            group, parts = "", whole[2:]
        case ["apis", group, version, _, *_] as whole:
            parts = whole[3:]
        case _:
            return None
    namespace = ""
    if parts[0] == "namespaces" and len(parts) > 2:
        _, namespace, *parts = parts
    plural, name, sub = (*parts, "", "")[:3]
    found = RESOURCES.get(plural)
    if found is None or (found.group, found.version) != (group, version):
        return None
    return Target(found, namespace, name, sub) if sub in ("", *found.subresources) else None


def discovery(path: str) -> Object | None:
    """Return the discovery document at a path; None for other paths."""
    versions = sorted({(r.group, r.version) for r in RESOURCES.values()})
    match path.strip("/").split("/"):
        case ["version"]:
            return {"major": "1", "minor": "34"}
        case ["api"]:
            return {"versions": ["v1"]}
        case ["apis"]:
            reported = [(group, {"version": version}) for group, version in versions if group]
            return {"groups": [{"name": g, "versions": [v], "preferredVersion": v} for g, v in reported]}
        case ["api", version] if ("", version) in versions:
            return {"resources": _listed("", version)}
        case ["apis", group, version] if (group, version) in versions:
            return {"resources": _listed(group, version)}
    return None


def _listed(group: str, version: str) -> list[Object]:
    reported = []
    for r in RESOURCES.values():
        for name in (r.plural, *(f"{r.plural}/{sub}" for sub in r.subresources)):
            if (r.group, r.version) == (group, version):
                common = {"kind": r.kind, "namespaced": r.namespaced, "verbs": VERBS}
                reported.append({"name": name, "singularName": r.kind.lower(), **common})
    return reported
