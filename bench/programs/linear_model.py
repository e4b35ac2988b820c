"""The benchmark model: a stack of 1,024 × 1,024 linear layers, with many parameters and little compute."""

import math
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from backupsync_worker import Program

WIDTH = 1024
PARAMETERS = WIDTH * (WIDTH + 1)
"""Parameters per layer, counted as one million."""


def build(million_parameters: int) -> nn.Module:
    """Return a stack of `million_parameters` layers.

    The initialisation preserves the activations' scale. torch's default loses 42 % per layer, which makes
    some squared gradients subnormal and therefore very slow on CPUs.
    """
    layers = [nn.Linear(WIDTH, WIDTH) for _ in range(million_parameters)]
    for layer in layers:
        nn.init.normal_(layer.weight, std=WIDTH**-0.5)
    return nn.Sequential(*layers)


def examples(count: int) -> TensorDataset:
    """Return `count` random inputs."""
    return TensorDataset(torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(0)))


def loss(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    """Return the mean square of the output."""
    output: torch.Tensor = model(inputs)
    return output.square().mean()


class LinearStack(Program):
    """The benchmark model as a Program."""

    def __init__(self, million_parameters: int) -> None:
        self.million_parameters = million_parameters

    def model(self) -> nn.Module:
        """Build the stack."""
        return build(self.million_parameters)

    def dataset(self) -> TensorDataset:
        """Random inputs."""
        return examples(1024)

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        """Mean square of the output."""
        return loss(model, batch[0])


class ScheduledStack(LinearStack):
    """The benchmark model with its own AdamW and cosine schedule."""

    def __init__(self, million_parameters: int, lr: float) -> None:
        super().__init__(million_parameters)
        self.lr = lr

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        """AdamW, without weight decay for the biases."""
        weights = [parameter for parameter in model.parameters() if parameter.ndim > 1]
        biases = [parameter for parameter in model.parameters() if parameter.ndim == 1]
        return torch.optim.AdamW([{"params": weights}, {"params": biases, "weight_decay": 0.0}], lr=self.lr)

    def schedule(self, optimizer: torch.optim.Optimizer, step: Any) -> None:
        """Follow half a cosine."""
        for group in optimizer.param_groups:
            group["lr"] = group["initial_lr"] * (1 + math.cos(math.pi * step.progress)) / 2


class _Summed(nn.Sequential):
    def forward(self, _: torch.Tensor) -> torch.Tensor:
        return torch.stack([parameter.sum() for parameter in self.parameters()]).sum()


class TrivialGradient(LinearStack):
    """The same parameters with a trivial gradient, which isolates the cost of communication."""

    def model(self) -> nn.Module:
        """Sum inside `forward`, because DDP communicates only if that is called."""
        return _Summed(*super().model().children())

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        """Return the sum of the parameters, whose gradient is all ones."""
        total: torch.Tensor = model(batch[0])
        return total
