"""Converts a serialized `JobStatus` to and from the form that every version stores and reads."""

from collections.abc import Mapping
from typing import Any, Final

FLAT_FIELDS: Final = {
    "aggregator_attempt": "attempt",
    "aggregator_crashes": "history.crashes",
    "aggregator_trained_since": "history.trained_since",
    "aggregator_retry_at": "history.retry_at",
    "aggregator_losses": "history.losses",
    "aggregator_crashes_total": "history.crashes_total",
    "aggregator_crash_node": "history.crash_node",
    "aggregator_losses_total": "history.losses_total",
    "aggregator_evictions": "history.evictions",
    "aggregator_iteration": "iteration",
    "aggregator_seen": "seen",
    "aggregator_durable": "durable",
    "aggregator_silent_since": "history.lost_since",
}
"""Maps each top-level `aggregator_*` field of the persisted status to its attribute path within
`JobStatus.aggregator`. Attributes that are not listed here are not persisted."""


def flatten_aggregator(status: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a serialized `JobStatus` to the form that is persisted.

    Its nested `aggregator` becomes top-level `aggregator_*` fields. Omitted fields stay omitted.
    """
    stored = dict(status)
    aggregator = stored.pop("aggregator", {})
    values = aggregator | {f"history.{name}": value for name, value in aggregator.get("history", {}).items()}
    return stored | {name: values[path] for name, path in FLAT_FIELDS.items() if path in values}


def nest_aggregator(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Gather the `aggregator_*` fields of a persisted status into a nested `aggregator` mapping.

    The result can be converted to a `JobStatus`, also if an earlier version has stored it.
    """
    aggregator: dict[str, Any] = {"history": {"rank": 0}}
    for name, path in FLAT_FIELDS.items():
        if name in stored:
            parent, _, field = path.rpartition(".")
            target = aggregator[parent] if parent else aggregator
            target[field] = stored[name]
    return {**_without_retired_fields(stored), "aggregator": aggregator}


def _without_retired_fields(stored: Mapping[str, Any]) -> Mapping[str, Any]:
    """Remove `desired.chief` from the status of a job that ran with a chief.

    `Desired` rejects unknown fields, whereas the other parts of a `JobStatus` ignore them.
    """
    desired = stored.get("desired")
    if not isinstance(desired, Mapping):
        return stored
    return {**stored, "desired": {name: value for name, value in desired.items() if name != "chief"}}
