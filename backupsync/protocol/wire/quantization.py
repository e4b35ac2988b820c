"""The encodings of `wire.compression`, for gradients and for parameter deltas.

Int8 has blocks of 256 values with one scale each. A payload is the float32 scales of all blocks, followed by
the int8 levels. A block must not span two tensors, or the one with smaller values would get the other's
rounding error. `piece_sizes` says where to cut.

The levels of a delta are linear. Those of a gradient are companded: they quantize the fourth root, because
Adam divides each element by its own magnitude, so that small elements matter as much as large ones. The
lowest level is then 4e-9 of the block's largest value, instead of 8e-3.

Only operations that IEEE 754 defines exactly are used, so every machine computes the same bits.
"""

import hashlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final, Literal

import numpy as np
from numpy.typing import NDArray

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import ITEM_BYTES
from backupsync.spec import WireSpec

BLOCK: Final = 256
LEVELS: Final = np.float32(127)
_TILE: Final = 256 * BLOCK
"""How many values are quantized at a time, so that the temporary arrays stay in the CPU's cache."""
_BLOCK_STARTS: Final = np.arange(0, _TILE, BLOCK)
_DITHER_STEPS: Final = 4096
"""The distinct offsets for stochastic rounding. 127 plus the largest must stay below 128 in float32."""

Floats = NDArray[np.float32]
DeltaForm = Literal["change", "bfloat16"]
"""How a delta of the parameters is compressed, as in `Parameters.form`. "change" stands for Int8."""

_Tile = tuple[Floats, Floats, NDArray[np.int8]]
"""One cache-sized run of values, with the views of its scales and levels in the payload."""


def encode_gradient(wire: WireSpec, data: Buffer, sizes: Sequence[int], seed: tuple[int, ...]) -> Buffer:
    """Compress a chunk of a gradient to Int8 if `wire` asks for that, or else return it unchanged.

    Its pieces have `sizes` elements. `seed` determines the rounding. A non-finite block stays non-finite.
    """
    if not wire.packs:
        return data
    payload = np.empty(_packed_bytes(sizes), np.uint8).data
    with np.errstate(all="ignore"):
        tiles = _tiles(np.frombuffer(data, np.float32), payload, sizes)
        for tile, (begin, end) in zip(tiles, dither_ranges(sizes, seed), strict=True):
            _compand(*tile, dither_table()[begin:end])
    return payload


def decode_gradient(wire: WireSpec, payload: Buffer, sizes: Sequence[int]) -> Buffer:
    """Undo `encode_gradient`. Raises ValueError if the payload's length does not match `sizes`."""
    if wire.packs:
        return _unpack(payload, sizes, companded=True).view(np.uint8).data
    if len(payload) != sum(sizes) * ITEM_BYTES[wire.gradient_dtype]:
        raise ValueError(
            f"the gradient has {len(payload)} bytes, which is the wrong length for {sum(sizes)} "
            f"{wire.gradient_dtype} values"
        )
    return payload


def delta_form(wire: WireSpec) -> DeltaForm:
    """Return how a job with compression encodes parameter changes: "change" (Int8) or "bfloat16"."""
    return "change" if wire.packs else "bfloat16"


def encode_delta(before: Buffer, exact: Buffer, form: DeltaForm) -> Buffer:
    """Return the change from the float32 bytes `before` to `exact`, rounded to the nearest in `form`."""
    delta = np.frombuffer(exact, np.float32) - np.frombuffer(before, np.float32)
    if form == "change":
        return pack(delta)
    bits = delta.view(np.uint32)
    bits += np.uint32(0x8000)  # half of the 16 bits that bfloat16 drops, in order to round
    bits >>= np.uint32(16)
    return bits.astype(np.uint16).view(np.uint8).data


def apply_delta(before: Buffer, change: Buffer, form: DeltaForm = "change") -> memoryview:
    """Return the float32 bytes of the parameters `before`, plus a `change` from `encode_delta`."""
    if form == "change":
        values = unpack(change)
    else:
        bits = np.frombuffer(change, np.uint16).astype(np.uint32)
        bits <<= np.uint32(16)
        values = bits.view(np.float32)
    values += np.frombuffer(before, np.float32)
    return values.view(np.uint8).data


def pack(values: Floats) -> bytes:
    """Quantize to the nearest linear Int8 levels. A block with NaN or infinity unpacks as non-finite."""
    payload = bytearray(_packed_bytes([len(values)]))
    with np.errstate(all="ignore"):
        for tile, scales, levels in _tiles(values, memoryview(payload), [len(values)]):
            scaled = np.abs(tile)
            np.divide(tile, _fit_scales(scaled, scales), out=scaled)
            scaled += 0.5
            levels[:] = np.floor(scaled, out=scaled).clip(-LEVELS, LEVELS, out=scaled)
    return bytes(payload)


def unpack(payload: Buffer) -> Floats:
    """Decode the Int8 payload of `pack` to float32. Raises ValueError if its length is invalid."""
    blocks = -(-len(payload) // (BLOCK + 4))
    count = len(payload) - 4 * blocks
    if count <= (blocks - 1) * BLOCK:
        raise ValueError(
            f"the compressed data has {len(payload)} bytes, which is not a valid length for Int8 blocks of "
            f"{BLOCK} values"
        )
    return _unpack(payload, [count])


def piece_sizes(begin: int, end: int, starts: Sequence[int]) -> tuple[int, ...]:
    """Cut the elements [begin, end) into the fewest pieces in which no block spans a tensor's start."""
    sizes = []
    for start in starts[bisect_right(starts, begin) : bisect_left(starts, end)]:
        if (start - begin) % BLOCK:
            sizes.append(start - begin)
            begin = start
    return (*sizes, end - begin)


def _unpack(payload: Buffer, sizes: Sequence[int], *, companded: bool = False) -> Floats:
    if _packed_bytes(sizes) != len(payload):
        raise ValueError(
            f"the compressed data has {len(payload)} bytes, which is the wrong length for {sum(sizes)} Int8 "
            f"values from {len(sizes)} tensors"
        )
    result = np.empty(sum(sizes), np.float32)
    with np.errstate(all="ignore"):
        for tile in _tiles(result, payload, sizes):
            _expand(*tile, companded=companded)
    return result


def _compand(values: Floats, scales: Floats, levels: NDArray[np.int8], dither: Floats) -> None:
    """Quantize the fourth roots of `values` to Int8, writing the result to `scales` and `levels`."""
    roots = np.abs(values)
    np.sqrt(np.sqrt(roots, out=roots), out=roots)
    roots /= _fit_scales(roots, scales)
    roots += dither[: len(roots)]
    levels[:] = roots
    levels *= -np.signbit(values).view(np.int8) | np.int8(1)  # -1 for a negative value, and else 1


def _expand(values: Floats, scales: Floats, levels: NDArray[np.int8], *, companded: bool) -> None:
    """Dequantize `levels` with their `scales` into `values`, undoing fourth roots if `companded`."""
    values[:] = levels
    scratch = scales.repeat(BLOCK)[: len(values)]
    values *= scratch
    if companded:  # two squarings that keep the sign
        values *= np.abs(values, out=scratch)
        values *= np.abs(values, out=scratch)


def _packed_bytes(sizes: Sequence[int]) -> int:
    return sum(size + 4 * _blocks(size) for size in sizes)


def _blocks(size: int) -> int:
    return -(-size // BLOCK)


def _tiles(values: Floats, payload: Buffer, sizes: Sequence[int]) -> Iterator[_Tile]:
    """Yield cache-sized views of `values`, each with the views of its scales and levels in `payload`."""
    begin = 0
    payload_offset = 0
    for size in sizes:
        piece = values[begin : begin + size]
        scales = np.frombuffer(payload, np.float32, _blocks(size), payload_offset)
        levels = np.frombuffer(payload, np.int8, size, payload_offset + scales.nbytes)
        for first in range(0, size, _TILE):
            end = first + _TILE
            yield piece[first:end], scales[first // BLOCK : end // BLOCK], levels[first:end]
        begin += size
        payload_offset += scales.nbytes + size


def _fit_scales(magnitudes: Floats, scales: Floats) -> Floats:
    """Fill `scales`, which map each block's largest magnitude to 127, and return each value's divisor."""
    # Non-negative floats, NaN included, have the order of their bits, which are faster to compare.
    largest = np.maximum.reduceat(magnitudes.view(np.int32), _BLOCK_STARTS[: len(scales)])
    np.divide(largest.view(np.float32), LEVELS, out=scales)
    return np.where(scales > 0, scales, np.float32(1)).repeat(BLOCK)[: len(magnitudes)]


def dither_ranges(sizes: Sequence[int], seed: tuple[int, ...]) -> Iterator[tuple[int, int]]:
    """Yield the range of `dither_table` for each tile of a gradient, which begins where `seed` says."""
    tiles = (min(_TILE, size - first) for size in sizes for first in range(0, size, _TILE))
    for index, size in enumerate(tiles):
        key = b" ".join(b"%d" % number for number in (*seed, index))
        digest = hashlib.blake2b(key, digest_size=8).digest()
        begin = int.from_bytes(digest, "little") % _TILE
        yield begin, begin + _blocks(size) * BLOCK


@cache
def dither_table() -> Floats:
    """Return evenly spaced offsets in (0, 1), shuffled and then repeated, so that ranges can wrap."""
    # A hash does the shuffling, so the table is the same in every version of NumPy.
    order = np.frombuffer(hashlib.shake_128(b"dither").digest(4 * _TILE), "<u4").argsort(kind="stable")
    return np.tile(((order % _DITHER_STEPS + 0.5) / _DITHER_STEPS).astype(np.float32), 2)
