"""Loss scaling for float16, which tries a smaller scale after an overflow instead of skipping a step.

A Program's mini-batch is then computed again, because compiled models and fused kernels overwrite what they
have saved during backward. A script cannot repeat its forward pass, so only its backward pass is repeated.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from typing import Any, Final, NoReturn

import torch
from torch import Tensor, nn

from backupsync_worker.tensors.model_checks import graph_nodes

SCALES: Final = (2.0**15, 2.0**10, 2.0**5, 1.0)
"""The loss scales to try. They are powers of two, which scale exactly."""
_GROWTH_INTERVAL: Final = 2000
"""After how many micro-batches without an overflow a larger scale is tried, as in torch's GradScaler."""

Backward = Callable[[Tensor, bool], None]
"""Runs one backward pass on a loss, and keeps the graph if the second argument is true."""


class Overflow(Exception):  # noqa: N818 -- a state, not a fault
    """A float16 gradient has overflowed, so its mini-batch must be recomputed with a smaller loss scale."""


class LossScaler:
    """Scales float16 losses, and remembers the scale that worked, so that backward is rarely repeated.

    With deterministic algorithms it always starts with the largest scale. The scale decides which values
    underflow, and reproducing a recorded run needs gradients that depend only on their parameters and
    mini-batch.
    """

    def __init__(self) -> None:
        self._scale_index = 0
        self._successes = 0
        self._overflowed: tuple[int, int] | None = None
        """The iteration and the ticket of the latest overflow."""
        self._index_before_overflows = 0
        self._current = (0, 0)
        self._overflows_at_any_scale = False

    def begin(self, iteration: int, ticket: int) -> None:
        """Choose the loss scale with which `backward_once` computes the mini-batch with index `ticket`."""
        self._current = (iteration, ticket)
        self._overflows_at_any_scale = False
        if self._current != self._overflowed:
            self._try_larger_scale()
        if self._overflowed is None or ticket != self._overflowed[1]:
            self._index_before_overflows = self._scale_index

    def backward_once(self, loss: Tensor, parameters: Sequence[nn.Parameter], backward: Backward) -> None:
        """Run `backward` once at the current scale. Raises Overflow if a smaller scale may help."""
        if backward_scaled(loss, parameters, backward, [SCALES[self._scale_index]]) is not None:
            self._successes += 1
        elif self._overflows_at_any_scale or self._scale_index == len(SCALES) - 1 or not loss.isfinite():
            self._overflows_at_any_scale = True
            self._scale_index = self._index_before_overflows  # such a gradient says nothing about the scale
        else:
            self._scale_index += 1
            self._successes = 0
            self._overflowed = self._current
            raise Overflow

    def _try_larger_scale(self) -> None:
        if torch.are_deterministic_algorithms_enabled():
            self._scale_index = 0
        elif self._successes >= _GROWTH_INTERVAL:
            self._scale_index = max(0, self._scale_index - 1)
            self._successes = 0

    def backward(self, loss: Tensor, parameters: Sequence[nn.Parameter], backward: Backward) -> None:
        """Repeat `backward` with smaller scales on overflow. If none helps, the gradients stay non-finite."""
        self._try_larger_scale()
        scale = backward_scaled(loss, parameters, backward, SCALES[self._scale_index :])
        if scale == SCALES[self._scale_index]:
            self._successes += 1
        elif scale is not None:  # a gradient that no scale makes finite says nothing about the scale
            self._scale_index = SCALES.index(scale)
            self._successes = 0


def allow_repeated_backward() -> None:
    """Keep models that are compiled from now on from overwriting their saved tensors during backward."""
    import torch._functorch.config  # noqa: PLC0415 -- most jobs do not need it

    torch._functorch.config.donated_buffer = False


def backward_scaled(
    loss: Tensor, parameters: Sequence[nn.Parameter], backward: Backward, scales: Sequence[float] = SCALES
) -> float | None:
    """Accumulate unscaled gradients with the first scale that keeps them finite, and return it."""
    if len(scales) > 1:
        allow_repeated_backward()
    before = [parameter.grad for parameter in parameters]
    wide = loss.float() if loss.itemsize < 4 else loss
    for scale in scales:
        for parameter in parameters:
            parameter.grad = None
        may_repeat = scale != scales[-1]
        backward(wide * scale, may_repeat)
        gradients = [p.grad for p in parameters if p.grad is not None and p.numel()]
        finite = bool(nn.utils.get_total_norm(gradients, math.inf).isfinite())  # one wait for the GPU
        if finite:
            break
    with torch.no_grad():
        if gradients:
            torch._foreach_mul_(gradients, 1 / scale)
        for parameter, earlier in zip(parameters, before, strict=True):
            if earlier is not None:
                parameter.grad = earlier if parameter.grad is None else earlier.add_(parameter.grad)
    return scale if finite else None


def free_graph(loss: Tensor) -> None:
    """Free a retained graph's activations, since the program may hold the loss through its next forward."""
    for node in graph_nodes(loss):
        _free_saved_tensors(node)
    if not loss.is_leaf and not loss._is_view():
        loss.detach_()


def _free_saved_tensors(node: Any) -> None:
    node_type: type = type(node)
    for name in saved_tensor_names(node_type):
        # torch raises for a tensor that is None, is already freed, or has hooks, as under checkpointing.
        with suppress(RuntimeError):
            saved = getattr(node, name)
            saved_tensors = saved if isinstance(saved, tuple) else (saved,)
            for saved_tensor in saved_tensors:
                with suppress(RuntimeError):
                    saved_tensor.register_hooks(_discard, _refuse)


@cache
def saved_tensor_names(node_type: type) -> list[str]:
    """Return the attributes in which an autograd node keeps its saved tensors."""
    return [name for name in dir(node_type) if name.startswith("_raw_saved_")]


def _discard(_: Tensor) -> None:
    """A pack hook for autograd's saved tensors that keeps nothing, so that their memory is freed."""


def _refuse(_: None) -> NoReturn:
    raise RuntimeError("Trying to backward through the graph a second time, after its tensors were freed")
