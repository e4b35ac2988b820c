"""Builds chunked gradients for the tests."""

import torch

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient


def weighted(
    flat: torch.Tensor, examples: int = 4, scale: float = 1.0, absent=(), buffers=None
) -> WeightedGradient:
    """A gradient that came in three or four chunks, or in one per element."""
    return WeightedGradient(
        ChunkedArray(flat.split(max(1, len(flat) // 3))), examples, scale, absent, buffers
    )


def joined(gradient: WeightedGradient) -> torch.Tensor:
    """Concatenate the chunks of a gradient."""
    return torch.cat(tuple(gradient.flat))
