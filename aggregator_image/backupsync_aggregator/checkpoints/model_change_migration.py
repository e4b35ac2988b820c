"""Converts a job's state to a schema in which tensors have new roles or shapes."""

from collections.abc import Mapping

import msgspec
import torch

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.checkpoints.serialization import (
    describe,
    restore,
    state_dtype,
    state_key,
    tensors_of,
    with_optimizer_state,
)
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.optimizer_step import Scalars


def migrate_roles(
    state: ModelState,
    schema: Schema,
    added: Mapping[str, torch.Tensor] | None = None,
    groups: Scalars | None = None,
) -> ModelState:
    """Return `state` converted to `schema`, which changes which tensors are trainable, frozen or buffers.

    Optimizer state stays with its parameter; a parameter that was just unfrozen has none yet. `added` holds
    the values of tensors that `state` lacks, under their checkpoint keys. `groups` replaces the state in the
    optimizer's groups, of which a shard knows only a part.
    """
    before = {**tensors_of(state), **(added or {})}
    values = {entry.name: _value_of(entry.name, before) for entry in schema.entries}
    tensors = {state_key(entry): cast_to_state(values[entry.name], entry) for entry in schema.entries}
    if state.average is not None:
        for entry in schema.trainable:
            tensors[f"average.{entry.name}"] = before.get(f"average.{entry.name}", tensors[state_key(entry)])
    document = describe(state)
    moved = _new_positions(state.schema, schema)
    for name, tensor in before.items():
        if name.startswith("optimizer."):
            _, position, key = name.split(".", 2)
            tensors[f"optimizer.{moved[position]}.{key}"] = tensor
    scalars = {
        moved[position]: state_values for position, state_values in document["optimizer_scalars"].items()
    }
    document = with_optimizer_state(document, scalars, groups or state.group_state())
    document["schema"] = msgspec.to_builtins(schema.entries)
    document["earlier_schemas"] = [*document.get("earlier_schemas", []), state.schema.hash.hex()]
    return restore(state.spec, document, tensors)


def _new_positions(old: Schema, new: Schema) -> dict[str, str]:
    """Map each trainable tensor's index in the old schema to its index in the new one, both as strings."""
    positions = {entry.name: str(position) for position, entry in enumerate(new.trainable)}
    return {str(position): positions[entry.name] for position, entry in enumerate(old.trainable)}


def _value_of(name: str, tensors: Mapping[str, torch.Tensor]) -> torch.Tensor:
    keys = (f"{role}.{name}" for role in ("trainable", "buffer", "frozen"))
    return next(tensors[key] for key in keys if key in tensors)


def cast_to_state(value: torch.Tensor, entry: TensorEntry) -> torch.Tensor:
    """Return `value` in the state's dtype, or zeros for a new shape until a worker sends a value."""
    dtype = state_dtype(entry)
    return value.to(dtype) if tuple(value.shape) == entry.shape else torch.zeros(entry.shape, dtype=dtype)
