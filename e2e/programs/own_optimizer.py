"""A program that defines its optimizer, and whose final weights are known exactly.

The inputs are positive and the targets out of reach, so every gradient is negative, whatever the mini-batch.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from backupsync_worker import Program


class GrowingSteps(torch.optim.Optimizer):
    """Moves each element against its gradient's sign, by k times the rate in the k-th update."""

    def __init__(self, params: Iterable[Any], lr: float) -> None:
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    count = self.state[parameter].setdefault("count", torch.zeros_like(parameter))
                    count += 1
                    parameter.sub_(group["lr"] * count * parameter.grad.sign())


class Regression(Program):
    def model(self) -> nn.Module:
        model = nn.Linear(4, 1)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        return model

    def dataset(self) -> TensorDataset:
        inputs = torch.rand(256, 4, generator=torch.Generator().manual_seed(0)) + 0.5
        return TensorDataset(inputs, 2 * inputs.sum(1, keepdim=True))

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, targets = batch
        return nn.functional.mse_loss(model(inputs), targets)

    def optimizer(self, model: nn.Linear) -> torch.optim.Optimizer:
        return GrowingSteps([{"params": [model.weight]}, {"params": [model.bias], "lr": 1 / 512}], lr=1 / 256)
