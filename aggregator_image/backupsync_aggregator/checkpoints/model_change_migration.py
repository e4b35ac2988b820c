"""Converts a job's state to a schema in which tensors have new roles, shapes or names."""

from collections.abc import Mapping, Sequence

import msgspec
import torch

from backupsync import reasons
from backupsync.checkpoints.state_dict_keys import current_name
from backupsync.trace import Noticed
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import TensorEntry
from backupsync.wire.schema import Schema
from backupsync_aggregator.checkpoints.serialization import (
    describe,
    restore,
    state_dtype,
    state_key,
    tensors_of,
)
from backupsync_aggregator.tensors.flat_storage import copy_in, slot_view
from backupsync_aggregator.tensors.model_state import ModelState


def migrate_roles(
    state: ModelState, schema: Schema, added: Mapping[str, torch.Tensor] | None = None
) -> ModelState:
    """Return `state` converted to `schema`, which changes which tensors are trainable, frozen or buffers.

    Optimizer state stays with its parameter; a parameter that was just unfrozen has none yet. `added` holds
    the values of tensors that `state` lacks, under their checkpoint keys.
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
    document |= {"schema": msgspec.to_builtins(schema.entries), "optimizer_scalars": scalars}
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
    """Return `value` in the dtype in which the aggregator stores the tensor `entry`.

    If the tensor's shape has changed, return zeros of the new shape, which stand in until a worker sends a
    value with its next gradient.
    """
    dtype = state_dtype(entry)
    return value.to(dtype) if tuple(value.shape) == entry.shape else torch.zeros(entry.shape, dtype=dtype)


def migrate_names(state: ModelState, schema: Schema, moving: Buffer) -> tuple[ModelState, list[str]]:
    """Rename the tensors of a state that BackupSync's first version saved to the names in `schema`.

    Returns the new state, and the names of the buffers that it lacked: that version did not save buffers
    whose names a wrapper had changed. Their values are taken from `moving`, a worker's initial parameters and
    buffers. Raises ValueError for a different model.
    """
    if schema.hash == state.schema.hash:  # a worker of the first version
        return state, []
    former = _with_current_names(state.schema)
    former_names = {entry.name for entry in former.entries}
    new = [entry.name for entry in schema.buffers if entry.name not in former_names]
    without_new = Schema(tuple(entry for entry in schema.entries if entry.name not in new))
    if without_new.hash != former.hash:
        raise ValueError(former.difference(without_new))
    given = copy_in(moving)
    buffers = {
        f"buffer.{slot.entry.name}": slot_view(given, slot)
        for slot in schema.moving
        if slot.entry.name in new
    }
    tensors = buffers | {current_name(name): tensor for name, tensor in tensors_of(state).items()}
    document = describe(state) | {"schema": msgspec.to_builtins(schema.entries)}
    migrated = restore(state.spec, document, tensors)
    migrated.rate = state.rate
    return migrated, new


def buffers_reset_warning(buffers: Sequence[str], at: float, iteration: int) -> Noticed:
    """Return the warning that these buffers were reset, because an old checkpoint did not contain them.

    `at` is the warning's timestamp in the aggregator's trace, in seconds.
    """
    names = ", ".join(buffers[:3]) + (", ..." if len(buffers) > 3 else "")
    return Noticed(
        at=at,
        iteration=iteration,
        reason=reasons.BUFFERS_BEGUN_ANEW,
        fact=f"buffers inside activation checkpointing ({names}) were reset, because the version that wrote "
        "the checkpoint did not save them",
        remedy="no action is needed: batch normalization statistics settle within about 50 iterations",
    )


def _with_current_names(schema: Schema) -> Schema:
    return Schema(
        tuple(
            msgspec.structs.replace(
                entry, name=current_name(entry.name), aliases=tuple(map(current_name, entry.aliases))
            )
            for entry in schema.entries
        )
    )
