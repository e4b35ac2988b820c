"""Decodes and checks a chunk of a worker's gradient, for the aggregator and for a shard."""

import math
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

import numpy as np
import torch

from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.messages import Chunk, RefusalCode
from backupsync.protocol.wire.quantization import decode_gradient
from backupsync.protocol.wire.shard_messages import GradientChunk
from backupsync.spec import WireSpec
from backupsync_aggregator.network.reassembly import detached

_BFLOAT16_INFINITY: Final = 0x7F80
_BFLOAT16_NEGATIVE_INFINITY: Final = 0xFF80
"""The bits of the infinities. Of all values with the same sign, only NaN has higher ones."""


class DecodedChunk(NamedTuple):
    """A chunk's values as consecutive flat arrays, and the memory of each."""

    arrays: list[torch.Tensor]
    memory: list[Buffer]

    @property
    def elements(self) -> int:
        """The number of values in all arrays."""
        return sum(array.numel() for array in self.arrays)

    def is_finite(self) -> bool:
        """Whether no value is NaN or infinite."""
        return all(
            _is_finite_bfloat16(data) if array.dtype is torch.bfloat16 else all_finite(array)
            for array, data in zip(self.arrays, self.memory, strict=True)
        )


def decode_chunk(wire: WireSpec, chunk: Chunk | GradientChunk, payload: Buffer) -> DecodedChunk:
    """Return a chunk's values. Raises Rejected if the chunk is malformed.

    Narrowed pieces stay in bfloat16 until they are averaged, so that half as many bytes are read.
    """
    payload = detached(payload)
    if chunk.narrowed:
        _check_narrowed(wire, chunk, len(payload))
        return _split_by_dtype(chunk, payload)
    if chunk.pieces or wire.packs:
        try:
            payload = decode_gradient(wire, payload, chunk.pieces)
        except ValueError as error:
            raise Rejected(RefusalCode.MALFORMED, str(error)) from error
    dtype: torch.dtype = getattr(torch, wire.gradient_dtype)
    if not payload or len(payload) % dtype.itemsize:
        detail = f"the gradient chunk has {len(payload)} bytes, but each value needs {dtype.itemsize}"
        raise Rejected(RefusalCode.MALFORMED, detail)
    return DecodedChunk([torch.frombuffer(payload, dtype=dtype)], [payload])


def all_finite(values: torch.Tensor) -> bool:
    """Whether no element is NaN or infinite."""
    # A finite sum proves it in one cheap pass. But a sum can also overflow, especially in float16.
    return math.isfinite(values.sum()) or all(map(math.isfinite, values.aminmax()))


def _is_finite_bfloat16(data: Buffer) -> bool:
    # Comparing the bits takes half the time of torch's sum, which converts each value.
    highest_positive = int(np.frombuffer(data, np.int16).max())
    highest_negative = int(np.frombuffer(data, np.uint16).max())
    return highest_positive < _BFLOAT16_INFINITY and highest_negative < _BFLOAT16_NEGATIVE_INFINITY


def _check_narrowed(wire: WireSpec, chunk: Chunk | GradientChunk, length: int) -> None:
    if wire.packs or wire.gradient_dtype != "float32":
        detail = "the gradient chunk has narrowed pieces, but this job does not send gradients in float32"
        raise Rejected(RefusalCode.MALFORMED, detail)
    if len(chunk.narrowed) != len(chunk.pieces):
        detail = f"the gradient chunk has {len(chunk.pieces)} pieces, but {len(chunk.narrowed)} flags"
        raise Rejected(RefusalCode.MALFORMED, detail)
    pieces = zip(chunk.pieces, chunk.narrowed, strict=True)
    expected = sum(size * (2 if is_narrowed else 4) for size, is_narrowed in pieces)
    if length != expected:
        detail = f"the gradient chunk has {length} bytes, but its float32 and bfloat16 pieces need {expected}"
        raise Rejected(RefusalCode.MALFORMED, detail)


def _split_by_dtype(chunk: Chunk | GradientChunk, payload: Buffer) -> DecodedChunk:
    data = memoryview(payload)
    decoded = DecodedChunk([], [])
    offset = 0
    for is_narrowed, pieces in groupby(zip(chunk.narrowed, chunk.pieces, strict=True), itemgetter(0)):
        dtype = torch.bfloat16 if is_narrowed else torch.float32
        length = dtype.itemsize * sum(size for _, size in pieces)
        run: Buffer = data[offset : offset + length]
        if offset % dtype.itemsize:  # torch needs aligned values
            run = bytearray(run)
        decoded.arrays.append(torch.frombuffer(run, dtype=dtype))
        decoded.memory.append(run)
        offset += length
    return decoded
