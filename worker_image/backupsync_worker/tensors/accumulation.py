"""Computes one gradient from micro-batches, as a pure function of parameters and ticket.

Each micro-batch's loss is weighted by its share of the examples, so that the gradient is the mean over the
mini-batch (Chen et al., algorithm 3, line 4). The model's train or eval mode is left to the program.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from backupsync.errors import ProgramError
from backupsync_worker.tensors.device import autocast_dtype
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.gradient_push import GradientSummary, OnChunk
from backupsync_worker.tensors.loss_scaling import allow_repeated_backward, free_graph
from backupsync_worker.tensors.seeding import seed_step


class Abandon(Exception):  # noqa: N818 -- a decision, not a fault
    """Raised to stop computing a gradient that is no longer needed, such as one that would be late."""


@dataclass(frozen=True)
class ComputedGradient(GradientSummary):
    """The summary of a mini-batch's finished gradient, with its loss and its number of examples."""

    loss: float
    examples: int


class Accumulation:
    """Accumulates one gradient over its micro-batches.

    The constructor discards the previous gradient, restores the buffers to their last received values, and
    seeds the random generators. `check` is called between micro-batches and between the gradient's chunks; if
    it raises `Abandon`, the caller must call `abandon`.
    """

    def __init__(
        self,
        flat: FlatModel,
        seed: int,
        ticket: int,
        on_chunk: OnChunk,
        check: Callable[[], None],
        *,
        float16: bool = False,
        defers_sending: bool = False,
        stream: tuple[int, ...] = (),
        repeatable_in: int | None = None,
    ) -> None:
        """Seed the generators from `seed`, `ticket` and `stream`, which differs between a worker's processes.

        With `float16` or `defers_sending`, no chunk is sent during backward. `repeatable_in` is the iteration
        if the caller can repeat the mini-batch: `add` then raises Overflow instead of repeating backward.
        """
        assert flat.changes is not None, "cannot compute a gradient on the evaluation copy of the model"
        self._flat = flat
        self._on_chunk = on_chunk
        self._check = check
        self._changes = flat.changes
        self._loss: Tensor | None = None
        self._examples = 0
        self._float16 = float16
        self._defers_sending = defers_sending
        self._stepped = 0
        """The examples of this gradient's earlier local steps."""
        self._left_out = 0
        """The examples of skipped micro-batches."""
        self.has_left_out = False
        """Whether any micro-batch was skipped, also in an earlier local step."""
        self._seed = seed
        self._stream = stream
        self._scaled_backward = flat.loss_scaler.backward
        if float16 and repeatable_in is not None:
            flat.loss_scaler.begin(repeatable_in, ticket)
            self._scaled_backward = flat.loss_scaler.backward_once
        elif float16:
            allow_repeated_backward()
        self._flat.prepare()
        self.seed_for(ticket)

    def seed_for(self, ticket: int) -> None:
        """Seed the random generators for computing the mini-batch with index `ticket`."""
        seed_step(self._seed, "compute", ticket, *self._stream)

    def add(self, loss: Tensor, examples: int, weight: float, last: bool) -> None:
        """Run backward on `loss`, the mean over a micro-batch of `examples`, times `weight`.

        The `last` one starts sending. Raises ProgramError for a wrong loss, or a backward of the program.
        """
        _require_scalar(loss)
        if self._loss is None:
            self._flat.refuse_gradients()
        self._changes.before_backward(loss, first=self._loss is None)
        self._check()
        wide_loss = loss.float() if loss.itemsize < 4 else loss
        weighted = loss if weight == 1.0 else wide_loss * weight
        self._loss = weighted.detach() if self._loss is None else self._loss + weighted.detach()
        if self._float16:
            self._scaled_backward(weighted, list(self._flat.model.parameters()), _backward)
            free_graph(loss)
        if last and not self._defers_sending:
            self._flat.gradient.begin(self._deliver)
        if not self._float16:
            _backward(weighted)
        self._examples += examples

    @property
    def kept(self) -> int:
        """The number of examples so far that count towards the mean gradient: all but the skipped ones."""
        return self._examples - self._left_out

    @property
    def is_empty(self) -> bool:
        """Whether every micro-batch was skipped, so that there is no gradient."""
        return self.has_left_out and not self.kept

    def leave_out(self, examples: int) -> None:
        """Exclude a micro-batch from the mean gradient. The caller must then pass it to `skip`."""
        self._left_out += examples
        self.has_left_out = True

    def renormalize(self, remaining: int) -> float:
        """Make up for skipped examples, and return the factor, which the `remaining` ones need too."""
        factor = 1 + self._left_out / (self.kept - self._stepped + remaining or 1)
        self.rescale(factor)
        return factor

    def rescale(self, factor: float) -> None:
        """Scale the gradient and loss so far, as the sum of the weights is known only at the end."""
        if self._loss is not None and factor != 1.0:
            self._loss = self._loss * factor
            gradients = [p.grad for p in self._flat.model.parameters() if p.grad is not None]
            torch._foreach_mul_(gradients, factor)

    def skip(self, examples: int, last: bool) -> None:
        """Count a micro-batch as `add` does, but without backward, as when its weight is 0."""
        self._check()
        self._examples += examples
        if last and not self._defers_sending:
            self._flat.gradient.begin(self._deliver)

    def close_step(self) -> tuple[float, int]:
        """End a local step, and return its loss and unskipped examples. It must have had a gradient."""
        self._examples = self.kept
        self._left_out = 0
        examples = self._examples - self._stepped
        if examples:
            self._require_trained(any(parameter.grad is not None for parameter in self._flat.trainable))
        loss = 0.0 if self._loss is None else float(self._loss)
        self._loss = None
        self._stepped = self._examples
        return loss, examples

    def finish_steps(self) -> ComputedGradient:
        """Send the differences over the local steps, which the caller has put into `.grad`."""
        self._flat.gradient.begin(self._deliver)
        return self.finish()

    def finish(self) -> ComputedGradient:
        """Send the remaining chunks. Raises ProgramError without any gradient, or for a new parameter."""
        self._changes.check_new_parameters()
        summary = self._flat.gradient.finish()
        self._require_trained(len(summary.absent) < len(self._flat.schema.trainable))
        self._changes.settle(summary.absent)
        loss = 0.0 if self._loss is None else float(self._loss)
        return ComputedGradient(summary.norm, summary.finite, summary.absent, loss, self._examples)

    def abandon(self) -> None:
        """Discard partial gradients and undo the forward passes' changes to buffers and program state."""
        self._flat.gradient.abort()
        self._flat.undo()

    def _require_trained(self, trained: bool) -> None:
        if self._loss is not None and not trained:
            raise ProgramError(
                "loss: does not depend on any trainable parameter of the model that the job trains; "
                "compute it from that model, not from a copy or from another module"
            )

    def _deliver(self, offset: int, chunk: memoryview) -> None:
        self._on_chunk(offset, chunk)
        self._check()


def autocast_context(autocast: str, device: torch.device) -> AbstractContextManager[Any]:
    """Return the context for forward and loss, or raise ProgramError if `device` cannot use the dtype."""
    dtype = autocast_dtype(autocast, device)
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype)


def clip_scale(norm: float, clip_norm: float | None) -> float:
    """Return the factor, at most 1, that clips a gradient with this global norm to `clip_norm`."""
    return 1.0 if clip_norm is None or not norm > clip_norm else clip_norm / norm


_STALE_GRAPH_ERRORS: Final = ("modified by an inplace operation", "backward through the graph a second time")
"""Parts of torch's errors for a graph of an earlier mini-batch, or one whose tensors were modified."""


def _backward(loss: Tensor, keep_graph: bool = False) -> None:
    try:
        loss.backward(retain_graph=keep_graph)  # type: ignore[no-untyped-call]
    except RuntimeError as error:
        if not any(text in str(error) for text in _STALE_GRAPH_ERRORS):
            raise
        # A restart cannot fix this, and with one good gradient per start the job would restart forever.
        raise ProgramError(
            "loss: backward failed; detach() any tensor that the program keeps between mini-batches, and "
            f"do not modify tensors that backward needs; torch says: {error}"
        ) from None


def _require_scalar(loss: object) -> None:
    if not isinstance(loss, Tensor):
        raise ProgramError(
            f"loss: is a {type(loss).__name__}, but must be a tensor with the mean loss of the micro-batch; "
            "remove .item(), add up multiple losses, or use `.loss` of a Hugging Face model's output"
        )
    if loss.numel() != 1 or not loss.is_floating_point():
        raise ProgramError(
            f"loss: is {loss.dtype}{list(loss.shape)}, but must be one floating-point number: the mean loss"
        )
    if not loss.requires_grad:
        raise ProgramError(
            "loss: does not depend on a trainable parameter; compute it from model(...), outside "
            "torch.no_grad()"
        )
