"""Quantizes a gradient to Int8 on its GPU, so that the host neither copies nor encodes float32 values.

The payload is the one that `backupsync.protocol.wire.quantization.encode_gradient` computes on the CPU,
except where the last bit of a square root or quotient differs.
"""

from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from backupsync.protocol.wire.quantization import BLOCK, LEVELS, dither_ranges, dither_table


def quantize(pieces: Sequence[Tensor], seed: tuple[int, ...]) -> Tensor:
    """Return the Int8 payload of 1-D float32 `pieces`, each of another tensor, on the same device."""
    table = _dither_table(pieces[0].device)
    sizes = [len(piece) for piece in pieces]
    zeros = table.new_zeros(BLOCK)
    padded_pieces = []
    for piece in pieces:
        padded_pieces += [piece, zeros[: -len(piece) % BLOCK]]
    values = torch.cat(padded_pieces)
    roots = values.abs().sqrt_().sqrt_().view(-1, BLOCK)
    scales = roots.amax(dim=1) / float(LEVELS)
    roots /= torch.where(scales > 0, scales, 1.0).unsqueeze(1)
    roots += torch.cat([table[begin:end] for begin, end in dither_ranges(sizes, seed)]).view(-1, BLOCK)
    levels = roots.view(-1).copysign_(values).to(torch.int8).view(torch.uint8)
    parts = []
    block = 0
    for size in sizes:
        count = -(-size // BLOCK)
        parts += [scales[block : block + count].view(torch.uint8), levels[block * BLOCK :][:size]]
        block += count
    return torch.cat(parts)


@cache
def _dither_table(device: torch.device) -> Tensor:
    return torch.from_numpy(dither_table()).to(device)
