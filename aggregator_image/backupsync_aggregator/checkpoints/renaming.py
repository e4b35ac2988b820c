"""A job of the first version goes on under today's names of its tensors.

That version kept no buffer whose name a wrapper made longer. Those are taken from a worker's initial state.
"""

from collections.abc import Sequence

import msgspec

from backupsync.optimizing.former_names import name_today
from backupsync.trace import Noticed
from backupsync.wire.frames import Buffer
from backupsync.wire.schema import Schema
from backupsync_aggregator.checkpoints.snapshot import describe, restore, tensors_of
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.sections import copy_in, slot_view


def renamed(state: ModelState, schema: Schema, moving: Buffer) -> tuple[ModelState, list[str]]:
    """Return `state` with the tensors of `schema`, and the names of buffers that it did not have.

    `moving` is that section of a worker's initial state. Raises ValueError for another model.
    """
    if schema.hash == state.schema.hash:  # a worker of the first version
        return state, []
    former = _today(state.schema)
    known = {entry.name for entry in former.entries}
    new = [entry.name for entry in schema.buffers if entry.name not in known]
    theirs = Schema(tuple(entry for entry in schema.entries if entry.name not in new))
    if theirs.hash != former.hash:
        raise ValueError(former.difference(theirs))
    given = copy_in(moving)
    buffers = {
        f"buffer.{slot.entry.name}": slot_view(given, slot)
        for slot in schema.moving
        if slot.entry.name in new
    }
    tensors = buffers | {name_today(name): tensor for name, tensor in tensors_of(state).items()}
    document = describe(state) | {"schema": msgspec.to_builtins(schema.entries)}
    later = restore(state.spec, document, tensors)
    later.rate = state.rate
    return later, new


def begun_anew(buffers: Sequence[str], at: float, iteration: int) -> Noticed:
    """People should know that evaluations may be worse than before, for a while."""
    names = ", ".join(buffers[:3]) + (", ..." if len(buffers) > 3 else "")
    return Noticed(
        at=at,
        iteration=iteration,
        reason="BuffersBegunAnew",
        fact=f"buffers below activation checkpointing ({names}) begin anew: the version that wrote the "
        "checkpoint did not keep them",
        remedy="nothing: the statistics of batch normalization settle within some 50 iterations",
    )


def _today(schema: Schema) -> Schema:
    return Schema(
        tuple(
            msgspec.structs.replace(
                entry, name=name_today(entry.name), aliases=tuple(map(name_today, entry.aliases))
            )
            for entry in schema.entries
        )
    )
