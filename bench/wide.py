"""The model both sides of the benchmark train: many parameters, nearly no compute.

A stack of 1,024 × 1,024 linear layers on a single example: P parameters cost 2·P multiplications forward.
"""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from backupsync_worker import Program

WIDTH = 1024
PARAMETERS = WIDTH * (WIDTH + 1)
"""Of each layer, which counts as a million."""


def build(million_parameters: int) -> nn.Module:
    """A stack of `million_parameters` layers of 1,024 × 1,024 (1.05 M parameters each).

    What passes a layer keeps its size. With torch's own weights it loses 42 % in each, and the squares of
    some gradients of a hundred layers are subnormal: numbers that CPUs take many times as long to add up.
    """
    layers = [nn.Linear(WIDTH, WIDTH) for _ in range(million_parameters)]
    for layer in layers:
        nn.init.normal_(layer.weight, std=WIDTH**-0.5)
    return nn.Sequential(*layers)


def examples(count: int) -> TensorDataset:
    """`count` random inputs of width 1,024."""
    return TensorDataset(torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(0)))


def loss(model: nn.Module, inputs: torch.Tensor) -> torch.Tensor:
    """Mean square of the output."""
    output: torch.Tensor = model(inputs)
    return output.square().mean()


class Wide(Program):
    """The stack as a Program."""

    def __init__(self, million_parameters: int) -> None:
        self.million_parameters = million_parameters

    def model(self) -> nn.Module:
        """The stack."""
        return build(self.million_parameters)

    def dataset(self) -> TensorDataset:
        """Random inputs."""
        return examples(1024)

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        """Mean square of the output."""
        return loss(model, batch[0])


class _Summed(nn.Sequential):
    def forward(self, _: torch.Tensor) -> torch.Tensor:
        return torch.stack([parameter.sum() for parameter in self.parameters()]).sum()


class Still(Wide):
    """The same parameters, whose gradient costs no more than to write it: what is left is the wire."""

    def model(self) -> nn.Module:
        """The sum is taken in `forward`: without a call of that, DDP exchanges nothing."""
        return _Summed(*super().model().children())

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        """Sum of the parameters: a gradient of ones."""
        total: torch.Tensor = model(batch[0])
        return total
