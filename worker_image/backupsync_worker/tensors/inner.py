"""A worker's own optimizer, for the steps between two exchanges (`aggregation.localSteps`)."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.optimizing.optimizer import assign_groups, build, step
from backupsync.spec import TrainingSpec
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.storage import has_its_own

InnerState = dict[nn.Parameter, dict[str, Any]]
"""What the optimizer remembers of each parameter that it has stepped, such as Adam's averages."""


class InnerOptimizer:
    """Steps the model in place, and knows how far it has come from the parameters that it received."""

    def __init__(self, flat: FlatModel, training: TrainingSpec, state: InnerState) -> None:
        """Begin a ticket with this `state`, and keep it up to date."""
        self._flat, self._training, self._state = flat, training, state
        self._optimizer: torch.optim.Optimizer | None = None
        self._masters: dict[nn.Parameter, Tensor] = {}
        """What is stepped for each: itself, or a float32 copy of one in half precision."""
        self._received: dict[nn.Parameter, Tensor] = {}
        self._stepped: set[nn.Parameter] = set()
        self._take_in()

    @torch.no_grad()
    def step(self, rates: Sequence[Mapping[str, Any]]) -> bool:
        """Clip the gradients, step and clear them; False, without a step, where they are not finite."""
        optimizer = self._take_in()
        given = {p: p.grad for p in self._masters if p.grad is not None and p.numel()}
        if any(gradient.layout != torch.strided for gradient in given.values()):
            raise ProgramError("a gradient is sparse; construct the embedding with sparse=False")
        masters = [self._master(parameter) for parameter in given]
        gradients = [
            _like(gradient, master) for gradient, master in zip(given.values(), masters, strict=True)
        ]
        self._flat.gradient.abort()
        if not self._clip(gradients):
            return False
        for group, values in zip(optimizer.param_groups, rates, strict=True):
            group.update(values)
        of = dict(zip(given, gradients, strict=True))
        step(optimizer, list(self._masters.values()), [of.get(parameter) for parameter in self._masters])
        for parameter, master in zip(given, masters, strict=True):
            if master is not parameter:
                parameter.copy_(master)
            if master in optimizer.state:
                self._state[parameter] = optimizer.state[master]
        self._stepped.update(given)
        return True

    @torch.no_grad()
    def leave_difference(self) -> None:
        """Put parameters received − parameters reached where a gradient would be."""
        # What nobody keeps is free before the differences need memory.
        self._optimizer, self._state = None, {}
        twice = {self._flat.parameter(entry.name) for entry in self._flat.schema.overwritten}
        while self._received:
            parameter, received = self._received.popitem()
            if parameter in self._stepped or not torch.equal(received, parameter):
                parameter.grad = (received - self._master(parameter)).to(parameter.dtype)
            if parameter in twice:  # only what was written before it thawed travels as written
                parameter.copy_(received)

    @torch.no_grad()
    def _take_in(self) -> torch.optim.Optimizer:
        """Remember each trainable parameter before its first step: some thaw in the middle of a ticket."""
        parameters = self._flat.trainable[::-1]
        if self._optimizer is None or len(parameters) > len(self._masters):
            for new in (parameter for parameter in parameters if parameter not in self._masters):
                self._received[new] = new.clone()
                self._masters[new] = new if new.itemsize >= 4 else new.float()
            spec = self._training.optimizer
            groups = assign_groups(spec, self._flat.schema.trainable)
            self._optimizer = build(spec, groups, [self._masters[parameter] for parameter in parameters])
            for parameter, state in self._state.items():
                if (master := self._masters.get(parameter)) is not None:
                    self._optimizer.state[master] = state
        return self._optimizer

    def _master(self, parameter: nn.Parameter) -> Tensor:
        """Return it, with whatever the program has written to the parameter."""
        master = self._masters[parameter]
        if master is not parameter:
            master.copy_(torch.where(master.to(parameter.dtype) == parameter, master, parameter))
        return master

    def _clip(self, gradients: list[Tensor]) -> bool:
        training = self._training
        norm = float(nn.utils.get_total_norm(gradients, foreach=True))
        largest = min(training.clip_norm or math.inf, training.clip_mean_norm or math.inf)
        if norm > largest:
            torch._foreach_mul_(gradients, largest / (norm + 1e-6))
        if training.clip_mean_value is not None:
            for gradient in gradients:
                gradient.clamp_(-training.clip_mean_value, training.clip_mean_value)
        return math.isfinite(norm)


def _like(gradient: Tensor, master: Tensor) -> Tensor:
    """Return it in memory of its own, with the master's type and layout, as a fused step needs."""
    if gradient.dtype is master.dtype and gradient.stride() == master.stride() and has_its_own(gradient):
        return gradient
    return torch.empty_like(master).copy_(gradient)
