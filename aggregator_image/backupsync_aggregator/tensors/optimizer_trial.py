"""Finds out which state an optimizer keeps, by running it on small stand-ins for the parameters."""

import logging
import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch

from backupsync.errors import BackupSyncError
from backupsync.optim.described import build_described
from backupsync.optim.plain_values import flat_state, from_plain_settings
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import elements
from backupsync_aggregator.tensors.job_optimizer import (
    class_path,
    only_from_torch,
    optimizers_by_parameter,
    stepped_whole,
)

_STAND_IN_LENGTHS: Final = (3, 5, 7, 11, 13, 17)
"""The lengths of a stand-in's dimensions. They are different primes, so the size of a state tensor shows
which dimensions it spans, even if it is flattened, summed over one, or square."""

_log = logging.getLogger(__name__)


def trial_states(
    description: OptimizerDescription,
    trainable: Sequence[TensorEntry],
    groups: Sequence[Mapping[str, Any]] = (),
    *,
    step: bool = True,
) -> list[dict[str, Any]] | None:
    """Return the optimizer's state for a stand-in of each tensor, after one step if `step` is set.

    Returns None if another package's class fails on the stand-ins, as one may that expects certain shapes.
    """
    stand_ins = {entry.name: torch.nn.Parameter(_stand_in(entry)) for entry in trainable}
    members = [
        [stand_ins[name] for name in group.parameters if name in stand_ins] for group in description.groups
    ]
    try:
        optimizer = build_described(description, members)
        for group, values in zip(optimizer.param_groups, groups, strict=False):
            group.update(from_plain_settings(values))
        if step:
            for stand_in in stand_ins.values():
                stand_in.grad = torch.ones_like(stand_in) if stand_in.numel() else None
            with torch.no_grad():
                optimizer.step()
    except Exception as error:
        if isinstance(error, BackupSyncError) or only_from_torch(description):
            raise
        _log.debug("the optimizer does not run on small tensors", exc_info=True)
        return None
    return [flat_state(optimizer.state.get(stand_in, {})) for stand_in in stand_ins.values()]


def _stand_in(entry: TensorEntry) -> torch.Tensor:
    shape = _stand_in_shape(entry)
    dtype = torch.float64 if entry.dtype == "float64" else torch.float32
    return torch.linspace(1, 2, math.prod(shape), dtype=dtype).view(shape)


def _stand_in_shape(entry: TensorEntry) -> tuple[int, ...]:
    shape = _STAND_IN_LENGTHS[: len(entry.shape)]
    is_smaller = len(shape) == len(entry.shape) and math.prod(shape) < elements(entry)
    return shape if is_smaller else entry.shape


def full_bytes(value: object, entry: TensorEntry) -> int:
    """Return the bytes that a value of a stand-in's state takes for the real parameter; 0 for a scalar."""
    if not isinstance(value, torch.Tensor):
        return 0
    remaining = value.numel()
    size = value.itemsize
    if remaining and _stand_in_shape(entry) != entry.shape:
        for small, full in zip(_STAND_IN_LENGTHS, entry.shape, strict=False):
            while not remaining % small:
                remaining //= small
                size *= full
    return size * remaining


def state_mismatch(
    saved: OptimizerDescription, wanted: OptimizerDescription, trainable: Sequence[TensorEntry]
) -> str:
    """Return why the optimizer `wanted` cannot continue with the state of `saved`, or "" if it can."""
    saved_classes = _classes(saved)
    wanted_classes = _classes(wanted)
    # A parameter that was in no group has no state, but may already be cut into slices.
    needs_whole = stepped_whole(wanted)
    for name in [*saved_classes, *filter(needs_whole.__contains__, wanted_classes)]:
        before = saved_classes.get(name, "no optimizer")
        now = wanted_classes.get(name, "no optimizer")
        if before != now:
            return f"the parameter {name} was trained with {before}, and now has {now}"
    if _members(saved) != _members(wanted) and not only_from_torch(saved):
        return "the parameters are grouped differently, and the optimizer may keep state in its groups"
    saved_states = trial_states(saved, trainable) or ()
    wanted_states = trial_states(wanted, trainable) or ()
    for entry, kept, needed in zip(trainable, saved_states, wanted_states, strict=False):
        if kept and kept.keys() != needed.keys():
            return (
                f"the saved state of {entry.name} has the keys {sorted(kept)}, but the optimizer's arguments "
                f"now need {sorted(needed)}"
            )
    return ""


def _classes(description: OptimizerDescription) -> dict[str, str]:
    return {name: class_path(optimizer) for name, optimizer in optimizers_by_parameter(description).items()}


def _members(description: OptimizerDescription) -> list[tuple[int, set[str]]]:
    return [(group.optimizer, set(group.parameters)) for group in description.groups]
