"""The training problem of the worker's tests: fitting a line to 32 points."""

from typing import Any

import torch
from torch import nn

from backupsync.protocol.wire.messages import Ready

TRAINING: dict[str, Any] = {
    "iterations": 10,
    "batchSize": 4,
    "seed": 3,
    "optimizer": {"name": "SGD", "lr": 0.1},
}


def line_data() -> list[tuple[torch.Tensor, torch.Tensor]]:
    return [(torch.tensor([float(i), 1.0]), torch.tensor([float(i)])) for i in range(32)]


def square(model: nn.Module, batch: Any) -> torch.Tensor:
    x, y = batch
    return ((model(x) - y) ** 2).mean()


def finish(aggregator: Any, worker: Any) -> None:
    """End a finished training: the worker asks for more and is dismissed."""
    aggregator.receive(Ready)
    aggregator.dismiss()
    worker.join()
