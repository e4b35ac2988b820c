"""Finds the float32 gradients that bfloat16 holds exactly, such as a matrix product's under autocast.

A float32 value is a bfloat16 value if its low 16 bits are zero. Only bits are tested and moved, so -0.0,
denormals, infinity and NaN stay what they are.

Each piece, which is the part of one tensor in one chunk, is tested on its own. A narrowed piece keeps its
place in the chunk, and has its bfloat16 values in the first half of that place.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from backupsync.protocol.wire.schema import GradientSlot

SMALLEST_TENSOR: Final = 4096
"""A tensor with fewer elements saves under 3 µs at 25 Gbit/s, which is less than its test takes."""
_SAMPLE_SIZE: Final = 64
"""How many values of a piece are tested first, so that other gradients cost almost nothing. With more than
one, a few zeros do not cause a full test."""
_LOW_BITS: Final = 0xFFFF

Words = NDArray[np.uint32]


class Narrowing:
    """Narrows the chunks of a model's flat float32 gradient. All ranges and indices count its elements."""

    def __init__(self, slots: Sequence[GradientSlot], chunks: Iterable[range]) -> None:
        self._pieces: dict[int, list[range]] = {}
        """The pieces to test, by the start of their chunk."""
        large = [slot for slot in reversed(slots) if slot.size >= SMALLEST_TENSOR]
        for chunk in chunks:
            pieces = self._pieces.setdefault(chunk.start, [])
            while large and large[-1].offset < chunk.stop:
                tensor_stop = large[-1].offset + large[-1].size
                pieces.append(range(max(large[-1].offset, chunk.start), min(tensor_stop, chunk.stop)))
                if tensor_stop > chunk.stop:
                    break
                large.pop()
        self._unlikely: set[range] = set()
        """The pieces that a GPU does not test, because the sample of their previous gradient has failed."""

    def on_host(self, begin: int, source: memoryview, target: memoryview) -> list[range]:
        """Narrow the chunk's exact pieces into `target`, which may be `source` itself, and return them."""
        narrowed = []
        for piece in self._pieces[begin]:
            words = _words_of(piece, begin, source)
            if _is_bfloat16(_sample(words)) and _is_bfloat16(words):
                halves = _words_of(piece, begin, target).view(np.uint16)
                halves[: len(piece)] = words.view(np.uint16)[1::2]
                narrowed.append(piece)
        return narrowed

    def likely(self, begin: int) -> list[range]:
        """Return the pieces that are worth a test on a GPU, in the chunk that starts at `begin`."""
        return [piece for piece in self._pieces[begin] if piece not in self._unlikely]

    def predict(self, begin: int, data: memoryview, narrowed: Sequence[range]) -> None:
        """Choose the `likely` pieces of the next gradient from the host's copy of a GPU's chunk."""
        for piece in self._pieces[begin]:
            if piece in narrowed or _is_bfloat16(_sample(_words_of(piece, begin, data))):
                self._unlikely.discard(piece)
            else:
                self._unlikely.add(piece)


def narrow_on_gpu(begin: int, values: Tensor, pieces: Sequence[range]) -> Tensor:
    """Narrow in place those `pieces` that are exact, in the chunk `values` that starts at `begin`.

    Returns for each piece whether it is still float32. The GPU decides that, so the host need not wait.
    """
    halves = values.view(torch.int16)
    results = []
    for piece in pieces:
        place = halves[2 * (piece.start - begin) : 2 * (piece.stop - begin)]
        is_wide = place[::2].any()
        first_half = place[: len(piece)]
        first_half.copy_(torch.where(is_wide, first_half, place[1::2]))
        results.append(is_wide)
    return torch.stack(results)


def _words_of(piece: range, begin: int, chunk: memoryview) -> Words:
    return np.frombuffer(chunk, np.uint32)[piece.start - begin : piece.stop - begin]


def _sample(words: Words) -> Words:
    return words[:: len(words) // _SAMPLE_SIZE + 1]


def _is_bfloat16(words: Words) -> bool:
    return not int(np.bitwise_or.reduce(words)) & _LOW_BITS
