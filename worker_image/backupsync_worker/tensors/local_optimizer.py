"""The worker's optimizer for local steps (`aggregation.localSteps`)."""

import copy
import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.optim.optimizer import assign_groups, build, step
from backupsync.spec import TrainingSpec
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.tensor_memory import owns_storage

InnerState = dict[nn.Parameter, dict[str, Any]]
"""The optimizer state of each stepped parameter, such as Adam's moments."""


class KeptState:
    """The local optimizer's state, kept from one round of local steps to the next (`localState: Keep`)."""

    def __init__(self) -> None:
        self.current: InnerState = {}
        self._ticket: int | None = None
        self._before_ticket: list[tuple[nn.Parameter, str, Any, torch.device | None]] = []

    def begin_repeatable(self, ticket: int) -> None:
        """Back up the state in host memory, or restore it if `ticket` is repeated, as after an overflow."""
        if ticket == self._ticket:
            self.current.clear()
            for parameter, name, value, device in self._before_ticket:
                self.current.setdefault(parameter, {})[name] = _copied_to(value, device)
            return
        self._ticket = ticket
        self._before_ticket = []
        for parameter, state in self.current.items():
            for name, value in state.items():
                device = value.device if isinstance(value, Tensor) else None
                self._before_ticket.append((parameter, name, _copied_to(value, torch.device("cpu")), device))


def _copied_to(value: Any, device: torch.device | None) -> Any:
    return value.to(device, copy=True) if isinstance(value, Tensor) else copy.deepcopy(value)


class InnerOptimizer:
    """The optimizer of a worker's local steps, which also tracks how far they move the parameters."""

    def __init__(self, flat: FlatModel, training: TrainingSpec, state: InnerState) -> None:
        """Prepare the local steps between two updates of the job. The optimizer `state` changes in place."""
        self._flat = flat
        self._training = training
        self._state = state
        self._optimizer: torch.optim.Optimizer | None = None
        self._masters: dict[nn.Parameter, Tensor] = {}
        """What the optimizer updates: the parameter itself, or a float32 copy for half precision."""
        self._received: dict[nn.Parameter, Tensor] = {}
        self._stepped: set[nn.Parameter] = set()
        self._track_parameters()

    @torch.no_grad()
    def step(self, rates: Sequence[Mapping[str, Any]]) -> bool:
        """Clip, step and clear the gradients. Return False, without a step, if they are not finite."""
        optimizer = self._track_parameters()
        raw_gradients = {p: p.grad for p in self._masters if p.grad is not None and p.numel()}
        if any(gradient.layout != torch.strided for gradient in raw_gradients.values()):
            raise ProgramError("a gradient is sparse; construct the embedding with sparse=False")
        masters = [self._master(parameter) for parameter in raw_gradients]
        gradients = [
            _like(gradient, master) for gradient, master in zip(raw_gradients.values(), masters, strict=True)
        ]
        self._flat.gradient.abort()
        if not self._clip(gradients):
            return False
        for group, values in zip(optimizer.param_groups, rates, strict=True):
            group.update(values)
        gradient_of = dict(zip(raw_gradients, gradients, strict=True))
        step(
            optimizer,
            list(self._masters.values()),
            [gradient_of.get(parameter) for parameter in self._masters],
        )
        for parameter, master in zip(raw_gradients, masters, strict=True):
            if master is not parameter:
                parameter.copy_(master)
            if master in optimizer.state:
                self._state[parameter] = optimizer.state[master]
        self._stepped.update(raw_gradients)
        return True

    @torch.no_grad()
    def store_difference(self) -> None:
        """Set each `grad` to the parameter's value before the local steps minus its value now."""
        # Free the optimizer before the differences need memory.
        self._optimizer = None
        self._state = {}
        overwritten = {self._flat.parameter(entry.name) for entry in self._flat.schema.overwritten}
        while self._received:
            parameter, received = self._received.popitem()
            if parameter in self._stepped or not torch.equal(received, parameter):
                parameter.grad = (received - self._master(parameter)).to(parameter.dtype)
            if parameter in overwritten:  # only writes from before it was unfrozen are sent as writes
                parameter.copy_(received)

    @torch.no_grad()
    def _track_parameters(self) -> torch.optim.Optimizer:
        """Save each newly trainable parameter's starting value, and rebuild the optimizer if there is one."""
        parameters = self._flat.trainable[::-1]
        if self._optimizer is None or len(parameters) > len(self._masters):
            for parameter in parameters:
                if parameter not in self._masters:
                    self._received[parameter] = parameter.clone()
                    self._masters[parameter] = parameter if parameter.itemsize >= 4 else parameter.float()
            spec = self._training.optimizer
            assert spec is not None, "a job with local steps has the manifest's optimizer"
            groups = assign_groups(spec, self._flat.schema.trainable)
            self._optimizer = build(spec, groups, [self._masters[parameter] for parameter in parameters])
            for parameter, state in self._state.items():
                if (master := self._masters.get(parameter)) is not None:
                    self._optimizer.state[master] = state
        return self._optimizer

    def _master(self, parameter: nn.Parameter) -> Tensor:
        """Return the parameter, or for half precision its float32 copy, with any writes of the program."""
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
    """A fused step needs a gradient with the dtype and strides of `master`, and its own storage."""
    if gradient.dtype is master.dtype and gradient.stride() == master.stride() and owns_storage(gradient):
        return gradient
    return torch.empty_like(master).copy_(gradient)
