"""Renders the pod of a worker, shard or aggregator from the user's template.

The template takes precedence, except for restartPolicy (a new attempt is a new pod), the operator's labels,
volumes and mounts, and the BACKUPSYNC_* variables. The operator's defaults fill in the rest.
"""

import copy
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from backupsync.analysis.memory_needs import MEBIBYTE
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import can_share
from backupsync.planner.kube.security_context import pod_security, without_fs_group
from backupsync.planner.kube.shared_claims import attach_read_only, omits_fs_group
from backupsync.planner.kube.template_validation import container_of, pod_spec_of, template_of, user_of
from backupsync.planner.lifecycle.roles.ddp.workers import saves_on_sigterm
from backupsync.planner.lifecycle.roles.sharding.default_shards import requests_estimated_memory
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.spec.quantities import parse_quantity
from backupsync_operator.k8s.nodes import tolerated_nodes
from backupsync_operator.render import pod_defaults, project, shard_placement, shards, worker_code
from backupsync_operator.render.containers import (
    complete_container,
    environment,
    gpus_of,
    init_containers,
    shard_threads,
    share_memory,
    threads_of,
    volumes,
)
from backupsync_operator.render.context import (
    JobContext,
    default_grace_seconds,
    main_container,
    unknown_metadata,
)
from backupsync_operator.render.scheduling import (
    HOSTNAME_LABEL,
    Placement,
    apply_placement,
    avoid_nodes,
    avoid_pods,
    prefer,
    weaken_spread,
)


class _Avoidance(NamedTuple):
    """The nodes that a new pod should keep off, because they are suspected or its predecessors leave them."""

    suspected: tuple[str, ...] = ()
    """The nodes that the job suspects of being slow or faulty, which its new pod should avoid if it can."""
    left: tuple[str, ...] = ()
    """The nodes from which the pod's predecessors are being moved away, and which it must not use."""
    ranks: tuple[int, ...] = ()
    """The ranks of the old pods that the new pod replaces, and that keep running while it starts."""


def pod(context: JobContext, replica: ReplicaId) -> dict[str, Any]:
    """Return the Kubernetes Pod for one of a job's processes, such as a worker, a shard or the aggregator."""
    template = copy.deepcopy(dict(template_of(context.job, replica.role)))
    spec: dict[str, Any] = template.get("spec") or {}
    container = main_container(spec, replica.role)
    if replica.role == "shard":
        shards.inherit(context, spec, container)
    if replica.role != "worker" and context.job.spec.has_program_optimizer:
        worker_code.inherit(context, replica.role, spec, container)
    project.add_volumes(context, replica.role, spec, container)
    spec["restartPolicy"] = "Never"
    spec.setdefault("enableServiceLinks", False)
    spec.setdefault("automountServiceAccountToken", False)
    spec.setdefault("terminationGracePeriodSeconds", default_grace_seconds(context, replica.role))
    if spec.get("hostNetwork") and spec.get("dnsPolicy") in (None, "", "ClusterFirst"):
        # With hostNetwork, ClusterFirst falls back to the node's resolver, which cannot resolve Services.
        spec["dnsPolicy"] = "ClusterFirstWithHostNet"
    spec["securityContext"] = _pod_security(context, replica.role, spec.get("securityContext") or {})
    has_gpus = gpus_of(_resources(context, replica.role)) > 0
    # The main container depends on the RuntimeClass.
    pod_defaults.apply_runtime_class(spec, context.defaults[replica.role], has_gpus=has_gpus)
    _complete_containers(context, replica, spec)
    if added := init_containers(context, replica.role, spec):
        spec["initContainers"] = [*added, *(spec.get("initContainers") or ())]
    for init in spec.get("initContainers") or ():  # the pod's status then has the end of a failed one's log
        init.setdefault("terminationMessagePolicy", "FallbackToLogsOnError")
    spec["volumes"] = volumes(context, replica.role, spec)
    attach_read_only(spec)
    if replica.role == "worker" and context.job.spec.is_ddp:
        _complete_ddp_worker(context, replica, spec)
    planned = _nodes_to_avoid(context.status, replica)
    _add_preferences(context, replica, planned, spec)
    body = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": _metadata(context, replica, template.get("metadata") or {}),
        "spec": spec,
    }
    result = apply_placement(body, context.placements.get(replica.role, Placement()))
    _avoid_terminating_nodes(context, result["spec"])
    leave_nodes(context, result["spec"], replica.role, planned.left, planned.ranks)
    return result


def _complete_ddp_worker(context: JobContext, replica: ReplicaId, spec: dict[str, Any]) -> None:
    """Give the pod a DNS name, and an emptyDir in place of a PVC that only worker 0 can mount."""
    spec["hostname"] = names.pod_name(context.name, replica)
    spec["subdomain"] = names.service_name(context.name, "worker")
    if replica.rank and not can_share(context.job, context.place, "worker"):
        own = {"name": names.CHECKPOINT_VOLUME, "emptyDir": {}}
        spec["volumes"] = [own if v.get("name") == own["name"] else v for v in spec["volumes"]]


def _add_preferences(
    context: JobContext, replica: ReplicaId, planned: _Avoidance, spec: dict[str, Any]
) -> None:
    if suspected := [node for node in planned.suspected if node not in planned.left]:
        spec["affinity"] = avoid_nodes(spec.get("affinity"), suspected)
    peers = {names.UID_LABEL: context.uid, names.ROLE_LABEL: replica.role}
    pod_defaults.apply_defaults(spec, context.defaults[replica.role], peers, spreads=not planned.suspected)
    handled = (*planned.left, *planned.suspected)
    if found_slow := [node for node in context.suspected if node not in handled]:
        spec["affinity"] = avoid_nodes(spec.get("affinity"), found_slow)
        _weaken_default_spread(context, replica.role, spec)
    if replica.role == "worker":
        _avoid_shards_on(context, spec, suspected)
        if len(suspected) > 1 and not planned.left:
            # The first is the node that it has just left. If all are suspected, any other is still better.
            spec["affinity"] = avoid_nodes(spec.get("affinity"), suspected[:1])
        if context.status.nodes_without_gpu:
            spec["affinity"] = avoid_nodes(spec.get("affinity"), context.status.nodes_without_gpu)
    elif replica.role == "shard":
        shard_placement.place(context, spec, replica)


def worker_annotations(context: JobContext) -> dict[str, str]:
    """Protect a DDP job's workers unless the script saves on SIGTERM, since evicting one restarts all."""
    loses_steps = context.job.spec.is_ddp and not saves_on_sigterm(context.job.spec, context.status)
    return {"karpenter.sh/do-not-disrupt": "true"} if loses_steps else {}


def spreads_gpu_workers(context: JobContext) -> bool:
    """Whether the workers have GPUs, and the operator's default topology spread prefers separate nodes."""
    given = pod_spec_of(context.job, "worker")
    if given.get("affinity") or "topologySpreadConstraints" in given:
        return False
    workers = context.job.spec.aggregation.total
    separates_workers = any(
        constraint.get("topologyKey") == HOSTNAME_LABEL
        and constraint.get("whenUnsatisfiable") == "ScheduleAnyway"
        and constraint.get("maxSkew", 1) < workers
        for constraint in context.defaults["worker"].topology_spread_constraints
    )
    with suppress(AttributeError, TypeError, ValueError):  # the API server explains a malformed field better
        resources = _resources(context, "worker")
        return separates_workers and bool(gpus_of(resources) or resources.get("claims"))
    return False


def leave_nodes(
    context: JobContext,
    spec: dict[str, Any],
    role: Role,
    left: Sequence[str],
    ranks: Collection[int] | None = None,
) -> None:
    """Keep a new pod off the nodes `left`, which its predecessors (of `role`, and of any `ranks`) leave."""
    # A taint that the pod does not tolerate keeps it off a node already.
    tolerations = spec.get("tolerations")
    nodes = [node for node in left if tolerated_nodes(tolerations, {node: context.leaving.get(node, ())})]
    predecessors = {
        replica: node
        for replica, node in context.pod_nodes.items()
        if replica.role == role and node in nodes and (ranks is None or replica.rank in ranks)
    }
    # Karpenter adds no node for a pod whose requirements name a node, so the pod avoids its predecessors
    # instead. If they are gone, it only prefers other nodes, because the job is waiting for it.
    if predecessors:
        spec["affinity"] = avoid_pods(spec.get("affinity"), _terms_for(context, role, predecessors))
    if vacated := [node for node in nodes if node not in predecessors.values()]:
        # This must outweigh the affinities and the spread that brought the predecessors there.
        spec["affinity"] = avoid_nodes(spec.get("affinity"), vacated, overrides=True)
        _weaken_default_spread(context, role, spec)


def _terms_for(context: JobContext, role: Role, replicas: Collection[ReplicaId]) -> Iterator[dict[str, Any]]:
    """Yield terms that select exactly these pods. A broader anti-affinity would keep later pods away too."""
    for attempt in sorted({replica.attempt for replica in replicas}):
        ranks = sorted(str(replica.rank) for replica in replicas if replica.attempt == attempt)
        selector = {
            "matchLabels": context.selector(role) | {names.ATTEMPT_LABEL: str(attempt)},
            "matchExpressions": [{"key": names.RANK_LABEL, "operator": "In", "values": ranks}],
        }
        yield {"labelSelector": selector, "topologyKey": HOSTNAME_LABEL}


def _avoid_shards_on(context: JobContext, spec: dict[str, Any], nodes: Collection[str]) -> None:
    """Make a worker avoid the shards on `nodes`, whose affinity to workers would draw it back there."""
    there = [other for other, node in context.pod_nodes.items() if other.role == "shard" and node in nodes]
    with suppress(AttributeError, TypeError):  # the API server explains a malformed field better
        for term in _terms_for(context, "shard", there):
            weighted = {"weight": shard_placement.BESIDE_WEIGHT, "podAffinityTerm": term}
            spec["affinity"] = prefer(spec.get("affinity"), "podAntiAffinity", weighted)


def _pod_security(context: JobContext, role: Role, given: dict[str, Any]) -> dict[str, Any]:
    # An aggregator that writes to the volume on which a DDP job's script saves runs as the workers' user.
    shares = role == "aggregator" and context.job.spec.is_ddp and context.writes_checkpoints(role)
    user = user_of(context.job, "worker") if shares else {}
    security = pod_security(user | given, openshift=context.openshift)
    annotations = context.defaults[role].annotations
    if not context.openshift and omits_fs_group(context.job, role, annotations, context.untouched):
        return without_fs_group(security)
    return security


def _complete_containers(context: JobContext, replica: ReplicaId, spec: dict[str, Any]) -> None:
    """Add what BackupSync needs, such as resources and variables, to the main container in a pod's `spec`."""
    containers = spec["containers"]
    threads: dict[str, int] = {role: _threads(context, role) for role in ("worker", replica.role)}
    variables = environment(context, replica, threads, _resources(context, replica.role))
    for index, container in enumerate(containers):
        if container.get("name") == replica.role:
            if resources := _resources(context, replica.role):
                container["resources"] = resources
            containers[index] = complete_container(context, replica.role, container, spec, variables)
            share_memory(containers[index], spec)


def _avoid_terminating_nodes(context: JobContext, spec: dict[str, Any]) -> None:
    """Make a pod prefer other nodes to those that are about to be removed, if it tolerates their taints."""
    if nodes := tolerated_nodes(spec.get("tolerations"), context.leaving):
        # A requirement would outlast the termination notice, and Karpenter may provision no node for it.
        spec["affinity"] = avoid_nodes(spec.get("affinity"), nodes)


def _weaken_default_spread(context: JobContext, role: Role, spec: dict[str, Any]) -> None:
    if "topologySpreadConstraints" not in pod_spec_of(context.job, role):
        weaken_spread(spec.get("topologySpreadConstraints", ()), context.job.spec.aggregation.total)


def _nodes_to_avoid(status: JobStatus, replica: ReplicaId) -> _Avoidance:
    for shard in status.shards:
        if shard.id == replica:
            return _Avoidance(shard.avoid, (shard.leaves,) if shard.leaves else (), (shard.index,))
    intent = next((worker for worker in status.workers if worker.id == replica), None)
    suspected = () if intent is None else intent.avoid
    relocation = status.relocation if replica.role == "aggregator" else None
    if relocation is not None and (relocation.stage, relocation.attempt) == ("Starting", replica.attempt):
        return _Avoidance(suspected, relocation.nodes)
    # Only a surge replica must avoid its predecessor's node: a slow worker is better than none, and a small
    # cluster may have only suspected nodes left.
    is_moving = any((move.rank, move.successor) == (replica.rank, replica.attempt) for move in status.moves)
    if intent is None or not intent.candidate or is_moving:
        return _Avoidance(suspected)
    if (replacement := status.group.replacement) is not None:
        return _Avoidance(suspected, replacement.nodes, replacement.ranks)
    return _Avoidance(suspected, suspected[:1], (replica.rank,))


def _threads(context: JobContext, role: Role) -> int:
    if role == "worker" and context.job.spec.training.threads:
        return context.job.spec.training.threads
    if role == "shard":
        return shard_threads(context.job.spec.central_optimizer, _resources(context, role))
    processes = context.job.spec.worker.process_count if role == "worker" else 1
    return max(1, threads_of({"resources": _resources(context, role)}) // processes)


def _resources(context: JobContext, role: Role) -> dict[str, Any]:
    given = container_of(context.job, role).get("resources")
    pod_wide = pod_spec_of(context.job, role).get("resources")
    # The defaults might conflict with pod-level resources.
    resources = (
        dict(given or {}) if pod_wide else pod_defaults.resources_with_defaults(given, context.defaults[role])
    )
    mebibytes = context.status.default_shards.mebibytes
    if role == "shard" and mebibytes and requests_estimated_memory(context.job):
        requests = resources.get("requests") or {}
        if parse_quantity(requests.get("memory") or 0) < mebibytes * MEBIBYTE:
            resources["requests"] = {**requests, "memory": f"{mebibytes}Mi"}
    return resources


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
        **(worker_annotations(context) if replica.role == "worker" else {}),
        **(shards.default_annotations(context) if replica.role == "shard" else defaults.annotations),
        **context.inherited_annotations(),
        **(given.get("annotations") or {}),
    }
    if annotations:
        result["annotations"] = annotations
    return result
