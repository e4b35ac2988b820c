"""The best model so far (`checkpoint.best`): exactly the parameters that were evaluated.

Its file says itself how good it is. So an aggregator that goes on from an older checkpoint never replaces it
with a worse one.
"""

import json
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from backupsync.best import Best
from backupsync.checkpoint_names import BEST
from backupsync.spec.job import BestSpec
from backupsync.trace import Evaluation, Noticed
from backupsync_aggregator.checkpoints.model_files import named_tensors
from backupsync_aggregator.checkpoints.tensor_files import write_tensors
from backupsync_aggregator.tensors.model_state import ModelState

_KEY: Final = "backupsync.best"
HEAD_BYTES: Final = 16384
"""Of the file's beginning, within which its metadata ends."""


class BestModel(NamedTuple):
    """Parameters, and what their evaluation said."""

    best: Best
    model: ModelState
    moving: memoryview

    def write(self, folder: Path) -> list[str]:
        """Write its file into `folder`, and return the name. Raises OSError."""
        metadata = {"format": "pt", _KEY: msgspec.json.encode(self.best).decode()}
        write_tensors(folder / BEST, named_tensors(self.model, self.moving), metadata)
        return [BEST]


class BestKeeper:
    """Holds parameters while they are evaluated, and the best until they are written."""

    def __init__(self, wanted: BestSpec | None = None, head: bytes = b"") -> None:
        """`head`: the beginning of the file that is there already."""
        self.written = _said_in(head)
        self.unwritten: BestModel | None = None
        self._wanted = wanted
        self._held: tuple[ModelState, memoryview] | None = None

    def hold(self, model: ModelState, moving: memoryview) -> None:
        """These parameters are evaluated now, while training goes on."""
        self._held = None if self._wanted is None else (model, moving)

    def judge(self, line: Evaluation) -> None:
        """Their evaluation is over: keep them if they are the best."""
        held, self._held, wanted = self._held, None, self._wanted
        if held is None or wanted is None or wanted.metric not in line.metrics:
            return
        now = Best(wanted.metric, wanted.direction, line.metrics[wanted.metric], line.iteration)
        if now.beats(self.unwritten.best if self.unwritten else self.written):
            self.unwritten = BestModel(now, *held)

    def lost(self, unwritten: object, at: float) -> Noticed | None:
        """Say so where a predecessor has ended with a better model, `unwritten`, than the file has."""
        best = msgspec.convert(unwritten, Best | None)
        if best is None or self._wanted is None or not best.beats(self.written):
            return None
        fact = f"the model with {best} could not be written before its aggregator ended"
        remedy = f"nothing brings it back; {BEST} is the best of the others"
        return Noticed(at=at, iteration=best.iteration, reason="BestModelLost", fact=fact, remedy=remedy)


def _said_in(head: bytes) -> Best | None:
    text = head[8:].decode("ascii", "replace").removeprefix('{"__metadata__":')
    try:
        return msgspec.json.decode(json.JSONDecoder().raw_decode(text)[0][_KEY], type=Best)
    except (ValueError, KeyError, TypeError, msgspec.MsgspecError):
        return None
