"""Exports the final and the best model as safetensors files.

Every alias of a tied weight is written as a separate tensor, so `load_state_dict` accepts the file.

The best model's metadata records its score, so a resumed job never replaces it with a worse one.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import torch

from backupsync import reasons
from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.analysis.run_warnings.counters import CANCELLED_EVALUATIONS
from backupsync.analysis.run_warnings.evaluation_errors import is_lost
from backupsync.checkpoints.layout import AVERAGED, BEST, BEST_KEY, EVALUATING, ITERATION_KEY, MODEL
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import Slot, is_program_state, without_program_state
from backupsync.spec.storage import BestSpec
from backupsync.trace import Evaluation, Noticed
from backupsync_aggregator.checkpoints.serialization import State
from backupsync_aggregator.checkpoints.tensor_files import Tensors, write_tensors
from backupsync_aggregator.tensors.flat_storage import copy_in, slot_view
from backupsync_aggregator.tensors.model_state import ModelState

_METADATA: Final = {"format": "pt"}
HEAD_BYTES: Final = 16384
"""Enough of the start of a model's file to hold all its metadata."""


def state_dict(state: State, *, averaged: bool) -> Tensors:
    """Return the `state_dict` of the model, or of its moving average, in the model's own dtypes."""
    if not isinstance(state, ModelState):
        return state.state_dict(averaged=averaged)
    return named_tensors(state, state.evaluation_section() if averaged else state.published())


def named_tensors(state: ModelState, moving: Buffer) -> dict[str, torch.Tensor]:
    """Return the `state_dict` with the section `moving`, and with the frozen tensors of `state`."""
    pairs = (*_tensors(state.schema.moving, moving), *_tensors(state.schema.frozen, state.frozen_section()))
    return {name: tensor for slot, tensor in pairs for name in (slot.entry.name, *slot.entry.aliases)}


def write_models(
    state: State, folder: Path, iteration: int | None = None, origin: Mapping[str, str] | None = None
) -> list[str]:
    """Write the model and any moving average into an empty `folder`, and return the files' names."""
    metadata = {**_METADATA, **(origin or {})}
    if iteration is not None:
        metadata[ITERATION_KEY] = str(iteration)
    write_tensors(folder / MODEL, state_dict(state, averaged=False), metadata)
    if not state.averaged:
        return [MODEL]
    write_tensors(folder / AVERAGED, state_dict(state, averaged=True), metadata)
    return [MODEL, AVERAGED]


def stale_files(written: list[str]) -> list[str]:
    """Return the files that `written` makes stale: an older average would pass for the new model's."""
    return [AVERAGED] if MODEL in written and AVERAGED not in written else []


def _tensors(slots: tuple[Slot, ...], data: Buffer) -> Iterator[tuple[Slot, torch.Tensor]]:
    section = copy_in(data)
    for slot in without_program_state(slots):
        yield slot, slot_view(section, slot)


class HeldModel(NamedTuple):
    """The parameters of an iteration that is being evaluated, which may be the best, or be needed again."""

    iteration: int
    state_dict: Callable[[], Tensors]
    program_state: Tensors
    """The numbers and non-persistent buffers of that iteration, which no model file has."""

    def evaluated(self) -> Tensors:
        """Return all that `evaluate` was given."""
        return {**self.state_dict(), **self.program_state}


class BestModel(NamedTuple):
    """The parameters with the best evaluation score so far, and that score."""

    best: Best
    state_dict: Callable[[], Tensors]

    def write(self, folder: Path, origin: Mapping[str, str] | None = None) -> list[str]:
        """Write the model with its score and `origin` into `folder`, and return the file's name."""
        metadata = {**_METADATA, BEST_KEY: msgspec.json.encode(self.best).decode(), **(origin or {})}
        write_tensors(folder / BEST, self.state_dict(), metadata)
        return [BEST]


class BestModelTracker:
    """Holds parameters while they are evaluated, and the best ones until they are written."""

    def __init__(self, spec: BestSpec | None = None, head: bytes = b"", *, holds: bool = True) -> None:
        """`head` is the start of the best model's file; `holds` says if evaluated parameters are needed."""
        self.written = score_in(head)
        self.unwritten: BestModel | None = None
        self._spec = spec
        self._holds = holds
        self._lost: Best | None = None
        self.held: HeldModel | None = None

    def hold(
        self,
        state_dict: Callable[[], Tensors],
        iteration: int = 0,
        program_state: Mapping[str, torch.Tensor] | None = None,
    ) -> None:
        """Keep the parameters that are being evaluated, to save them as the best or evaluate again."""
        if self._holds:
            copied = {name: tensor.clone() for name, tensor in (program_state or {}).items()}
            self.held = HeldModel(iteration, state_dict, copied)

    def restore(self, tensors: dict[str, torch.Tensor], iteration: int) -> None:
        """Keep the saved `tensors` of the evaluation of `iteration`, which a stop or a crash cut short."""
        program_state = {name: tensor for name, tensor in tensors.items() if is_program_state(name)}
        state_dict = {name: tensor for name, tensor in tensors.items() if name not in program_state}
        self.hold(lambda: state_dict, iteration, program_state)

    def record_evaluation(self, line: Evaluation) -> None:
        """Keep the evaluated parameters as the best model if this result is the best; else drop them."""
        # The parameters stay, so that this job or the resumed one can repeat the evaluation.
        if line.error in CANCELLED_EVALUATIONS or is_lost(line.error):
            return
        spec = self._spec
        if spec is not None and spec.metric in line.metrics:
            self.record_score(Best(spec.metric, spec.direction, line.metrics[spec.metric], line.iteration))
        self.held = None

    def record_score(self, score: Best) -> None:
        """Keep the evaluated parameters as the best model if `score` is the best; else drop them."""
        if self.held is not None and score.beats(self.unwritten.best if self.unwritten else self.written):
            self.unwritten = BestModel(score, self.held.state_dict)
        self.held = None

    def note_lost(self, best: Best | None) -> None:
        """Note the score of a model that the job no longer has, such as one that was never written."""
        spec = self._spec
        if best is None or spec is None or (best.metric, best.direction) != (spec.metric, spec.direction):
            return
        if best.beats(self._lost):
            self._lost = best

    @property
    def owed(self) -> Best | None:
        """The best score so far if no file has its model, for the next aggregator to know; else None."""
        unwritten = None if self.unwritten is None else self.unwritten.best
        if self._lost is not None and self._lost.beats(unwritten or self.written):
            return self._lost
        return unwritten

    def missing(self) -> reasons.Remark | None:
        """Return why a job fails that has made its last writes, but lacks its best model; else None."""
        if self._spec is None:
            return None
        field = f"spec.checkpoint.best.metric = {self._spec.metric!r}"
        if self.owed is not None:
            fact = f"{field}: the best model ({self.owed}) could not be written or was deleted, and is lost"
            remedy = "use the final model, which is saved"
            if self.written is not None:
                remedy = f"use the final model, or {BEST} ({self.written})"
            return reasons.Remark(reasons.BEST_MODEL_LOST, fact, remedy)
        if self.written is not None:
            return None
        fact = f"{field}: no evaluation gave a finite value for it, so {BEST} was not written"
        remedy = "the final model is saved; once `evaluate` returns that metric, --resume evaluates it"
        return reasons.Remark(reasons.NO_BEST_MODEL, fact, remedy)

    def not_evaluated(self, iteration: int, at: float) -> Noticed | None:
        """Return a warning if the best model may miss the interrupted evaluation of `iteration`."""
        if self._spec is None or (self.written is not None and self.written.iteration >= iteration):
            return None
        fact = (
            f"the evaluation of iteration {iteration} was running at the checkpoint, and cannot be repeated "
            f"because {EVALUATING} does not hold its parameters; {BEST} may miss that model"
        )
        remedy = "the checkpoint's own parameters are evaluated instead; check the checkpoint volume"
        return Noticed(at=at, iteration=iteration, reason=reasons.EVALUATION_LOST, fact=fact, remedy=remedy)


def score_in(head: bytes) -> Best | None:
    """Return the score that the first bytes of a best model's file record, if any."""
    text = head[8:].decode("ascii", "replace").removeprefix('{"__metadata__":')
    try:
        return msgspec.json.decode(json.JSONDecoder().raw_decode(text)[0][BEST_KEY], type=Best)
    except (ValueError, KeyError, TypeError, msgspec.MsgspecError):
        return None
