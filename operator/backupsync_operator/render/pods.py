"""Renders the pod of a worker, chief, shard or aggregator from the user's template.

The template takes precedence, except for restartPolicy (a new attempt is a new pod), the operator's labels,
volumes and mounts, and the BACKUPSYNC_* variables. The operator's defaults fill in the rest.
"""

import copy
import math
from collections.abc import Sequence
from typing import Any

from backupsync.kube import names
from backupsync.kube.security_context import pod_security
from backupsync.kube.template_validation import container_of, effective_template, pod_spec_of, user_of
from backupsync.lifecycle.types import JobStatus, ReplicaId, Role
from backupsync_operator.k8s.nodes import tolerated_nodes
from backupsync_operator.render import project, shards
from backupsync_operator.render.colocation import place_beside
from backupsync_operator.render.containers import (
    complete_container,
    environment,
    gpus_of,
    init_containers,
    share_memory,
    threads_of,
    volumes,
)
from backupsync_operator.render.context import JobContext, unknown_metadata
from backupsync_operator.render.pod_defaults import apply_defaults, resources_with_defaults
from backupsync_operator.render.scheduling import Placement, apply_placement, avoid_nodes, weaken_spread

_GRACE_SECONDS = {"worker": 30, "aggregator": 60, "shard": 60, "chief": 60}
"""Default termination grace periods, in which an aggregator or a chief saves and a shard moves."""
_PARTNER_WEIGHT = 100
"""The highest weight that Kubernetes allows: partners exchange the whole model in every iteration."""


def pod(context: JobContext, replica: ReplicaId) -> dict[str, Any]:
    """Return the pod of `replica`."""
    template = copy.deepcopy(dict(effective_template(context.job, replica.role)))
    spec: dict[str, Any] = template.get("spec") or {}
    container = _main_container(spec, replica.role)
    if replica.role == "shard":
        shards.inherit(context, spec, container)
    project.add_volumes(context, replica.role, spec, container)
    spec["restartPolicy"] = "Never"
    spec.setdefault("enableServiceLinks", False)
    spec.setdefault("automountServiceAccountToken", False)
    spec.setdefault("terminationGracePeriodSeconds", _grace_seconds(context, replica.role))
    if spec.get("hostNetwork") and spec.get("dnsPolicy") in (None, "", "ClusterFirst"):
        # With hostNetwork, ClusterFirst falls back to the node's resolver, which cannot resolve Services.
        spec["dnsPolicy"] = "ClusterFirstWithHostNet"
    spec["securityContext"] = _pod_security(context, replica.role) | (spec.get("securityContext") or {})
    _complete_containers(context, replica, spec)
    if added := init_containers(context, replica.role, spec):
        spec["initContainers"] = [*added, *(spec.get("initContainers") or ())]
    _keep_init_logs(spec.get("initContainers") or [])
    spec["volumes"] = volumes(context, replica.role, spec)
    if replica.role == "worker":
        context.kind.complete_worker(replica, spec)
    _avoid_planned_nodes(context, replica, spec)
    peers = {names.UID_LABEL: context.uid, names.ROLE_LABEL: replica.role}
    apply_defaults(spec, context.defaults[replica.role], peers)
    _avoid_suspected_nodes(context, replica, spec)
    if replica.role == "shard":
        shards.place(context, spec, replica.rank)
    elif replica.role in ("worker", "chief") and context.status.nodes_without_gpu:
        # Such a chief does not prefer the aggregator's node, which may be one of them.
        spec["affinity"] = avoid_nodes(spec.get("affinity"), context.status.nodes_without_gpu, required=False)
    elif partner := context.kind.partners.get(replica.role):
        place_beside(context, spec, replica.role, partner, weight=_PARTNER_WEIGHT)
    body = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": _metadata(context, replica, template.get("metadata") or {}),
        "spec": spec,
    }
    result = apply_placement(body, context.placements.get(replica.role, Placement()))
    _avoid_terminating_nodes(context, result["spec"])
    relocation = context.status.relocation(replica.role)
    if relocation is not None and (relocation.stage, relocation.attempt) == ("Starting", replica.attempt):
        leave_nodes(context, relocation.nodes, result["spec"])
    replacement = context.status.group.replacement
    if replacement is not None and any(new.id == replica for new in replacement.pods):
        leave_nodes(context, replacement.nodes, result["spec"])
    return result


def leave_nodes(context: JobContext, left: Sequence[str], spec: dict[str, Any]) -> None:
    """Keep a placeholder or a successor off the nodes that are being left, and off others with a notice.

    A node is named only if no taint does that already, because Karpenter ignores pods that name nodes.
    """
    untainted = [node for node in left if node not in context.leaving]
    if nodes := [*untainted, *tolerated_nodes(spec.get("tolerations"), context.leaving)]:
        spec["affinity"] = avoid_nodes(spec.get("affinity"), nodes, required=True)


def _pod_security(context: JobContext, role: Role) -> dict[str, Any]:
    """Return a pod's default security context. An aggregator on a script's volume runs as the same user."""
    shares = role == "aggregator" and role != context.place.role and context.writes_checkpoints(role)
    user = user_of(context.job, context.place.role) if shares else {}
    return pod_security(user, openshift=context.openshift)


def _grace_seconds(context: JobContext, role: Role) -> int:
    """Return a role's default grace period. Shards, and scripts that save, get the time for a checkpoint."""
    needed = math.ceil(context.job.spec.run_policy.suspend_grace_seconds)
    saves = role in ("shard", context.kind.script_role)
    return max(_GRACE_SECONDS[role], needed if saves else 0)


def _main_container(spec: dict[str, Any], role: Role) -> dict[str, Any]:
    """Return the role's container in a pod's `spec`, after adding it if it is missing."""
    containers: list[dict[str, Any]] = spec.get("containers") or []
    if not any(container.get("name") == role for container in containers):
        containers = [{"name": role}, *containers]
        spec["containers"] = containers
    return next(container for container in containers if container.get("name") == role)


def _complete_containers(context: JobContext, replica: ReplicaId, spec: dict[str, Any]) -> None:
    """Complete the role's container in the pod's `spec`."""
    containers = spec["containers"]
    threads: dict[str, int] = {role: _threads(context, role) for role in ("worker", replica.role)}
    variables = environment(context, replica, threads, gpus_of(_resources(context, replica.role)))
    for index, container in enumerate(containers):
        if container.get("name") == replica.role:
            if resources := _resources(context, replica.role):
                container["resources"] = resources
            containers[index] = complete_container(context, replica.role, container, spec, variables)
            share_memory(containers[index], spec)


def _keep_init_logs(containers: list[dict[str, Any]]) -> None:
    """Make the kubelet copy the end of a failed init container's log into the pod's status."""
    for container in containers:
        container.setdefault("terminationMessagePolicy", "FallbackToLogsOnError")


def _avoid_terminating_nodes(context: JobContext, spec: dict[str, Any]) -> None:
    """Prefer nodes without a termination notice, if taints do not already ensure that.

    A requirement would outlast the notice, and Karpenter may not provision nodes for pods that name nodes.
    """
    if nodes := tolerated_nodes(spec.get("tolerations"), context.leaving):
        spec["affinity"] = avoid_nodes(spec.get("affinity"), nodes, required=False)


def _avoid_suspected_nodes(context: JobContext, replica: ReplicaId, spec: dict[str, Any]) -> None:
    """Make a pod prefer the nodes that no job suspects, even where its default spread would choose one."""
    forbidden, planned = _nodes_to_avoid(context.status, replica)
    nodes = [node for node in context.suspected if node not in (*forbidden, *planned)]
    if not nodes:
        return
    spec["affinity"] = avoid_nodes(spec.get("affinity"), nodes, required=False)
    if "topologySpreadConstraints" not in pod_spec_of(context.job, replica.role):
        weaken_spread(spec.get("topologySpreadConstraints", ()), context.job.spec.aggregation.total)


def _avoid_planned_nodes(context: JobContext, replica: ReplicaId, spec: dict[str, Any]) -> None:
    """Keep a replacement off the nodes that the planner wants it to avoid."""
    forbidden, suspected = _nodes_to_avoid(context.status, replica)
    if forbidden or suspected:
        kept_off = avoid_nodes(spec.get("affinity"), forbidden, required=True)
        spec["affinity"] = avoid_nodes(kept_off, suspected, required=False)


def _nodes_to_avoid(status: JobStatus, replica: ReplicaId) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the nodes that a replica must avoid, and those that it should avoid if it can."""
    for shard in status.shards:
        if shard.id == replica:
            forbidden = (shard.leaves,) if shard.leaves else ()
            return forbidden, shard.avoid
    pair = (replica.rank, replica.attempt)
    intent = next((worker for worker in status.workers if worker.id == replica), None)
    if intent is None:
        return (), ()
    # Only a surge replica must avoid its predecessor's node: a slow worker is better than none, and a small
    # cluster may have only suspected nodes left.
    is_moving = any((move.rank, move.successor) == pair for move in status.moves)
    if intent.candidate and not is_moving and status.group.replacement is None:  # that lists its own nodes
        return intent.avoid[:1], intent.avoid[1:]
    return (), intent.avoid


def _threads(context: JobContext, role: Role) -> int:
    if role in ("worker", "chief") and context.job.spec.training.threads:
        return context.job.spec.training.threads
    processes = context.job.spec.worker.process_count if role == "worker" else 1
    return max(1, threads_of({"resources": _resources(context, role)}) // processes)


def _resources(context: JobContext, role: Role) -> dict[str, Any]:
    """Return the main container's resources; pod-level resources disable the defaults, which may conflict."""
    given = container_of(context.job, role).get("resources")
    pod_wide = pod_spec_of(context.job, role).get("resources")
    return dict(given or {}) if pod_wide else resources_with_defaults(given, context.defaults[role])


def _metadata(context: JobContext, replica: ReplicaId, given: dict[str, Any]) -> dict[str, Any]:
    defaults = context.defaults[replica.role]
    labels = {
        **defaults.labels,
        **context.inherited_labels(),
        **(given.get("labels") or {}),
        **names.replica_labels(context.name, context.uid, replica),
    }
    result = context.metadata(names.pod_name(context.name, replica), labels, blocks_deletion=True)
    result |= unknown_metadata(given)
    annotations = {
        **(context.kind.worker_annotations(context.status) if replica.role == "worker" else {}),
        **defaults.annotations,
        **context.inherited_annotations(),
        **(given.get("annotations") or {}),
    }
    if annotations:
        result["annotations"] = annotations
    return result
