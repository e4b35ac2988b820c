"""From examples to what the loss is given: micro-batches, joined by the program's `collate` or by torch's."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import default_collate

from backupsync.errors import ProgramError
from backupsync_worker.seat import ALONE, ProcessSeat
from backupsync_worker.tensors.seeding import seed_everything

Collate = Callable[[list[Any]], Any]


class Collated(NamedTuple):
    """One micro-batch, not yet on the device."""

    data: Any
    examples: int
    share: float = 1.0
    """Of the examples of its mini-batch."""


@dataclass(frozen=True)
class Collator:
    """Joins the examples of a mini-batch, in `parts` as even as can be; runs here or in a loader process."""

    collate: Collate | None
    seed: int
    parts: int
    step_size: int | None = None
    """Examples of one local step, each of which has so many parts; None where a ticket is one mini-batch."""
    seat: ProcessSeat = ALONE
    """Each of a worker's processes has so many parts, and joins its own alone."""

    def __call__(self, ticket: int, read: Sequence[list[Any] | None]) -> list[Collated] | None:
        """Return the micro-batches of a ticket whose examples were read in some parts; None if not yet.

        Raises ProgramError where torch cannot join the examples.
        """
        if None in read:
            return None
        examples = [example for part in read for example in part or ()]
        if self.collate is not None:  # torch's own draws nothing
            seed_everything(self.seed, "collate", ticket, *self.seat.stream)
        collate = self.collate or _default
        return [
            Collated(collate(part), count, count / whole) for part, count, whole in self.own_parts(examples)
        ]

    def own_parts(self, examples: list[Any]) -> list[tuple[list[Any], int, int]]:
        """Return each micro-batch of this process, the examples it counts for, and its mini-batch's."""
        size = self.step_size or len(examples) or 1
        steps = (examples[at : at + size] for at in range(0, len(examples), size))
        return [
            (part, len(part) if counts else 0, len(step))
            for step in steps
            for part, counts in self.seat.dealt(split(step, self.parts * self.seat.processes))
        ]


def split(examples: list[Any], parts: int) -> list[list[Any]]:
    """Split as evenly as can be, in order; a short mini-batch may make fewer parts."""
    base, more = divmod(len(examples), parts)
    ends = [base * n + min(n, more) for n in range(parts + 1)]
    return [examples[a:b] for a, b in pairwise(ends) if b > a]


def _default(examples: list[Any]) -> Any:
    try:
        return default_collate(examples)
    except Exception as error:  # as many kinds as there are examples
        raise ProgramError(
            f"dataset: its examples do not join into a batch: {_difference(examples) or error}; give the "
            "program a method collate(self, examples) that does it, such as one that pads to the longest "
            "(torch.nn.utils.rnn.pad_sequence); one's own loop passes it as attach(collate=...)"
        ) from None  # with torch's traceback, the last line would be all that people are told


def _difference(examples: Sequence[Any], where: str = "") -> str:
    """Say in what the examples differ, or what torch cannot join; empty where that is not to be seen."""
    first, place = examples[0], f"their item {where}" if where else "they"
    if isinstance(first, Tensor | np.ndarray):
        shapes = list(dict.fromkeys(tuple(getattr(e, "shape", ())) for e in examples))
        return f"{place} {_have(where)} the shapes {_few(shapes)}" if len(shapes) > 1 else ""
    if isinstance(first, Mapping):
        names = list(dict.fromkeys(", ".join(map(str, e)) for e in examples))
        if len(names) > 1:
            return f"{place} {_have(where)} different keys: {' / '.join(names[:3])}"
        return next(
            filter(None, (_difference([e[k] for e in examples], f"{where}[{k!r}]") for k in first)), ""
        )
    if isinstance(first, list | tuple):
        lengths = list(dict.fromkeys(map(len, examples)))
        if len(lengths) > 1:
            return f"{place} {_have(where)} the lengths {_few(lengths)}"
        found = (_difference([e[n] for e in examples], f"{where}[{n}]") for n in range(len(first)))
        return next(filter(None, found), "")
    if isinstance(first, str | bytes | int | float):
        return ""
    return f"{place} {'is' if where else 'are'} of type {type(first).__name__}"


def _have(where: str) -> str:
    return "has" if where else "have"


def _few(values: list[Any]) -> str:
    return ", ".join(map(str, values[:4])) + (", ..." if len(values) > 4 else "")
