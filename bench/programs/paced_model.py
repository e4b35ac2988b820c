"""A model whose forward and backward passes are pauses, so that many processes behave like many machines.

Forward takes a third of a step. Backward takes the rest and yields the gradients one layer at a time, so both
DDP and BackupSync can send them while it is still running.
"""

import os
import time
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from backupsync_worker import Program

LAYERS: Final = 16
SLOWDOWN_VARIABLE: Final = "BENCH_SLOWDOWN"
"""The factor by which this process's machine is slower than the others."""


class _Pause(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, inputs: Tensor, weight: Tensor, layer: "_Layer") -> Tensor:
        context.size, context.layer = weight.shape, layer
        weight[0].item()  # like a real layer, it cannot begin without its weights
        time.sleep(layer.seconds / 3)
        return inputs.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None]:
        time.sleep(context.layer.seconds * 2 / 3)
        context.layer.backward_passes += 1
        return gradient, torch.ones(context.size), None


class _Layer(nn.Module):
    def __init__(self, parameters: int, seconds: float) -> None:
        super().__init__()
        self.weight, self.seconds = nn.Parameter(torch.zeros(parameters)), seconds
        self.backward_passes = 0

    def forward(self, inputs: Tensor) -> Tensor:
        output: Tensor = _Pause.apply(inputs, self.weight, self)  # type: ignore[no-untyped-call]
        return output


def set_step_seconds(model: nn.Module, seconds: float) -> None:
    """Change the step time of a model that `Paced` has built."""
    for layer in model.children():
        layer.seconds = seconds / LAYERS


def backward_passes(model: nn.Module) -> int:
    """Return how many backward passes have gone through all layers of a model that `Paced` has built."""
    return min(layer.backward_passes for layer in model.children())


class Paced(Program):
    """`LAYERS` equal layers that together have `parameters` parameters and take `seconds` per step."""

    def __init__(self, parameters: int, seconds: float) -> None:
        self.parameters, self.seconds = parameters, seconds * float(os.environ.get(SLOWDOWN_VARIABLE, "1"))

    def model(self) -> nn.Module:
        """Build the layers."""
        return nn.Sequential(
            *(_Layer(self.parameters // LAYERS, self.seconds / LAYERS) for _ in range(LAYERS))
        )

    def dataset(self) -> TensorDataset:
        """Inputs that do not affect the gradient."""
        return TensorDataset(torch.ones(1024, 1))

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        """Run the forward pass."""
        output: Tensor = model(batch[0])
        return output.sum()


class PacedByExamples(Paced):
    """A pass over `batch_size` examples takes `seconds`. All but `fixed_share` is proportional to them."""

    def __init__(self, parameters: int, seconds: float, batch_size: int, fixed_share: float) -> None:
        super().__init__(parameters, seconds)
        self._fixed_seconds = self.seconds * fixed_share
        self._example_seconds = (self.seconds - self._fixed_seconds) / batch_size

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        """Run the forward pass, and set the time of the backward pass."""
        set_step_seconds(model, self._fixed_seconds + len(batch[0]) * self._example_seconds)
        return super().loss(model, batch)
