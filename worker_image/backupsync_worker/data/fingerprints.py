"""Hashes examples and batches, to compare them between reads and between processes.

Checkpoints keep the hashes of a stream's first examples, so an example's hash must never change.
"""

import hashlib
import logging
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from backupsync.protocol.wire.stream_start import DIGEST_BYTES
from backupsync_worker.tensors.references import fields_of

_SAMPLED_ELEMENTS: Final = 251
"""How many evenly spaced elements of an array are hashed, so that the cost does not depend on its size. It is
a prime, so that they do not all lie in the same column, which may be padding."""
_MAX_WHOLE_ELEMENTS: Final = 262_139
"""The same with `whole=True`. Hashing all of a batch of large images would take a third of a second."""
_SAMPLED_ITEMS: Final = 32
"""About how many items of a list are hashed. They are few, as each costs more than an array's element."""
_THUMBNAIL: Final = (8, 8)
_MAX_DEPTH: Final = 6
"""No batch has more deeply nested containers, unless it refers to itself or to its dataset."""


def fingerprint(value: Any, *, whole: bool = False, max_parts: int | None = None) -> bytes:
    """Return a hash that is equal for equal values in any process.

    Unless `whole`, it covers only small samples, and rounds floats, whose last bits depend on the CPU. With
    `max_parts`, it ends after about that many values.
    """
    digest = hashlib.blake2b(digest_size=DIGEST_BYTES)
    try:
        for part in islice(_parts(value, whole, _MAX_DEPTH), max_parts):
            digest.update(part)
            digest.update(b";")
    except Exception:  # a check must not fail a job, whatever its examples are
        digest.update(b"unreadable")
    return digest.digest()


def has_different_examples(batch: Any, depth: int = _MAX_DEPTH) -> bool:
    """Whether samples of a collated batch's first and last example differ in any field."""
    if isinstance(batch, Tensor | np.ndarray):
        is_dense = not isinstance(batch, Tensor) or (batch.layout is torch.strided and not batch.is_nested)
        return (
            is_dense and batch.ndim > 0 and len(batch) > 1 and fingerprint(batch[0]) != fingerprint(batch[-1])
        )
    if not depth:
        return False
    fields = batch if isinstance(batch, list | tuple) else list(_members(batch).values())
    if isinstance(batch, list | tuple) and fields and isinstance(fields[0], str):
        return fingerprint(fields[0]) != fingerprint(fields[-1])
    return any(has_different_examples(field, depth - 1) for field in evenly_spaced(fields, _SAMPLED_ITEMS))


def evenly_spaced(items: Sequence[Any], count: int) -> Sequence[Any]:
    """Return about `count` of the items, including the first."""
    return items[:: max(1, len(items) // count)]


def _parts(value: Any, whole: bool, depth: int) -> Iterator[bytes | memoryview]:
    if isinstance(value, Tensor | np.ndarray):
        yield from _array_parts(value, whole, depth)
    elif isinstance(value, str | bytes | bytearray):
        yield repr((len(value), value if whole else evenly_spaced(value, _SAMPLED_ELEMENTS))).encode()
    elif isinstance(value, float | np.floating) and not whole:
        yield b"%.6g" % float(value)
    elif isinstance(value, int | float | np.generic | None):
        yield repr(value).encode()
    elif not depth or isinstance(value, logging.Logger):  # which refers to all other loggers
        return
    elif isinstance(value, deque):
        yield from _parts(list(value), whole, depth)
    elif isinstance(value, list | tuple):
        yield b"%d" % len(value)
        for item in value if whole else evenly_spaced(value, _SAMPLED_ITEMS):
            yield from _parts(item, whole, depth - 1)
    elif hasattr(value, "getbands"):  # a PIL image
        yield (value if whole else value.resize(_THUMBNAIL, 0)).tobytes()
    else:
        members = _members(value)
        for name in sorted(members, key=str):  # the order of keys may follow from a set
            yield from _parts(name, whole, 0)
            yield from _parts(members[name], whole, depth - 1)


def _members(value: Any) -> Mapping[Any, Any]:
    return value if isinstance(value, Mapping) else fields_of(value)


def _array_parts(
    array: Tensor | np.ndarray[Any, Any], whole: bool, depth: int
) -> Iterator[bytes | memoryview]:
    if isinstance(array, Tensor) and (array.layout is not torch.strided or array.is_nested):
        return
    yield repr((array.dtype, tuple(array.shape))).encode()
    size = array.numel() if isinstance(array, Tensor) else array.size
    count = _MAX_WHOLE_ELEMENTS if whole else _SAMPLED_ELEMENTS
    places = None if size <= count else np.arange(count) * size // count
    if isinstance(array, np.ndarray):
        sample = array if places is None else array.flat[places]
        if sample.dtype.kind == "f" and not whole:
            sample = _rounded(torch.from_numpy(sample.astype(np.float32, order="C"))).numpy()
        yield from _parts(sample.tolist(), whole, depth) if sample.dtype.hasobject else [sample.tobytes()]
        return
    values = array.detach().as_subclass(Tensor)
    if places is not None:  # flattening first would copy a tensor that is not contiguous
        values = values[tuple(map(torch.from_numpy, np.unravel_index(places, values.shape)))]
    if values.is_floating_point() and not whole:
        values = _rounded(values)
    dense = values.cpu().contiguous().as_strided((values.numel(),), (1,))  # one element may have any stride
    yield dense.view(torch.uint8).numpy().data


def _rounded(values: Tensor) -> Tensor:
    return values.bfloat16().float()
