"""Computes a worker's gradients without an aggregator, and records the chunks."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset
from training_cases.reference_gradient import compute_gradient

from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.accumulation import ComputedGradient
from backupsync_worker.tensors.flat_model import FlatModel


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(), nn.Linear(32, 3))


def plain_network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 32), nn.ReLU(), nn.Linear(32, 3))


def examples(count: int = 40) -> TensorDataset:
    generator = torch.Generator().manual_seed(0)
    return TensorDataset(
        torch.randn(count, 6, generator=generator), torch.randint(3, (count,), generator=generator)
    )


def cross_entropy(model: nn.Module) -> Callable[[Any], Tensor]:
    return lambda batch: nn.functional.cross_entropy(model(batch[0]), batch[1])


def never_abandon() -> None:
    pass


class Worker:
    """A model, its data and its emitted gradients."""

    def __init__(self, model: nn.Module, parts: int = 1, wire: str = "float32", seed: int = 4) -> None:
        self.model, self.seed = model, seed
        self.flat = FlatModel(model, wire, 4096)
        self.batches = Batches(examples(), 16, seed, micro_batches=parts)
        self.chunks: list[tuple[int, bytes]] = []

    def compute(
        self, ticket: int, autocast: str = "None", check: Callable[[], None] = never_abandon
    ) -> ComputedGradient:
        return self.compute_loss(ticket, cross_entropy(self.model), autocast, check)

    def compute_loss(
        self,
        ticket: int,
        loss: Callable[[Any], Tensor],
        autocast: str = "None",
        check: Callable[[], None] = never_abandon,
    ) -> ComputedGradient:
        self.chunks = []
        return compute_gradient(
            self.flat,
            loss,
            self.batches.get(ticket),
            self.seed,
            ticket,
            autocast,
            lambda offset, view: self.chunks.append((offset, bytes(view))),
            check,
        )

    @property
    def gradient(self) -> bytes:
        return b"".join(data for _, data in sorted(self.chunks))
