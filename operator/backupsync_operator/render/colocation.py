"""Places a pod on the node of another pod of its job. These are preferences, so it stays schedulable."""

import copy
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from backupsync.kube.template_validation import container_of, pod_spec_of, template_of
from backupsync.lifecycle.types import Role
from backupsync_operator.render.context import JobContext
from backupsync_operator.render.pod_defaults import resources_with_defaults
from backupsync_operator.render.scheduling import HOSTNAME_LABEL, prefer

_PLACEMENT_FIELDS: Final = ("affinity", "nodeSelector", "nodeName")


def place_beside(context: JobContext, spec: dict[str, Any], role: Role, other: Role, weight: int) -> None:
    """Make the pod `spec` of `role` prefer the nodes of `other`, unless its own template places it."""
    if is_placed_by_template(context, role):
        return
    with suppress(AttributeError, TypeError):  # the API server explains a malformed field better
        term = on_the_same_node(context.selector(other), weight)
        spec["affinity"] = prefer(spec.get("affinity"), "podAffinity", term)
        labels = pod_spec_of(context.job, other).get("nodeSelector", context.defaults[other].node_selector)
        if labels and isinstance(labels, Mapping):  # this applies before the other pod is scheduled
            wanted = [{"key": key, "operator": "In", "values": [value]} for key, value in labels.items()]
            term = {"weight": weight, "preference": {"matchExpressions": wanted}}
            spec["affinity"] = prefer(spec["affinity"], "nodeAffinity", term)
        inherit_tolerations(context, spec, role, other)


def is_placed_by_template(context: JobContext, role: Role) -> bool:
    """Whether the user's pod template for `role` sets `affinity`, `nodeSelector` or `nodeName`."""
    template_spec = template_of(context.job, role).get("spec") or {}
    return any(field in template_spec for field in _PLACEMENT_FIELDS)


def inherit_tolerations(context: JobContext, spec: dict[str, Any], role: Role, other: Role) -> None:
    """Add the tolerations of the role `other` to `spec`, the pod spec of `role`.

    This does nothing if the user's pod template for `role` sets `tolerations`.
    """
    if "tolerations" in (template_of(context.job, role).get("spec") or {}):
        return
    with suppress(AttributeError, TypeError):
        own = list(spec.get("tolerations") or ())
        if added := [toleration for toleration in _tolerations(context, other) if toleration not in own]:
            spec["tolerations"] = [*own, *copy.deepcopy(added)]


def place_apart(context: JobContext, spec: dict[str, Any], other: Role, weight: int) -> None:
    """Add a pod anti-affinity to `spec` that cancels its attraction to the pods of role `other`.

    The two roles prefer each other's nodes, each with an affinity of this `weight`.
    """
    with suppress(AttributeError, TypeError):
        for _ in range(2):  # the scheduler counts the affinities of both pods
            term = on_the_same_node(context.selector(other), weight)
            spec["affinity"] = prefer(spec.get("affinity"), "podAntiAffinity", term)


def on_the_same_node(labels: dict[str, str], weight: int) -> dict[str, Any]:
    """Return a weighted pod (anti-)affinity term for sharing a node with the pods that have these labels."""
    term = {"labelSelector": {"matchLabels": labels}, "topologyKey": HOSTNAME_LABEL}
    return {"weight": weight, "podAffinityTerm": term}


def _tolerations(context: JobContext, role: Role) -> Iterator[Any]:
    """Yield a role's tolerations, including those that it gets for requesting GPUs.

    The admission controller ExtendedResourceToleration adds those only to pods that request the resource.
    """
    defaults = context.defaults[role]
    given = pod_spec_of(context.job, role).get("tolerations", defaults.tolerations)
    yield from given if isinstance(given, list | tuple) else ()
    resources = resources_with_defaults(container_of(context.job, role).get("resources"), defaults)
    for name in resources.get("limits") or ():  # an extended resource always has a limit
        if "/" in name:
            yield {"key": name, "operator": "Exists", "effect": "NoSchedule"}
