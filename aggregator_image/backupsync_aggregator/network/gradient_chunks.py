"""Decodes a chunk of a worker's gradient, for the aggregator and for a shard."""

from collections.abc import Sequence

import numpy as np
import torch

from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.messages import Chunk, RefusalCode
from backupsync.protocol.wire.quantization import decode_gradient
from backupsync.protocol.wire.shard_messages import GradientChunk
from backupsync.spec import WireSpec
from backupsync_aggregator.network.reassembly import detached


def decode_chunk(wire: WireSpec, chunk: Chunk | GradientChunk, payload: Buffer) -> tuple[Buffer, torch.dtype]:
    """Return the bytes of a chunk's values, and their dtype. Raises Rejected if the chunk is malformed.

    A chunk that is all bfloat16 stays so until it is averaged. Any other becomes one array in the wire dtype,
    because the mean's last bit can depend on where the arrays are cut.
    """
    dtype: torch.dtype = getattr(torch, wire.gradient_dtype)
    if chunk.narrowed:
        _check_narrowed(wire, chunk, len(payload))
        if all(chunk.narrowed):
            return detached(payload), torch.bfloat16
        return _widened(payload, chunk.pieces, chunk.narrowed), dtype
    if not chunk.pieces and not wire.packs:
        return detached(payload), dtype
    try:
        return detached(decode_gradient(wire, payload, chunk.pieces)), dtype
    except ValueError as error:
        raise Rejected(RefusalCode.MALFORMED, str(error)) from error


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


def _widened(payload: Buffer, sizes: Sequence[int], narrowed: Sequence[bool]) -> Buffer:
    words = np.empty(sum(sizes), np.uint32)
    begin = 0
    offset = 0
    for size, is_narrowed in zip(sizes, narrowed, strict=True):
        piece = np.frombuffer(payload, np.dtype("u2" if is_narrowed else "u4"), size, offset)
        np.left_shift(piece, 16 if is_narrowed else 0, out=words[begin : begin + size], dtype=np.uint32)
        begin += size
        offset += piece.nbytes
    return words.view(np.uint8).data
