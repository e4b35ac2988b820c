"""Converts a `JobStatus` to and from the form that is stored, and migrates the forms of earlier commits.

The operator omits defaults, so a field's default must never change.
"""

from collections.abc import Mapping
from typing import Any, Final

from msgspec import Struct

from backupsync.protocol.control_api import Desired, DesiredMember, DesiredShard, JobOutcome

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
"""The path within `JobStatus.aggregator` of each stored `aggregator_*` field. No others are stored."""
_CONDITION_KEYS: Final = ("conditions", "later_conditions", "key_conditions", "slow_aggregator_conditions")
"""The keys over which the operator of f588b6e8 spread the conditions, in their order."""


def flatten_aggregator(status: Mapping[str, Any]) -> dict[str, Any]:
    """Turn the nested `aggregator` of a serialized `JobStatus` into the stored `aggregator_*` fields."""
    stored = dict(status)
    aggregator = stored.pop("aggregator", {})
    values = aggregator | {f"history.{name}": value for name, value in aggregator.get("history", {}).items()}
    return stored | {name: values[path] for name, path in FLAT_FIELDS.items() if path in values}


def upgrade_status(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a status that any commit has stored, in the form that converts to today's `JobStatus`.

    Malformed parts are passed on, so that the conversion reports them.
    """
    status = {**stored, "aggregator": _nested_aggregator(stored)}
    if any(stored.get(key) for key in _CONDITION_KEYS[1:]):
        status["conditions"] = [condition for key in _CONDITION_KEYS for condition in stored.get(key) or ()]
    relocations = stored.get("relocations")
    for relocation in relocations if isinstance(relocations, list) else ():
        if isinstance(relocation, Mapping) and relocation.get("role") == "aggregator":
            numbers = relocation.get("placeholders") or (0,)
            status["relocation"] = {**relocation, "placeholder": numbers[0]}
    if isinstance(desired := stored.get("desired"), Mapping):
        status["desired"] = _known_desired(desired)
    return status


def _nested_aggregator(stored: Mapping[str, Any]) -> dict[str, Any]:
    aggregator: dict[str, Any] = {"history": {"rank": 0}}
    for name, path in FLAT_FIELDS.items():
        if name in stored:
            parent, _, field = path.rpartition(".")
            target = aggregator[parent] if parent else aggregator
            target[field] = stored[name]
    return aggregator


def _known_desired(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the fields that `Desired` lacks, such as `chief`. The other parts of a status ignore such."""
    desired: dict[str, Any] = _known_fields(stored, Desired)
    for name, kind in (("members", DesiredMember), ("shards", DesiredShard)):
        if isinstance(listed := desired.get(name), list):
            desired[name] = [_known_fields(item, kind) for item in listed]
    if "outcome" in desired:
        desired["outcome"] = _known_fields(desired["outcome"], JobOutcome)
    return desired


def _known_fields(stored: Any, kind: type[Struct]) -> Any:
    if not isinstance(stored, Mapping):
        return stored
    return {key: value for key, value in stored.items() if key in kind.__struct_fields__}
