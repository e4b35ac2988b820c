"""The informer cache: jobs and their children, indexed by job and trimmed to the fields that are used.

A change to other fields, including the operator's own status writes, does not trigger a reconcile.
"""

from collections.abc import Iterator
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync.spec.aggregation import MAX_WORKERS
from backupsync.spec.job import KIND
from backupsync.spec.pods import value_at
from backupsync_operator.k8s.kinds import CHILDREN, JOBS, NODES, PODS, WORKLOADS, Key, Kind

Object = dict[str, Any]

_METADATA: Final = (
    "name",
    "namespace",
    "uid",
    "generation",
    "labels",
    "annotations",
    "ownerReferences",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
)
_LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_POD_SPEC: Final = ("activeDeadlineSeconds", "nodeName", "resources", "terminationGracePeriodSeconds")
_POD_STATUS: Final = (
    "phase",
    "reason",
    "message",
    "conditions",
    "podIP",
    "startTime",
    "containerStatuses",
    "initContainerStatuses",
)
_MAX_DELETED_UIDS: Final = 10_000
_MAX_REMOVED_PODS: Final = 2 * MAX_WORKERS
"""Bounds the deleted pods that are kept for a job that is not being reconciled."""


class InformerCache:
    """The latest state of every job, child object and node. Not thread-safe."""

    def __init__(self) -> None:
        self.nodes: dict[str, Object] = {}
        self.deleted_nodes: set[str] = set()
        """The nodes that were deleted under a cached pod. Other missing nodes may not be cached yet."""
        self._objects: dict[Kind, dict[Key, dict[str, Object]]] = {
            kind: {} for kind in (JOBS, *CHILDREN, WORKLOADS)
        }
        self._deleted: dict[str, None] = {}
        """Recently deleted uids, which a late response must not bring back into the cache."""
        self._removed_pods: dict[Key, list[Object]] = {}
        self._unannounced: dict[str, tuple[Key, ...]] = {}
        """By uid, the jobs to reconcile at the next watch event, whose change a patch has already cached."""

    @property
    def jobs(self) -> list[Key]:
        """The namespace and name of each cached job."""
        return list(self._objects[JOBS])

    def job(self, key: Key) -> Object | None:
        """Return the cached job with this namespace and name, or None if there is none."""
        return self._objects[JOBS].get(key, {}).get(key.name)

    def put(self, kind: Kind, resource: Object) -> tuple[Key, ...]:
        """Add or update an object, and return the jobs to reconcile."""
        unannounced = self._unannounced.pop(resource["metadata"].get("uid", ""), ())
        return self._put(kind, resource) or unannounced

    def put_patched(self, kind: Kind, resource: Object) -> None:
        """Cache a patch's response. It may have changes by others, so its watch event still reconciles."""
        if keys := self.put(kind, resource):
            self._unannounced[resource["metadata"].get("uid", "")] = keys

    def _put(self, kind: Kind, resource: Object) -> tuple[Key, ...]:
        trimmed = strip_unused_fields(kind, resource)
        if kind is NODES:
            return self._put_node(trimmed)
        key = key_of(kind, trimmed)
        if key is None or trimmed["metadata"].get("uid") in self._deleted:
            return ()
        by_name = self._objects[kind].setdefault(key, {})
        name = trimmed["metadata"]["name"]
        old = by_name.get(name)
        if old is not None and _version(old) > _version(trimmed):
            return ()
        by_name[name] = trimmed
        if old is not None and _relevant_fields(kind, old) == _relevant_fields(kind, trimmed):
            return ()
        return (key,)

    def remove(self, kind: Kind, resource: Object) -> tuple[Key, ...]:
        """Remove a deleted object, and return the jobs to reconcile."""
        meta = resource["metadata"]
        self._unannounced.pop(meta.get("uid", ""), None)
        if kind is NODES:
            return self._remove_node(meta)
        key = key_of(kind, resource)
        if key is None:
            return ()
        if uid := meta.get("uid"):
            self._deleted[uid] = None
            if len(self._deleted) > _MAX_DELETED_UIDS:
                del self._deleted[next(iter(self._deleted))]
        by_name = self._objects[kind].get(key, {})
        cached = by_name.get(meta["name"])
        if cached is None or cached["metadata"].get("uid") != meta.get("uid"):
            return ()
        del by_name[meta["name"]]
        if not by_name:
            del self._objects[kind][key]
        if kind is JOBS:
            self._removed_pods.pop(key, None)
        elif kind is PODS and self.job(key) is not None:
            last_state = strip_unused_fields(kind, resource) if resource.get("status") else cached
            self._removed_pods[key] = [*self.removed_pods(key), last_state][-_MAX_REMOVED_PODS:]
        return (key,)

    def removed_pods(self, key: Key) -> list[Object]:
        """Return the last state of a job's deleted pods, which may be the only one that shows their exit."""
        return self._removed_pods.get(key, [])

    def forget_removed_pods(self, key: Key, pods: list[Object]) -> None:
        """Discard deleted pods, once a reconcile has seen them and stored the job's status."""
        if unseen := [pod for pod in self._removed_pods.pop(key, ()) if pod not in pods]:
            self._removed_pods[key] = unseen

    def prune(
        self, kind: Kind, namespace: str | None, cached_uids: set[str], listed_uids: set[str]
    ) -> tuple[Key, ...]:
        """Remove the objects that a relist shows to be deleted, and return the jobs to reconcile."""
        deleted_uids = cached_uids - listed_uids
        keys: list[Key] = []
        for cached in list(self.objects(kind)):
            meta = cached["metadata"]
            if meta["uid"] in deleted_uids and namespace in (None, meta.get("namespace")):
                keys += self.remove(kind, cached)
        return tuple(dict.fromkeys(keys))

    def objects(self, kind: Kind) -> Iterator[Object]:
        """Iterate over all objects of a kind."""
        if kind is NODES:
            return iter(list(self.nodes.values()))
        return (cached for by_name in self._objects[kind].values() for cached in by_name.values())

    def children(self, kind: Kind, key: Key) -> dict[str, Object]:
        """Return by name a job's objects, also those of an earlier job of its name. Do not modify them."""
        return self._objects[kind].get(key, {})

    def owned(self, kind: Kind, key: Key, uid: str) -> dict[str, Object]:
        """Return by name the objects that the job with this `uid` owns."""
        return {name: cached for name, cached in self.children(kind, key).items() if owned_by(cached, uid)}

    def _put_node(self, trimmed: Object) -> tuple[Key, ...]:
        name = trimmed["metadata"]["name"]
        old = self.nodes.get(name)
        self.nodes[name] = trimmed
        self.deleted_nodes.discard(name)
        if old is not None and _without_version(old) == _without_version(trimmed):
            return ()
        return self._jobs_on_node(name)

    def _remove_node(self, meta: Object) -> tuple[Key, ...]:
        name = meta["name"]
        cached = self.nodes.get(name)
        if cached is None or cached["metadata"].get("uid") != meta.get("uid"):
            return ()  # a late event must not remove a node that has returned under its name
        del self.nodes[name]
        used_nodes = {pod["spec"].get("nodeName") for pod in self.objects(PODS)}
        self.deleted_nodes = {*self.deleted_nodes, name}.intersection(used_nodes)
        return self._jobs_on_node(name)

    def _jobs_on_node(self, name: str) -> tuple[Key, ...]:
        return tuple(
            key
            for key, pods in self._objects[PODS].items()
            if any(pod["spec"].get("nodeName") == name for pod in pods.values())
        )


def owned_by(cached: Object, uid: str) -> bool:
    """Whether the job with this `uid` owns the object; uses the label if owner references were removed."""
    meta = cached["metadata"]
    if owners := meta.get("ownerReferences"):
        return any(owner.get("uid") == uid for owner in owners)
    return bool((meta.get("labels") or {}).get(names.UID_LABEL) == uid)


def key_of(kind: Kind, resource: Object) -> Key | None:
    """Return the key of the job that an object is or belongs to, if any."""
    meta = resource["metadata"]
    if kind is JOBS:
        return Key(meta.get("namespace", ""), meta["name"])
    # The owner reference takes precedence, because a pod whose label was edited must stay tracked.
    owners = (o.get("name") for o in meta.get("ownerReferences") or [] if o.get("kind") == KIND)
    name = next(owners, None) or (meta.get("labels") or {}).get(names.JOB_LABEL)
    return Key(meta.get("namespace", ""), name) if name else None


def strip_unused_fields(kind: Kind, resource: Object) -> Object:
    """Return only the fields of an object that the operator uses."""
    meta = {field: resource["metadata"][field] for field in _METADATA if field in resource["metadata"]}
    if _LAST_APPLIED in (meta.get("annotations") or {}):
        meta["annotations"] = _without(meta["annotations"], _LAST_APPLIED)
    meta["resourceVersion"] = resource["metadata"].get("resourceVersion", "")
    spec = resource.get("spec") or {}
    status = resource.get("status") or {}
    if kind is PODS:
        spec = {field: spec[field] for field in _POD_SPEC if field in spec}
        if not spec.get("nodeName") and (volumes := _claim_volumes(resource)):
            spec["volumes"] = volumes
        if containers := list(_container_resources(resource)):
            spec["containers"] = containers
        status = {field: status[field] for field in _POD_STATUS if field in status}
    elif kind is WORKLOADS:  # without the pod templates, which the operator wrote itself
        pod_sets = spec.get("podSets") or ()
        spec = {field: spec[field] for field in ("queueName", "priorityClassRef") if field in spec}
        spec["podSets"] = [
            {"name": pod_set["name"], "count": pod_set.get("count", 1)} for pod_set in pod_sets
        ]
    elif kind is NODES:
        spec = {"taints": spec.get("taints") or []}
        ready = (c for c in status.get("conditions") or [] if c["type"] == "Ready")
        status = {"conditions": [_without(c, "lastHeartbeatTime") for c in ready]}  # that always changes
    return {
        "apiVersion": resource.get("apiVersion"),
        "kind": resource.get("kind"),
        "metadata": meta,
        "spec": spec,
        "status": status,
    }


def _container_resources(pod: Object) -> Iterator[Object]:
    """Yield the name and resources of a pod's main container. Workers are many, and need only one limit."""
    for container in (pod.get("spec") or {}).get("containers") or ():
        name = container.get("name")
        resources = container.get("resources") or {}
        memory_limit = (resources.get("limits") or {}).get("memory")
        if name in ("aggregator", "shard") and resources:
            yield {"name": name, "resources": resources}
        elif name == "worker" and memory_limit:
            yield {"name": name, "resources": {"limits": {"memory": memory_limit}}}


def _claim_volumes(pod: Object) -> list[Object]:
    """Return a pod's PVC and ephemeral volumes, for which it may be waiting while it is unscheduled."""
    volumes = (pod.get("spec") or {}).get("volumes") or ()
    return [volume for volume in volumes if volume.get("persistentVolumeClaim") or volume.get("ephemeral")]


def _without(fields: Object, name: str) -> Object:
    return {field: value for field, value in fields.items() if field != name}


def _relevant_fields(kind: Kind, cached: Object) -> Object:
    if kind in (PODS, WORKLOADS):
        return _without_version(cached)
    return {**_without_version(cached), "status": _foreign_uid(cached) if kind is JOBS else ""}


def _foreign_uid(job: Object) -> str:
    """Return the uid in a job's status if it is another job's, as after a restore; otherwise empty."""
    value = value_at(job, "status", "memory", "progress", "uid")
    return str(value) if value not in (None, job["metadata"].get("uid")) else ""


def _without_version(cached: Object) -> Object:
    return {**cached, "metadata": _without(cached["metadata"], "resourceVersion")}


def _version(cached: Object) -> int:
    """Return the resourceVersion as an integer, which it is on every API server backed by etcd; else 0."""
    text = cached["metadata"].get("resourceVersion", "")
    return int(text) if text.isdecimal() else 0
