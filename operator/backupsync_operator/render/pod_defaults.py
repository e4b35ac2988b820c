"""Operator-wide defaults for the pods of jobs.

A field that a template sets, even to an empty value, is kept. Labels, annotations and resources merge by key.
"""

import copy
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict
from pydantic.alias_generators import to_camel

from backupsync.spec.quantities import parse_quantity

_UNMERGED_FIELDS = ("priority_class_name", "node_selector", "tolerations", "image_pull_secrets")


def _checked(amount: str | float) -> str | float:
    parse_quantity(amount)
    return amount


_Quantity = Annotated[str | int | float, AfterValidator(_checked)]


class _CamelCaseModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", alias_generator=to_camel, populate_by_name=True)


class Resources(_CamelCaseModel):
    """A container's default resource requests and limits, by resource name, such as `cpu`."""

    requests: dict[str, _Quantity] = {}
    limits: dict[str, _Quantity] = {}


class PodDefaults(_CamelCaseModel):
    """The defaults for one role's pods. `resources` applies to the main container."""

    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}
    priority_class_name: str = ""
    gpu_runtime_class_name: str = ""
    """The RuntimeClass of pods with GPUs. Other pods get none, because their nodes may lack the runtime."""
    node_selector: dict[str, str] = {}
    tolerations: tuple[dict[str, Any], ...] = ()
    image_pull_secrets: tuple[dict[str, str], ...] = ()
    topology_spread_constraints: tuple[dict[str, Any], ...] = ()
    """A missing `labelSelector` defaults to the pods of the same job and role."""
    resources: Resources = Resources()


def apply_defaults(
    spec: dict[str, Any], defaults: PodDefaults, peers: Mapping[str, str], *, spreads: bool = True
) -> None:
    """Add the defaults that a pod's `spec` lacks. `peers` are the labels of the job's pods of this role."""
    for field in _UNMERGED_FIELDS:
        if value := getattr(defaults, field):
            spec.setdefault(to_camel(field), copy.deepcopy(value))
    # The scheduler would give the default spread as much weight as the pod's own affinity.
    if spreads and defaults.topology_spread_constraints and not spec.get("affinity"):
        selector = {"labelSelector": {"matchLabels": dict(peers)}}
        spread = [{**selector, **constraint} for constraint in defaults.topology_spread_constraints]
        spec.setdefault("topologySpreadConstraints", spread)


def apply_runtime_class(spec: dict[str, Any], defaults: PodDefaults, *, has_gpus: bool) -> None:
    """Give a pod with GPUs the default RuntimeClass, unless its template names one or sets an empty name."""
    if has_gpus:
        spec.setdefault("runtimeClassName", defaults.gpu_runtime_class_name)
    if not spec.get("runtimeClassName"):
        spec.pop("runtimeClassName", None)


def resources_with_defaults(given: Mapping[str, Any] | None, defaults: PodDefaults) -> dict[str, Any]:
    """Return a container's `given` requests and limits, completed from the defaults."""
    merged = dict(given or {})
    # A resource with only a limit or only a request gets no default, which might contradict the given value.
    given_names = {*(merged.get("requests") or ()), *(merged.get("limits") or ())}
    for kind, default_amounts in defaults.resources.model_dump().items():
        if added := {name: amount for name, amount in default_amounts.items() if name not in given_names}:
            merged[kind] = {**added, **(merged.get(kind) or {})}
    return merged
