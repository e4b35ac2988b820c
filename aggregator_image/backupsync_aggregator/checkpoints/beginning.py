"""A new job begins with an earlier one's parameters, and with its optimizer's state where that fits."""

import hashlib
import logging
from dataclasses import replace

import torch

from backupsync.errors import CheckpointError
from backupsync.trace import Noticed
from backupsync_aggregator.checkpoints.earlier import ROLES, Earlier
from backupsync_aggregator.checkpoints.snapshot import describe, optimizer_of, restore, tensors_of
from backupsync_aggregator.tensors.model_state import ModelState

_log = logging.getLogger(__name__)


def begin_with(earlier: Earlier, model: ModelState, at: float) -> tuple[ModelState, Noticed | None]:
    """Do as `begun_with`, and say it: in the log, and to people where the optimizer begins anew."""
    begun, why = begun_with(model, earlier)
    _log.info("begins with the parameters of %s", earlier.path)
    if not why or not earlier.optimizer:
        return begun, None
    notice = Noticed(
        at=at,
        iteration=0,
        reason="OptimizerBegunAnew",
        fact=f"the parameters are those of {earlier.path}, and the optimizer begins anew: {why}",
        remedy="nothing, if that is meant; a short warmup helps an optimizer that keeps averages",
    )
    return begun, notice


def begun_with(model: ModelState, earlier: Earlier) -> tuple[ModelState, str]:
    """Return `model` with an earlier job's parameters, and why its optimizer does not go on (empty: it does).

    Raises CheckpointError, as `load_state_dict` would, for the tensors of another model.
    """
    given = earlier.tensors  # a file may hold tied weights under any one of their names
    tied = {e.name: given[alias] for e in model.schema.entries for alias in e.aliases if alias in given}
    earlier = replace(earlier, tensors={**tied, **given})
    _require_same(model, earlier)
    tensors = {
        key: _value(key, kept, earlier)
        for key, kept in tensors_of(model).items()
        if key.partition(".")[0] in ROLES
    }
    document = describe(model)
    why = _misfit(model, earlier)
    if not why:
        states, scalars = earlier.state or {}, earlier.scalars or {}
        positions = {entry.name: str(at) for at, entry in enumerate(model.schema.trainable)}
        kept = {f"optimizer.{positions[n]}.{k}": t for n, found in states.items() for k, t in found.items()}
        known = document | {"optimizer_scalars": {positions[n]: dict(found) for n, found in scalars.items()}}
        try:
            return restore(model.spec, known, tensors | kept), ""
        except CheckpointError:
            why = f"{earlier.optimizer} had other keywords"
    return restore(model.spec, document, tensors), why


def digest_of(model: ModelState) -> str:
    """Return the SHA-256 (hex) of the state that a job begins with, as a worker makes it of its own."""
    digest = hashlib.sha256(model.published())
    digest.update(model.frozen_section())
    return digest.hexdigest()


def _require_same(model: ModelState, earlier: Earlier) -> None:
    entries = {entry.name: entry for entry in model.schema.entries}
    aliases = {alias for entry in entries.values() for alias in entry.aliases}
    missing = [name for name in entries if name not in earlier.tensors]
    strange = [name for name in earlier.tensors if name not in entries and name not in aliases]
    others = [
        f"{name} has shape {tuple(earlier.tensors[name].shape)}, and here {entry.shape}"
        for name, entry in entries.items()
        if name in earlier.tensors and tuple(earlier.tensors[name].shape) != tuple(entry.shape)
    ]
    told = [f"it lacks {name}" for name in missing] + [f"{name} is not in this one" for name in strange]
    if problems := others + told:
        more = f", and {len(problems) - 3} more" if len(problems) > 3 else ""
        raise CheckpointError(
            f"{earlier.field}: {earlier.path} is of another model: {'; '.join(problems[:3])}{more}; begin "
            "with a job that trained the same model, or load what fits in the program's `model`"
        )


def _value(key: str, kept: torch.Tensor, earlier: Earlier) -> torch.Tensor:
    return earlier.tensors[key.partition(".")[2]].to(kept.dtype)


def _misfit(model: ModelState, earlier: Earlier) -> str:
    wanted = optimizer_of(model.spec)
    if earlier.optimizer != wanted:
        return f"{earlier.path} is of {earlier.optimizer}" if earlier.optimizer else "a model has none"
    trained = {entry.name for entry in model.schema.trainable}
    return "" if set(earlier.state or {}) <= trained else "other tensors were trained"
