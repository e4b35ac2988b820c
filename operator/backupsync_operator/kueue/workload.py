"""Builds the Kueue Workload of a job, and reads pod placements from an admitted one."""

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from backupsync.planner.kube.names import QUEUE_LABEL
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync_operator import render
from backupsync_operator.k8s.kinds import POD_PRIORITIES, WORKLOADS
from backupsync_operator.render import JobContext
from backupsync_operator.render.scheduling import Placement

PRIORITY_LABEL: Final = "kueue.x-k8s.io/priority-class"
JOB_LABEL: Final = "kueue.x-k8s.io/job-uid"
"""Holds the job's uid, with which Kueue names a preempting job in its messages."""
DIGEST_ANNOTATION: Final = "backupsync.dev/asked"
"""Holds a hash of the requested spec. The stored spec has defaults filled in, and cannot be compared."""
KEPT_ANNOTATION: Final = "backupsync.dev/kept-in-queue"
"""Marks a Workload whose job stays in its queue, although its label was changed while it was admitted."""
_POD: Final = (
    "nodeSelector",
    "affinity",
    "tolerations",
    "runtimeClassName",
    "overhead",
    "priorityClassName",
    "resources",
    "resourceClaims",
)
_CONTAINER: Final = ("name", "image", "resources", "restartPolicy")
"""The fields of a container that are copied into a Workload's pod sets, for scheduling and quota."""


class Priority(NamedTuple):
    """A priority class and its value."""

    group: str
    """`kueue.x-k8s.io` for a WorkloadPriorityClass, or `scheduling.k8s.io` for a PriorityClass."""
    name: str
    value: int


def workload_name(job: str) -> str:
    """Return the name of a job's Workload."""
    return f"{job}-backupsync"


def queue_of(resource: Mapping[str, Any]) -> str:
    """Return the LocalQueue from a job's label, or an empty string."""
    return str((resource["metadata"].get("labels") or {}).get(QUEUE_LABEL) or "")


def default_priority(classes: Iterable[Mapping[str, Any]]) -> Priority | None:
    """Return the PriorityClass with `globalDefault`, if any. Of several, Kubernetes uses the lowest."""
    defaults = (
        Priority(POD_PRIORITIES.group, default["metadata"]["name"], int(default.get("value", 0)))
        for default in classes
        if default.get("globalDefault")
    )
    return min(defaults, key=lambda priority: priority.value, default=None)


def priority_fields(priority: Priority) -> dict[str, Any]:
    """Return the fields `priority` and `priorityClassRef` of a Kueue Workload's spec."""
    kind = "WorkloadPriorityClass" if priority.group == WORKLOADS.group else "PriorityClass"
    reference = {"group": priority.group, "kind": kind, "name": priority.name}
    return {"priority": priority.value, "priorityClassRef": reference}


def requested_priority(resource: Mapping[str, Any], pod_sets: list[dict[str, Any]]) -> tuple[str, str] | None:
    """Return the API group and name of the priority class in the job's label, or else in its templates."""
    if name := (resource["metadata"].get("labels") or {}).get(PRIORITY_LABEL):
        return WORKLOADS.group, str(name)
    named = (p["template"]["spec"].get("priorityClassName") for p in pod_sets)
    first_name = next((str(name) for name in named if name), None)
    return None if first_name is None else (POD_PRIORITIES.group, first_name)


def pod_sets(context: JobContext) -> list[dict[str, Any]]:
    """Return the pod sets of a job's Kueue Workload: an aggregator, N + b workers, and any shards."""
    workers = context.job.spec.aggregation.total
    counts: dict[Role, int] = {"aggregator": 1, "worker": workers, "shard": context.shards}
    return [
        {"name": role, "count": count, "template": {"spec": _scheduling_spec(context, role)}}
        for role, count in counts.items()
        if count
    ]


def workload(
    context: JobContext, queue: str, sets: list[dict[str, Any]], priority: Priority | None
) -> dict[str, Any]:
    """Return the manifest of a job's Kueue Workload, for the LocalQueue `queue` and the pod sets `sets`."""
    spec: dict[str, Any] = {"queueName": queue, "podSets": sets}
    if priority is not None:
        spec |= priority_fields(priority)
    metadata = context.metadata(workload_name(context.name), {JOB_LABEL: context.uid})
    digest = hashlib.sha256(json.dumps(spec, sort_keys=True).encode()).hexdigest()[:16]
    metadata["annotations"] = {DIGEST_ANNOTATION: digest}
    return {"apiVersion": WORKLOADS.api_version, "kind": "Workload", "metadata": metadata, "spec": spec}


def _scheduling_spec(context: JobContext, role: Role) -> dict[str, Any]:
    spec = render.pod(context, ReplicaId(role, 0, 1))["spec"]
    trimmed: dict[str, Any] = {field: spec[field] for field in _POD if spec.get(field)}
    trimmed["containers"] = [_scheduling_container(container) for container in spec["containers"]]
    if spec.get("initContainers"):
        trimmed["initContainers"] = [_scheduling_container(container) for container in spec["initContainers"]]
    return trimmed


def _scheduling_container(container: Mapping[str, Any]) -> dict[str, Any]:
    return {field: container[field] for field in _CONTAINER if container.get(field)}


def flavors_of(workload: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the ResourceFlavors that were assigned to an admitted Workload."""
    names: list[str] = []
    for assignment in _assignments(workload):
        names += (assignment.get("flavors") or {}).values()
    return tuple(dict.fromkeys(names))


def placements(workload: Mapping[str, Any], flavors: Mapping[str, Mapping[str, Any]]) -> dict[str, Placement]:
    """Return by role what the Workload's admission checks and its `flavors` add to the pods."""
    by_role: dict[str, Placement] = {}
    for assignment in _assignments(workload):
        placement = Placement()
        for name in dict.fromkeys((assignment.get("flavors") or {}).values()):
            spec = flavors[name].get("spec") or {}
            tolerations = tuple(spec.get("tolerations") or ())
            of_flavor = Placement(node_selector=spec.get("nodeLabels") or {}, tolerations=tolerations)
            placement = placement.join(of_flavor)
        by_role[assignment["name"]] = placement
    for check in workload["status"].get("admissionChecks") or ():
        for update in check.get("podSetUpdates") or ():
            by_role[update["name"]] = by_role.get(update["name"], Placement()).join(_updated(update))
    return by_role


def _updated(update: Mapping[str, Any]) -> Placement:
    return Placement(
        node_selector=update.get("nodeSelector") or {},
        tolerations=tuple(update.get("tolerations") or ()),
        labels=update.get("labels") or {},
        annotations=update.get("annotations") or {},
    )


def _assignments(workload: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    return list((workload["status"].get("admission") or {}).get("podSetAssignments") or ())
