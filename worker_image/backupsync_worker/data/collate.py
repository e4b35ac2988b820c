"""Splits a mini-batch into micro-batches and collates them."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.utils.data import default_collate
from torch.utils.data._utils.collate import default_collate_fn_map

from backupsync.errors import ProgramError
from backupsync_worker.data.example_copies import copy_example
from backupsync_worker.data.readers import Fetched
from backupsync_worker.data.streams.stream_cache import StreamExamples
from backupsync_worker.data.streams.stream_sampler import StreamSample
from backupsync_worker.runtime.local_rank import LocalRank
from backupsync_worker.tensors.seeding import seeded_collate

Collate = Callable[[list[Any]], Any]


class Collated(NamedTuple):
    """One micro-batch, not yet on the device."""

    data: Any
    examples: int
    share: float = 1.0
    stream_epoch: int = 0
    samples: tuple[StreamSample, ...] = ()


@dataclass(frozen=True)
class Collator:
    """Collates a mini-batch into `parts` micro-batches, in the worker or in a loader process."""

    collate: Collate | None
    seed: int
    parts: int
    step_size: int
    """The examples of one mini-batch. With local steps, a call gets several, and each is split by itself."""
    local_rank: LocalRank

    def __call__(self, ticket: int, blocks: Sequence[Any]) -> list[Collated] | None:
        """Collate `blocks` of examples, or `Fetched` micro-batches. Return None if a stream is behind."""
        if any(block is None for block in blocks):
            return None
        collate = self.seeded(ticket)
        if blocks and isinstance(blocks[0], Fetched):
            return [Collated(collate(part.data), part.examples, part.share) for part in blocks]
        examples = [example for part in blocks for example in part]
        of_stream = next((block for block in blocks if isinstance(block, StreamExamples)), StreamExamples())
        return [
            Collated(collate(part), count, count / mini_batch_size, of_stream.epoch, of_stream.samples)
            for part, count, mini_batch_size in self.own_parts(examples)
        ]

    def seeded(self, ticket: int) -> Collate:
        """Return the collate function, seeded for `ticket` unless it is torch's, which draws nothing."""
        if self.collate is None:
            return _default
        return seeded_collate(self, copy_example, self.seed, "collate", ticket, *self.local_rank.seed_labels)

    def own_parts(self, examples: list[Any]) -> list[tuple[list[Any], int, int]]:
        """Return this process's micro-batches, each with its count (0 if padding) and mini-batch size."""
        size = self.step_size
        if self.parts == self.local_rank.processes == 1 and 0 < len(examples) <= size:
            return [(examples, len(examples), len(examples))]
        micro_batches = []
        for start in range(0, len(examples), size):
            mini_batch = examples[start : start + size]
            parts = _split(mini_batch, self.parts * self.local_rank.processes)
            for part, is_real in self.local_rank.share_of(parts):
                micro_batches.append((part, len(part) if is_real else 0, len(mini_batch)))
        return micro_batches


def is_default_extended() -> bool:
    """Whether the program has registered types with `default_collate`, which a loader process may lack."""
    return any(
        getattr(function, "__module__", None) != default_collate.__module__
        for function in default_collate_fn_map.values()
    )


def _split(examples: list[Any], parts: int) -> list[list[Any]]:
    base, remainder = divmod(len(examples), parts)
    ends = [base * n + min(n, remainder) for n in range(parts + 1)]
    return [examples[start:end] for start, end in pairwise(ends) if end > start]


def _default(examples: Any) -> Any:
    if isinstance(examples, Tensor | np.ndarray):  # from `__getitems__`, with one example in each row
        examples = list(examples)
    if not isinstance(examples, Sequence):
        raise ProgramError(
            f"dataset: __getitems__ has returned a {type(examples).__name__}, but torch collates only a list "
            "of examples; if that is the finished batch, add a method collate(self, batch) that returns it"
        )
    try:
        return default_collate(list(examples))
    except Exception as error:  # the exception type depends on the examples
        raise ProgramError(
            f"dataset: its examples cannot be collated into a batch: {_difference(examples) or error}; add "
            "a method collate(self, examples) to the program, for example one that pads with "
            "torch.nn.utils.rnn.pad_sequence, or pass attach(collate=...) in a custom loop"
        ) from None  # with torch's traceback, users would see only its last line


def _difference(examples: Sequence[Any], where: str = "") -> str:
    """Say why the examples, or their field `where`, cannot be collated; "" if that is not apparent."""
    first = examples[0]
    place = f"the examples' item {where}" if where else "they"
    have = "has" if where else "have"
    if isinstance(first, Tensor | np.ndarray):
        shapes = list(dict.fromkeys(tuple(getattr(example, "shape", ())) for example in examples))
        return f"{place} {have} the shapes {_few(shapes)}" if len(shapes) > 1 else ""
    if isinstance(first, Mapping):
        names = list(dict.fromkeys(", ".join(map(str, example)) for example in examples))
        if len(names) > 1:
            return f"{place} {have} different keys: {' / '.join(names[:3])}"
        return _first_difference(examples, first, where)
    if isinstance(first, list | tuple):
        lengths = list(dict.fromkeys(map(len, examples)))
        if len(lengths) > 1:
            return f"{place} {have} the lengths {_few(lengths)}"
        return _first_difference(examples, range(len(first)), where)
    if isinstance(first, str | bytes | int | float):
        return ""
    return f"{place} {'is' if where else 'are'} of type {type(first).__name__}"


def _first_difference(examples: Sequence[Any], keys: Iterable[Any], where: str) -> str:
    for key in keys:
        if difference := _difference([example[key] for example in examples], f"{where}[{key!r}]"):
            return difference
    return ""


def _few(values: list[Any]) -> str:
    return ", ".join(map(str, values[:4])) + (", ..." if len(values) > 4 else "")
