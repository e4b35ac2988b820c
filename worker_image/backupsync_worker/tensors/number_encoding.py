"""Encodes a plain number as two 64-bit integers: its type, and its bits."""

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import Any, Final

import numpy as np

_FLOATS: Final = (float, np.float64, np.float32)
_TYPES: Final = (type(None), bool, int, np.bool_, np.int32, np.int64, *_FLOATS)
"""Checkpoints store positions in this list, so append to it only."""


class Mark(IntEnum):
    """What stands in place of a type if no value is shared."""

    UNCHANGED = 0
    """No accepted gradient has changed the number, so it has the value that the program gave it."""
    LOCAL = -1
    """Each worker has its own value, as when the number's owner keeps a cache."""


def is_number(value: Any) -> bool:
    """Whether `value` can be encoded. None counts, because it often stands for a number not yet known."""
    return type(value) in _TYPES and (type(value) is not int or value.bit_length() < 64)


def encode(value: Any) -> tuple[int, int]:
    """Return the type and the bits of a number."""
    kind = type(value)
    bits = struct.unpack("q", struct.pack("d", value))[0] if kind in _FLOATS else int(value or 0)
    return _TYPES.index(kind) + 1, bits


def decode(code: Sequence[int]) -> Any:
    """Return the number that `encode` has turned into `code`."""
    position, bits = code
    kind: Any = _TYPES[position - 1]
    if kind is type(None):
        return None
    return kind(struct.unpack("d", struct.pack("q", bits))[0] if kind in _FLOATS else bits)
