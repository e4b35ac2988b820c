"""Adds scheduling constraints to a pod: nodes and pods to avoid, and the placement that Kueue assigned."""

import copy
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self

HOSTNAME_LABEL: Final = "kubernetes.io/hostname"
_WEIGHT: Final = 100
"""The maximum weight of a node affinity, which makes avoided nodes the last choice."""
_SKEW_PER_POD: Final = 2
"""With this `maxSkew` per pod, a spread's bonus for an empty node is under half of an affinity's penalty."""
REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"


def avoid_nodes(affinity: Any, nodes: Sequence[str], *, overrides: bool = False) -> Any:
    """Return `affinity` with a preference against `nodes`. The API server explains a malformed one.

    With `overrides`, the existing preferred node affinities no longer match `nodes`. For a requirement, use
    `avoid_pods`, because Karpenter adds no node for a pod whose requirements name a node.
    """
    fields = [{"key": "metadata.name", "operator": "NotIn", "values": [node]} for node in nodes]
    try:
        result = copy.deepcopy(dict(affinity or {}))
        if overrides:
            preferred = (result.get("nodeAffinity") or {}).get(_PREFERRED) or ()
            _restrict((term.get("preference") for term in preferred), fields)
        return prefer(result, "nodeAffinity", {"weight": _WEIGHT, "preference": {"matchFields": fields}})
    except (AttributeError, TypeError, ValueError):
        return affinity


def avoid_pods(affinity: Any, terms: Iterable[Mapping[str, Any]]) -> Any:
    """Add the `terms` of a required pod anti-affinity. A malformed affinity is returned unchanged."""
    return require(affinity, "podAntiAffinity", terms)


def require(affinity: Any, kind: str, terms: Iterable[Mapping[str, Any]]) -> Any:
    """Return `affinity` with more required `terms`; `kind` is `podAffinity` or `podAntiAffinity`."""
    try:
        inner = (affinity or {}).get(kind) or {}
        required = [*(inner.get(REQUIRED) or ()), *terms]
    except (AttributeError, TypeError):
        return affinity
    return {**(affinity or {}), kind: {**inner, REQUIRED: required}}


def weaken_spread(constraints: Iterable[dict[str, Any]], pods: int) -> None:
    """Make the optional spread `constraints` of this many `pods` count for less than a node affinity.

    The scheduler weighs both equally, so an avoided node would win by being the only empty one. A higher
    maxSkew narrows the differences between the nodes' scores, and keeps their order.
    """
    for constraint in constraints:
        if constraint.get("whenUnsatisfiable") == "ScheduleAnyway":
            constraint["maxSkew"] = max(constraint.get("maxSkew", 1), _SKEW_PER_POD * pods)


def prefer(affinity: Mapping[str, Any] | None, kind: str, term: Mapping[str, Any]) -> dict[str, Any]:
    """Return `affinity` with one more weighted `term`; `kind` is a key such as `podAffinity`."""
    inner = (affinity or {}).get(kind) or {}
    return {**(affinity or {}), kind: {**inner, _PREFERRED: [*(inner.get(_PREFERRED) or ()), term]}}


def _restrict(terms: Iterable[dict[str, Any]], fields: Sequence[Mapping[str, Any]]) -> None:
    for term in terms:
        # An empty term must continue to match no node.
        if any(term.values()):
            term["matchFields"] = [*(term.get("matchFields") or ()), *fields]


@dataclass(frozen=True, kw_only=True)
class Placement:
    """What Kueue has assigned to a role's pods, to schedule them where their quota was reserved."""

    node_selector: Mapping[str, str] = field(default_factory=dict)
    tolerations: tuple[Mapping[str, Any], ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)

    def join(self, other: Self) -> Self:
        """Merge two sets of Kueue's node selectors, tolerations and pod metadata; `other` wins conflicts."""
        return replace(
            self,
            node_selector={**self.node_selector, **other.node_selector},
            tolerations=(*self.tolerations, *(t for t in other.tolerations if t not in self.tolerations)),
            labels={**self.labels, **other.labels},
            annotations={**self.annotations, **other.annotations},
        )


def apply_placement(body: dict[str, Any], placement: Placement) -> dict[str, Any]:
    """Return the pod `body` with `placement` applied. Its own labels and annotations take precedence."""
    metadata = dict(body["metadata"])
    spec = dict(body["spec"])
    if placement.node_selector:
        spec["nodeSelector"] = {**(spec.get("nodeSelector") or {}), **placement.node_selector}
    if placement.tolerations:
        given = list(spec.get("tolerations") or ())
        spec["tolerations"] = [*given, *(dict(t) for t in placement.tolerations if t not in given)]
    if placement.labels:
        metadata["labels"] = {**placement.labels, **metadata["labels"]}
    if placement.annotations:
        metadata["annotations"] = {**placement.annotations, **(metadata.get("annotations") or {})}
    return {**body, "metadata": metadata, "spec": spec}
