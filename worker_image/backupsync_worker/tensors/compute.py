"""The one computation of a gradient, shared by session and replay: a pure function of parameters and ticket.

A mini-batch is computed in micro-batches; the loss of each is weighted by its share of the examples, so that
the gradient is the mean over the mini-batch (Chen et al., algorithm 3, line 4). Model modes (train, eval) are
the program's own and stay as they are.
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
from backupsync_worker.tensors.gradient import GradientSummary, OnChunk
from backupsync_worker.tensors.loss_scale import backward_scaled, let_go
from backupsync_worker.tensors.seeding import seed_everything


class Abandon(Exception):  # noqa: N818 -- a decision, not a fault
    """Raised by `check`: the batch is stale, give it up."""


@dataclass(frozen=True)
class Computed(GradientSummary):
    """A gradient that is whole."""

    loss: float
    """Mean over the mini-batch."""
    examples: int


class Accumulation:
    """One gradient in the making, micro-batch by micro-batch.

    Making one discards what was left of the gradient before, puts the buffers back as they were loaded and
    seeds every random number for the ticket. `check` is called at each boundary of micro-batch and chunk and
    may raise `Abandon`; the caller then calls `abandon`.
    """

    def __init__(
        self,
        flat: FlatModel,
        seed: int,
        ticket: int,
        on_chunk: OnChunk,
        check: Callable[[], None],
        *,
        half: bool = False,
        local: bool = False,
        stream: tuple[int, ...] = (),
    ) -> None:
        """`half`: forward runs in float16, so the loss is scaled for backward, and no chunk leaves early.

        `local`: gradients stay here, for steps of the worker's own. `stream`: of this process.
        """
        assert flat.changes is not None, "this model is only looked at"
        self._flat, self._on_chunk, self._check = flat, on_chunk, check
        self._changes = flat.changes
        self._loss: Tensor | None = None
        self._examples = 0
        self._half, self._local = half, local
        self._stepped = 0
        """Examples of the local steps so far."""
        self._flat.prepare()
        seed_everything(seed, "compute", ticket, *stream)

    def add(self, loss: Tensor, examples: int, weight: float, last: bool) -> None:
        """Run backward of one micro-batch's mean loss times its share `weight`; chunks leave in the `last`.

        Raises ProgramError for a loss that is no differentiable scalar, for gradients that the program has
        made itself, for a graph that it has kept, and whatever `check` raises.
        """
        _require_scalar(loss)
        if self._loss is None:
            self._flat.refuse_gradients()
        self._changes.before_backward(loss, first=self._loss is None)
        self._check()
        wide = loss.float() if loss.itemsize < 4 else loss
        weighted = loss if weight == 1.0 else wide * weight
        self._loss = weighted.detach() if self._loss is None else self._loss + weighted.detach()
        self._examples += examples
        if self._half:
            backward_scaled(weighted, list(self._flat.model.parameters()), _backward)
            let_go(loss)
        if last and not self._local:
            self._flat.gradient.begin(self._deliver)
        if not self._half:
            _backward(weighted)

    def rescale(self, factor: float) -> None:
        """Multiply what earlier micro-batches have made: the weight of all is known only with the last."""
        if self._loss is not None and factor != 1.0:
            self._loss = self._loss * factor
            gradients = [p.grad for p in self._flat.model.parameters() if p.grad is not None]
            torch._foreach_mul_(gradients, factor)

    def skip(self, examples: int, last: bool) -> None:
        """Leave out a micro-batch that has no part in the mean: its loss may be NaN."""
        self._check()
        self._examples += examples
        if last and not self._local:
            self._flat.gradient.begin(self._deliver)

    def close_step(self) -> tuple[float, int]:
        """End the mini-batch of a local step; return its loss and its examples. Raises as `finish`."""
        self._require_trained(any(parameter.grad is not None for parameter in self._flat.trainable))
        told = 0.0 if self._loss is None else float(self._loss), self._examples - self._stepped
        self._loss, self._stepped = None, self._examples
        return told

    def finish_steps(self) -> Computed:
        """Hand out what the local steps have left in place of the gradients."""
        self._flat.gradient.begin(self._deliver)
        return self.finish()

    def finish(self) -> Computed:
        """Hand out the chunks that are left and sum up.

        Raises ProgramError when no trainable parameter got a gradient, as training would change nothing, and
        when the program has made a new one.
        """
        self._changes.refuse_additions()
        summary = self._flat.gradient.finish()
        self._require_trained(len(summary.absent) < len(self._flat.schema.trainable))
        self._changes.settle(summary.absent)
        loss = 0.0 if self._loss is None else float(self._loss)
        return Computed(summary.norm, summary.finite, summary.absent, loss, self._examples)

    def abandon(self) -> None:
        """Discard partial gradients and what the forward passes did to the buffers."""
        self._flat.gradient.abort()
        self._flat.reset_buffers()

    def _require_trained(self, trained: bool) -> None:
        if self._loss is not None and not trained:
            raise ProgramError(
                "loss: depends on no trainable parameter of the attached model; compute it from that model, "
                "not from a copy or from another module"
            )

    def _deliver(self, offset: int, chunk: memoryview) -> None:
        self._on_chunk(offset, chunk)
        self._check()


def autocasting(autocast: str, device: torch.device) -> AbstractContextManager[Any]:
    """Return the context of forward and loss. Raises ProgramError where the type cannot be used."""
    dtype = autocast_dtype(autocast, device)
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype)


def clip_scale(norm: float, clip_norm: float | None) -> float:
    """Return the factor by which a gradient of this global norm is clipped to `clip_norm`; at most 1."""
    return 1.0 if clip_norm is None or not norm > clip_norm else clip_norm / norm


_KEPT: Final = ("modified by an inplace operation", "backward through the graph a second time")
"""What torch says of a graph that is not the mini-batch's own, or no longer whole."""


def _backward(loss: Tensor, keep_graph: bool = False) -> None:
    try:
        loss.backward(retain_graph=keep_graph)  # type: ignore[no-untyped-call]
    except RuntimeError as error:
        if not any(words in str(error) for words in _KEPT):
            raise
        # No restart heals it, and one gradient between two of them would go on for ever.
        raise ProgramError(
            "loss: has no gradient: detach() what the program keeps from one mini-batch to the next, and "
            f"write to no tensor that backward needs; torch says: {error}"
        ) from None


def _require_scalar(loss: object) -> None:
    if not isinstance(loss, Tensor):
        raise ProgramError(
            f"loss: is a {type(loss).__name__}, must be a tensor: the mean loss over the micro-batch; add "
            "several up, and take `.loss` of what a Hugging Face model returns"
        )
    if loss.numel() != 1 or not loss.is_floating_point():
        raise ProgramError(
            f"loss: is {loss.dtype}{list(loss.shape)}, must be one floating-point number: the mean loss"
        )
    if not loss.requires_grad:
        raise ProgramError(
            "loss: does not depend on a trainable parameter; compute it from model(...), outside "
            "torch.no_grad()"
        )
