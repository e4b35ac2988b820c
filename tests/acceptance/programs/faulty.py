"""A sound program, one whose steps take unequal times, and programs that are faulty, each in its own way."""

import json
import os
import random
import re
import subprocess
import threading
import time

import torch
from torch import nn
from torch.utils.data import TensorDataset

from backupsync_worker import Program


class Sound(Program):
    """A correct program; each of the others changes one thing."""

    def __init__(self, size: int = 4) -> None:
        self.size = size

    def model(self) -> nn.Module:
        return nn.Linear(self.size, 1)

    def dataset(self) -> TensorDataset:
        x = torch.randn(64, self.size, generator=torch.Generator().manual_seed(0))
        return TensorDataset(x, x.sum(1, keepdim=True))

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return (model(x) - y).square().mean()


class Uneven(Sound):
    """Steps take 5 to 35 ms by ticket; with equal steps the same worker would always be late."""

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        time.sleep(random.uniform(0.005, 0.035))
        return super().loss(model, batch)


class UnevenAndEvaluated(Uneven):
    """An evaluation takes several steps' time."""

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        time.sleep(0.1)
        x, y = self.dataset().tensors
        return {"mse": (model(x) - y).square().mean().item()}


class WithoutParameters(Sound):
    def model(self) -> nn.Module:
        return nn.ReLU()


class NotFinite(Sound):
    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        return super().loss(model, batch) * float("nan")


class DifferentOnRankOne(Sound):
    def model(self) -> nn.Module:
        rank = json.loads(os.environ["BACKUPSYNC_WORKER"])["rank"]
        return nn.Linear(self.size, 1 + (rank == 1))


def match_for_ever() -> None:
    """Run a slow regular expression that holds the GIL."""
    re.fullmatch("(a+)+b", "a" * 64)


class HoldsTheInterpreterOnce(Sound):
    """The first attempt of rank 0 hangs in its first step and sends no more heartbeats."""

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        me = json.loads(os.environ["BACKUPSYNC_WORKER"])
        if (me["rank"], me["attempt"]) == (0, 1):
            match_for_ever()
        return super().loss(model, batch)


class HangsOnce(Sound):
    """The first attempt of rank 0 hangs in its third step, but its process stays alive."""

    steps = 0  # on the class, so that each process counts its own

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        me = json.loads(os.environ["BACKUPSYNC_WORKER"])
        type(self).steps += 1
        if (me["rank"], me["attempt"], self.steps) == (0, 1, 3):
            threading.Event().wait()
        return super().loss(model, batch)


class NeverReadsItsDataOnce(Sound):
    """The first attempt of rank 0 never joins."""

    def dataset(self) -> TensorDataset:
        me = json.loads(os.environ["BACKUPSYNC_WORKER"])
        if (me["rank"], me["attempt"]) == (0, 1):
            threading.Event().wait()
        return super().dataset()


class OutOfMemory(Sound):
    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        raise MemoryError("no room for the batch")


class WithChildren(Sound):
    """Leaves a child process running."""

    def dataset(self) -> TensorDataset:
        self.child = subprocess.Popen(["sleep", "1000"])
        return super().dataset()


class Unfinished:
    """Not a Program: it has no dataset and no loss."""

    def model(self) -> nn.Module:
        return nn.Linear(1, 1)
