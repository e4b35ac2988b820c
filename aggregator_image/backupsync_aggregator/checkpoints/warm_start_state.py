"""Puts the parameters and the optimizer state of a warm start into a new job's state."""

import hashlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import torch

from backupsync import reasons
from backupsync.checkpoints.state_dict_keys import KeyTranslator, with_tied
from backupsync.errors import CheckpointError
from backupsync.trace import Noticed
from backupsync_aggregator.checkpoints.serialization import (
    GROUP_STATE,
    SavedState,
    optimizer_of,
    program_optimizer_in,
    restore,
    saved_from,
    state_dtype,
    state_key,
    with_optimizer_state,
)
from backupsync_aggregator.checkpoints.warm_start import ROLES, WarmStartSource
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.optimizer_trial import state_mismatch

_log = logging.getLogger(__name__)


def warm_start(source: WarmStartSource, model: ModelState, at: float) -> tuple[ModelState, Noticed | None]:
    """Return `model` with the state of `source`, and a warning if its optimizer's is not reused."""
    dtypes = {state_key(entry): state_dtype(entry) for entry in model.schema.entries}
    restored = [model]

    def load(saved: SavedState) -> None:
        tensors = {key: tensor.to(dtypes.get(key, tensor.dtype)) for key, tensor in saved.tensors.items()}
        restored[0] = restore(saved.spec, saved.document, tensors)

    warning = load_with_warm_start(source, saved_from(model), load, at)
    return restored[0], warning


def initial_digest(model: ModelState) -> str:
    """Return the SHA-256 (hex) of all parameters and buffers, as a worker hashes its initial model."""
    digest = hashlib.sha256(model.published())
    digest.update(model.frozen_section())
    return digest.hexdigest()


def load_with_warm_start(
    source: WarmStartSource, model: SavedState, load: Callable[[SavedState], None], at: float
) -> Noticed | None:
    """Like `warm_start`, but pass the state to `load`, and return only the warning."""
    why = apply_warm_start(model, source, load)
    _log.info("the job is starting from the parameters of %s", source.path)
    if source.foreign_optimizer:
        why = "optimizer state can only be loaded from a BackupSync checkpoint"
    elif not why or not source.optimizer:
        return None
    return Noticed(
        at=at,
        iteration=0,
        reason=reasons.OPTIMIZER_BEGUN_ANEW,
        fact=f"the parameters were loaded from {source.path}, but the optimizer starts from scratch, "
        f"because {why}",
        remedy="no action is needed if this is intended; a short warmup helps optimizers that keep running "
        "averages",
    )


def apply_warm_start(model: SavedState, source: WarmStartSource, load: Callable[[SavedState], None]) -> str:
    """`load` a copy of `model` with the state of `source`; return why its optimizer's is not reused.

    The tensors keep the dtypes of their files. The first worker has already called `load_state_dict`, whose
    hooks may have changed the values.
    """
    source = _translated(source, model)
    dtypes = {entry.name: getattr(torch, entry.dtype) for entry in model.schema.entries}
    tensors: dict[str, torch.Tensor] = {}
    for key, current in model.tensors.items():
        role, _, name = key.partition(".")
        if role in ROLES:
            saved = source.tensors.get(name, current)
            # The master copy of a 16-bit parameter keeps the file's precision.
            same = torch.equal(saved.to(dtypes[name]).to(current.dtype), current)
            tensors[key] = saved if same else current
    why = _optimizer_mismatch(model, source)
    if not why:
        states = source.state or {}
        scalars = source.scalars or {}
        positions = {entry.name: str(at) for at, entry in enumerate(model.schema.trainable)}
        optimizer_tensors = {
            f"optimizer.{positions[name]}.{key}": tensor
            for name, state in states.items()
            for key, tensor in state.items()
        }
        optimizer_scalars = {positions[name]: dict(values) for name, values in scalars.items()}
        groups = _document_of(source).get(GROUP_STATE, {})
        document = with_optimizer_state(model.document, optimizer_scalars, groups)
        try:
            load(model._replace(document=document, tensors=tensors | optimizer_tensors))
        except CheckpointError:
            why = f"the saved {source.optimizer} optimizer had different arguments"
        else:
            return ""
    load(model._replace(document=with_optimizer_state(model.document, {}, {}), tensors=tensors))
    return why


def _translated(source: WarmStartSource, model: SavedState) -> WarmStartSource:
    """Give `source` the keys of `model`, which may be wrapped differently, and all tied names."""
    tied = [(entry.name, *entry.aliases) for entry in model.schema.entries]
    translate = KeyTranslator(name for names in tied for name in names).translate
    return replace(
        source,
        tensors=with_tied(translate(source.tensors), tied),
        state=translate(source.state or {}),
        scalars=translate(source.scalars or {}),
    )


def _document_of(source: WarmStartSource) -> Mapping[str, Any]:
    return {} if source.checkpoint is None else source.checkpoint[0]


def _optimizer_mismatch(model: SavedState, source: WarmStartSource) -> str:
    if not source.optimizer:
        return "a model file has no optimizer state"
    if source.optimizer != optimizer_of(model.spec):
        return f"{source.path} was trained with {source.optimizer}"
    trained = {entry.name for entry in model.schema.trainable}
    if not set(source.state or {}) <= trained:
        return "the earlier job trained a different set of parameters"
    earlier = program_optimizer_in(_document_of(source))
    if earlier is None or model.program_optimizer is None:
        return ""
    return state_mismatch(earlier, model.program_optimizer, model.schema.trainable)
