"""The default placement of a shard's pod, on the node that the planner has chosen (ADR 0055).

Beside the workers, shards need no machines of their own, and their traffic is spread over the workers' links.
These are preferences, except for a move that the job can do without.
"""

import copy
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import container_of, pod_spec_of, template_of
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import ShardIntent
from backupsync_operator.render.context import JobContext
from backupsync_operator.render.pod_defaults import resources_with_defaults
from backupsync_operator.render.scheduling import HOSTNAME_LABEL, Placement, prefer, require, weaken_spread

_SPREAD_WEIGHT: Final = 100
BESIDE_WEIGHT: Final = 50
"""Below `_SPREAD_WEIGHT`, so that a free node is better than one with a worker and another shard."""
_PAIR_WEIGHT: Final = 5
"""The scheduler counts it for both shards of a pair. The sum is still far below `BESIDE_WEIGHT`, so that the
node that the planner has chosen wins.
"""
_WORKER_NODE_WEIGHT: Final = 100
_OTHER_POOL_WEIGHT: Final = 50
"""Half the weight of a worker's node. Free nodes of the workers' pool get neither, and so come last."""
_MAX_NAMED_NODES: Final = 8
"""Each node needs a term of its own. Workers are alike, so if this many nodes are full, the rest are too."""
_PLACEMENT_FIELDS: Final = ("affinity", "nodeSelector", "nodeName")
_INSTANCE_TYPE_LABEL: Final = "node.kubernetes.io/instance-type"
_GANG_KEYS: Final = ("pod-group", "task-group", "group-name", "gang.")
"""Substrings of the label and annotation keys with which gang schedulers group pods."""


def follows_workers(context: JobContext) -> bool:
    """Whether a job's shards may be created after its workers are scheduled, to join them on their nodes."""
    if not context.shards or _is_placed_by_template(context):
        return False
    if "topologySpreadConstraints" in pod_spec_of(context.job, "shard") or _may_be_gang_scheduled(context):
        return False
    return _node_selector(context, "shard").items() <= _node_selector(context, "worker").items()


def _is_placed_by_template(context: JobContext) -> bool:
    return any(field in pod_spec_of(context.job, "shard") for field in _PLACEMENT_FIELDS)


def _may_be_gang_scheduled(context: JobContext) -> bool:
    """Whether a scheduler may keep the workers pending until the shards exist."""
    spec = pod_spec_of(context.job, "worker")
    if spec.get("schedulingGroup") or spec.get("schedulerName") not in (None, "", "default-scheduler"):
        return True
    metadata = template_of(context.job, "worker").get("metadata") or {}
    defaults = context.defaults["worker"]
    keys = [*(metadata.get("labels") or ()), *defaults.labels, *context.inherited_labels()]
    keys += [*(metadata.get("annotations") or ()), *defaults.annotations, *context.inherited_annotations()]
    return any(part in key for key in keys for part in _GANG_KEYS)


def _node_selector(context: JobContext, role: Role) -> dict[str, Any]:
    given = pod_spec_of(context.job, role).get("nodeSelector", context.defaults[role].node_selector)
    assigned = context.placements.get(role, Placement()).node_selector
    return {**(given if isinstance(given, Mapping) else {}), **assigned}


def place(context: JobContext, spec: dict[str, Any], replica: ReplicaId) -> None:
    """Draw a shard to the workers' nodes and spread the shards, unless its template decides otherwise."""
    shard = next((shard for shard in context.status.shards if shard.id == replica), None)
    workers = {pod: node for pod, node in sorted(context.pod_nodes.items()) if pod.role == "worker" and node}
    if shard is not None and shard.follows_workers and workers:
        _place_among_workers(context, spec, shard, workers)
        return
    given = pod_spec_of(context.job, "shard")
    if "affinity" not in given and "topologySpreadConstraints" not in given:
        _avoid_other_shards(context, spec, replica.rank)
    if not _is_placed_by_template(context):
        _prefer_any_worker(context, spec)
    if given.get("nodeSelector"):  # it may well select the workers' pool
        _inherit_tolerations(context, spec)


def _prefer_any_worker(context: JobContext, spec: dict[str, Any]) -> None:
    with suppress(AttributeError, TypeError):  # the API server explains a malformed field better
        term = _on_the_same_node(context.selector("worker"), BESIDE_WEIGHT)
        spec["affinity"] = prefer(spec.get("affinity"), "podAffinity", term)
        default_labels = context.defaults["worker"].node_selector
        labels = pod_spec_of(context.job, "worker").get("nodeSelector", default_labels)
        if labels and isinstance(labels, Mapping):  # this applies before any worker is scheduled
            wanted = [{"key": key, "operator": "In", "values": [value]} for key, value in labels.items()]
            _prefer_nodes(spec, {"matchExpressions": wanted}, BESIDE_WEIGHT)
        _inherit_tolerations(context, spec)


def _inherit_tolerations(context: JobContext, spec: dict[str, Any]) -> None:
    if "tolerations" in pod_spec_of(context.job, "shard"):
        return
    with suppress(AttributeError, TypeError):
        own = list(spec.get("tolerations") or ())
        if added := [toleration for toleration in _worker_tolerations(context) if toleration not in own]:
            spec["tolerations"] = [*own, *copy.deepcopy(added)]


def _worker_tolerations(context: JobContext) -> Iterator[Any]:
    """Yield the workers' tolerations, including those that ExtendedResourceToleration adds for their GPUs."""
    defaults = context.defaults["worker"]
    given = pod_spec_of(context.job, "worker").get("tolerations", defaults.tolerations)
    yield from given if isinstance(given, list | tuple) else ()
    resources = resources_with_defaults(container_of(context.job, "worker").get("resources"), defaults)
    for name in resources.get("limits") or ():  # an extended resource always has a limit
        if "/" in name:
            yield {"key": name, "operator": "Exists", "effect": "NoSchedule"}


def _place_among_workers(
    context: JobContext, spec: dict[str, Any], shard: ShardIntent, workers: Mapping[ReplicaId, str]
) -> None:
    """Place a shard beside a worker; `workers` has the node of each scheduled one.

    The pod prefers or requires `shard.target`, then other workers' nodes, then nodes that no worker can use.
    """
    _inherit_tolerations(context, spec)
    _prefer_other_pools(context, spec, next(iter(workers.values())))
    neighbours = [worker for worker, node in workers.items() if node == shard.target]
    if not neighbours:
        _avoid_other_shards(context, spec, shard.index)
        return
    worker = min(neighbours, key=lambda worker: worker.rank != shard.index)
    # Without the attempt, this also draws a restarted worker back to its shard.
    labels = context.selector("worker") | {names.RANK_LABEL: str(worker.rank)}
    spec["affinity"] = prefer(spec.get("affinity"), "podAffinity", _on_the_same_node(labels, BESIDE_WEIGHT))
    if shard.requires_target:
        selector = {"matchLabels": labels | {names.ATTEMPT_LABEL: str(worker.attempt)}}
        term = {"labelSelector": selector, "topologyKey": HOSTNAME_LABEL}
        spec["affinity"] = require(spec["affinity"], "podAffinity", [term])
        return
    avoided = (shard.leaves, *shard.avoid, *context.suspected, *context.leaving)
    nodes = [node for node in dict.fromkeys((shard.target, *workers.values())) if node not in avoided]
    for node in nodes[:_MAX_NAMED_NODES]:
        field = {"key": "metadata.name", "operator": "In", "values": [node]}
        _prefer_nodes(spec, {"matchFields": [field]}, _WORKER_NODE_WEIGHT)
    _spread_weakly(context, spec)
    if len(workers) >= context.job.spec.aggregation.total:  # or it could be pushed to a worker's future node
        _avoid_paired_shard(context, spec, shard.index)


def _prefer_other_pools(context: JobContext, spec: dict[str, Any], worker_node: str) -> None:
    """Make a shard leave the free nodes of the workers' pool to backups, replacements or the autoscaler."""
    pool = _node_selector(context, "worker")
    if instance_type := context.node_labels.get(worker_node, {}).get(_INSTANCE_TYPE_LABEL):
        pool.setdefault(_INSTANCE_TYPE_LABEL, instance_type)
    for key, value in pool.items():
        expression = {"key": key, "operator": "NotIn", "values": [value]}
        _prefer_nodes(spec, {"matchExpressions": [expression]}, max(1, _OTHER_POOL_WEIGHT // len(pool)))


def _prefer_nodes(spec: dict[str, Any], preference: Mapping[str, Any], weight: int) -> None:
    term = {"weight": weight, "preference": preference}
    spec["affinity"] = prefer(spec.get("affinity"), "nodeAffinity", term)


def _spread_weakly(context: JobContext, spec: dict[str, Any]) -> None:
    """Replace the scheduler's default spread of a Service's pods with one too weak to outweigh affinities."""
    constraint = {
        "topologyKey": HOSTNAME_LABEL,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": context.selector("shard")},
    }
    weaken_spread(spec.setdefault("topologySpreadConstraints", [constraint]), context.shards)


def _avoid_paired_shard(context: JobContext, spec: dict[str, Any], index: int) -> None:
    """Keep shards 0 and 1 apart, 2 and 3, and so on, so that a mirror can be on another node in any pool."""
    # An anti-affinity to all shards would add up, and push them off a node with many workers.
    other = index - 1 if index % 2 else index + 1
    term = _on_the_same_node(context.selector("shard") | {names.RANK_LABEL: str(other)}, _PAIR_WEIGHT)
    spec["affinity"] = prefer(spec.get("affinity"), "podAntiAffinity", term)


def _avoid_other_shards(context: JobContext, spec: dict[str, Any], index: int) -> None:
    term = _on_the_same_node(context.selector("shard"), _SPREAD_WEIGHT)
    # The scheduler also counts the pod that this one replaces, whose node is about to have no shard.
    others = {"key": names.RANK_LABEL, "operator": "NotIn", "values": [str(index)]}
    term["podAffinityTerm"]["labelSelector"]["matchExpressions"] = [others]
    spec["affinity"] = prefer(spec.get("affinity"), "podAntiAffinity", term)


def _on_the_same_node(labels: dict[str, str], weight: int) -> dict[str, Any]:
    term = {"labelSelector": {"matchLabels": labels}, "topologyKey": HOSTNAME_LABEL}
    return {"weight": weight, "podAffinityTerm": term}
