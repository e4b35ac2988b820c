"""A reference gradient computed in one call, which a worker must match bit for bit."""

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from backupsync_worker.data.batches import MicroBatch
from backupsync_worker.tensors.accumulation import Accumulation, ComputedGradient, autocast_context
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.gradient_push import OnChunk


def compute_gradient(
    flat: FlatModel,
    loss_of: Callable[[Any], Tensor],
    micro_batches: Sequence[MicroBatch],
    seed: int,
    ticket: int,
    autocast: str,
    on_chunk: OnChunk,
    check: Callable[[], None],
) -> ComputedGradient:
    """Compute the gradient of `ticket` at the model's current parameters, and emit it in chunks.

    `loss_of` maps a micro-batch's data to its mean loss. The result is bit-identical for the same parameters,
    ticket, micro-batches, threads and machine. On any exception (including `Abandon` from `check`), the
    partial gradient is discarded and the model and generators are ready for the next ticket.
    """
    making = Accumulation(flat, seed, ticket, on_chunk, check)
    try:
        for number, micro in enumerate(micro_batches, start=1):
            with autocast_context(autocast, flat.device):
                loss = loss_of(micro.data)
            making.add(loss, micro.examples, micro.weight, last=number == len(micro_batches))
        return making.finish()
    except BaseException:
        making.abandon()
        raise
