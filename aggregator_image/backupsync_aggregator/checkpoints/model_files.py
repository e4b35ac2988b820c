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
from backupsync.best_and_mean_metrics import Best
from backupsync.checkpoints.layout import AVERAGED, BEST, BEST_KEY, EVALUATING, ITERATION_KEY, MODEL
from backupsync.run_warnings.counters import CANCELLED_EVALUATIONS
from backupsync.spec.storage import BestSpec
from backupsync.trace import Evaluation, Noticed
from backupsync.wire.frames import Buffer
from backupsync.wire.schema import Slot, without_program_state
from backupsync_aggregator.checkpoints.serialization import State
from backupsync_aggregator.checkpoints.tensor_files import Tensors, write_tensors
from backupsync_aggregator.tensors.flat_storage import copy_in, slot_view
from backupsync_aggregator.tensors.model_state import ModelState

_METADATA: Final = {"format": "pt"}
HEAD_BYTES: Final = 16384
"""How many bytes to read from the start of a model's safetensors file to be sure of getting all its
metadata."""


def state_dict(state: State, *, averaged: bool) -> Tensors:
    """Return the `state_dict` of the model that `state` holds, in the model's own dtypes.

    With `averaged`, it is that of the model's moving average (EMA).
    """
    if not isinstance(state, ModelState):
        return state.state_dict(averaged=averaged)
    return named_tensors(state, state.evaluation_section() if averaged else state.published())


def named_tensors(state: ModelState, moving: Buffer) -> dict[str, torch.Tensor]:
    """Return the model's `state_dict`, with the values that training changes taken from `moving`.

    `moving` is the flat bytes of the trainable parameters and buffers. The frozen tensors come from `state`.
    """
    pairs = (*_tensors(state.schema.moving, moving), *_tensors(state.schema.frozen, state.frozen_section()))
    return {name: tensor for slot, tensor in pairs for name in (slot.entry.name, *slot.entry.aliases)}


def write_models(
    state: State, folder: Path, iteration: int | None = None, origin: Mapping[str, str] | None = None
) -> list[str]:
    """Write the model and any moving average (EMA) of it into an empty `folder`; return the files' names.

    The files' metadata gets `iteration`, and `origin` (see `origin_metadata`).
    Raises OSError.
    """
    metadata = {**_METADATA, **(origin or {})}
    if iteration is not None:
        metadata[ITERATION_KEY] = str(iteration)
    write_tensors(folder / MODEL, state_dict(state, averaged=False), metadata)
    if not state.averaged:
        return [MODEL]
    write_tensors(folder / AVERAGED, state_dict(state, averaged=True), metadata)
    return [MODEL, AVERAGED]


def stale_files(written: list[str]) -> list[str]:
    """Return the model files to delete once the files `written` are in place.

    If a final model was written without a moving average (EMA), an older EMA file would be mistaken for its
    own.
    """
    return [AVERAGED] if MODEL in written and AVERAGED not in written else []


def _tensors(slots: tuple[Slot, ...], data: Buffer) -> Iterator[tuple[Slot, torch.Tensor]]:
    section = copy_in(data)
    for slot in without_program_state(slots):
        yield slot, slot_view(section, slot)


class HeldModel(NamedTuple):
    """The parameters of an iteration that is being evaluated, kept in case they are the best model."""

    iteration: int
    state_dict: Callable[[], Tensors]


class BestModel(NamedTuple):
    """The parameters with the best evaluation score so far, and that score."""

    best: Best
    state_dict: Callable[[], Tensors]

    def write(self, folder: Path, origin: Mapping[str, str] | None = None) -> list[str]:
        """Write the best model's file, with its score, into `folder`; return a list of that one file name.

        `origin` is further metadata for the file. Raises OSError.
        """
        metadata = {**_METADATA, BEST_KEY: msgspec.json.encode(self.best).decode(), **(origin or {})}
        write_tensors(folder / BEST, self.state_dict(), metadata)
        return [BEST]


class BestModelTracker:
    """Keeps track of the model with the best evaluation score.

    It holds on to parameters while they are evaluated, and to the best ones until they are written to a file.
    """

    def __init__(self, spec: BestSpec | None = None, head: bytes = b"") -> None:
        """Start from the score of the saved best model; `head` is the start of its file, or empty."""
        self.written = _parse_score(head)
        self.unwritten: BestModel | None = None
        self._spec = spec
        self.held: HeldModel | None = None
        self.restored: dict[str, torch.Tensor] | None = None
        """The parameters of an evaluation that an earlier aggregator left unfinished, as loaded from their
        file. None once that evaluation has ended, or if there was none."""

    def hold(self, state_dict: Callable[[], Tensors], iteration: int = 0) -> None:
        """Keep the parameters that are being evaluated, in case they turn out to be the best model.

        `state_dict` returns them, as they were at `iteration`. A job without `checkpoint.best` keeps nothing.
        """
        self.held = None if self._spec is None else HeldModel(iteration, state_dict)
        self.restored = None

    def restore(self, tensors: dict[str, torch.Tensor], iteration: int) -> None:
        """Keep the parameters of an interrupted evaluation, which may yet become the best model.

        A resuming aggregator passes them in, if a stop or a crash cut short the evaluation of `iteration`.
        """
        self.hold(lambda: tensors, iteration)
        self.restored = tensors

    def record_evaluation(self, line: Evaluation) -> None:
        """Keep the evaluated parameters as the best model if this result is the best; else drop them.

        Those of a cancelled evaluation stay, so that the last checkpoint saves them for the resumed job.
        """
        if line.error in CANCELLED_EVALUATIONS:  # the last checkpoint saves them for the resumed job
            return
        spec = self._spec
        if spec is not None and spec.metric in line.metrics:
            self.record_score(Best(spec.metric, spec.direction, line.metrics[spec.metric], line.iteration))
        self._release()

    def record_score(self, score: Best) -> None:
        """Keep the evaluated parameters as the best model if `score` is the best; else drop them."""
        if self.held is not None and score.beats(self.unwritten.best if self.unwritten else self.written):
            self.unwritten = BestModel(score, self.held.state_dict)
        self._release()

    def _release(self) -> None:
        self.held = None
        self.restored = None

    def lost(self, unwritten: object, at: float) -> Noticed | None:
        """Return a warning if the previous aggregator exited before it could write a new best model.

        `unwritten` is that model's score as saved in the checkpoint, or None. Returns None unless it beats
        the best model on disk. `at` is the warning's timestamp.
        """
        best = msgspec.convert(unwritten, Best | None)
        if best is None or self._spec is None or not best.beats(self.written):
            return None
        fact = f"the aggregator exited before it could write the best model ({best})"
        remedy = f"that model cannot be recovered; {BEST} holds the best model that was written"
        return Noticed(
            at=at, iteration=best.iteration, reason=reasons.BEST_MODEL_LOST, fact=fact, remedy=remedy
        )

    def missing(self) -> reasons.Remark | None:
        """Return a warning, for the end of the job, if it should have a best model and has none."""
        if self._spec is None or self.written is not None:
            return None
        fact = (
            f"spec.checkpoint.best.metric = {self._spec.metric!r}: no evaluation gave a finite value for "
            f"it, so {BEST} was not written"
        )
        remedy = "use the final model; once evaluations work, --resume evaluates it"
        return reasons.Remark(reasons.NO_BEST_MODEL, fact, remedy)

    def not_evaluated(self, iteration: int, at: float) -> Noticed | None:
        """Return a warning that the interrupted evaluation of `iteration` cannot be repeated.

        `at` is the warning's timestamp. Returns None if the job keeps no best model, or if the saved one is
        from that iteration or a later one.
        """
        if self._spec is None or (self.written is not None and self.written.iteration >= iteration):
            return None
        fact = (
            f"the evaluation of iteration {iteration} was running at the checkpoint, and cannot be repeated "
            f"because {EVALUATING} does not hold its parameters; {BEST} may miss that model"
        )
        remedy = "the checkpoint's own parameters are evaluated instead; check the checkpoint volume"
        return Noticed(at=at, iteration=iteration, reason=reasons.EVALUATION_LOST, fact=fact, remedy=remedy)


def _parse_score(head: bytes) -> Best | None:
    text = head[8:].decode("ascii", "replace").removeprefix('{"__metadata__":')
    try:
        return msgspec.json.decode(json.JSONDecoder().raw_decode(text)[0][BEST_KEY], type=Best)
    except (ValueError, KeyError, TypeError, msgspec.MsgspecError):
        return None
