"""Small training programs for the end-to-end tests: one that learns, and variants with faults."""

import ctypes
import json
import os
import random
import signal
import threading
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

from backupsync_worker import Program


class Linear(Program):
    """Linear regression on synthetic data. A step takes `step_seconds` ± 50 %, depending on its ticket."""

    steps = 0  # on the class, so that each process counts its own

    def __init__(self, step_seconds: float = 0.0) -> None:
        self.step_seconds = step_seconds
        me = json.loads(os.environ["BACKUPSYNC_WORKER"])
        self.rank = me["rank"]
        self.attempt = me["attempt"]
        self.x = torch.randn(256, 4, generator=torch.Generator().manual_seed(0))
        self.y = self.x @ torch.tensor([[1.0], [-2.0], [3.0], [0.5]])

    def model(self) -> nn.Module:
        return nn.Linear(4, 1)

    def dataset(self) -> TensorDataset:
        return TensorDataset(self.x, self.y)

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        Linear.steps += 1
        time.sleep(self.step_seconds * random.uniform(0.5, 1.5))
        x, y = batch
        return nn.functional.mse_loss(model(x), y)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"mse": nn.functional.mse_loss(model(self.x), self.y).item()}


class Reading(Linear):
    """Cannot start unless it can read `file`."""

    def __init__(self, file: str) -> None:
        super().__init__()
        Path(file).read_bytes()


class Slowing(Linear):
    """In a worker's first attempt, each step takes a tenth longer than the last. Later attempts are fast.

    The first attempts keep training, but would need over half an hour for 80 steps.
    """

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if self.attempt == 1:
            time.sleep(0.1 * 1.1**self.steps)
        return super().loss(model, batch)


class SlowUntilReleased(Linear):
    """A step takes three seconds until `release_file` exists, so that a test decides when the job ends."""

    def __init__(self, release_file: str) -> None:
        super().__init__()
        self.release_file = Path(release_file)

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if not self.release_file.exists():
            time.sleep(3.0)
        return super().loss(model, batch)


class Wide(Linear):
    """Has 1 MB of parameters, so that the aggregator has some work."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(4, 512), nn.Linear(512, 512), nn.Linear(512, 1))


class Computing(Linear):
    """Each step uses `cpu_seconds` of CPU time and then sleeps for `step_seconds`, so throttling slows it.

    The rank `heavy` (-1 for none) uses `heavy_cpu_seconds` instead.
    """

    def __init__(
        self,
        cpu_seconds: float = 0.02,
        heavy: int = -1,
        heavy_cpu_seconds: float = 0.3,
        step_seconds: float = 0.08,
    ) -> None:
        super().__init__(step_seconds)
        self.cpu_seconds = heavy_cpu_seconds if self.rank == heavy else cpu_seconds

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        until = time.thread_time() + self.cpu_seconds
        while time.thread_time() < until:
            pass
        return super().loss(model, batch)


class Crashing(Linear):
    """Rank `rank` raises in its step `at`, in its first `attempts` attempts (0: in every one)."""

    def __init__(self, at: int = 0, rank: int = 0, attempts: int = 0, step_seconds: float = 0.0) -> None:
        super().__init__(step_seconds)
        self.at = at
        self.faulty = self.rank == rank and (attempts == 0 or self.attempt <= attempts)

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if self.faulty and self.steps >= self.at:
            self.fail()
        return super().loss(model, batch)

    def fail(self) -> None:
        raise ValueError(f"the cat sat on rank {self.rank}")


class CrashingOnNode(Crashing):
    """Rank 0 raises in its third step if the variable NODE is `node`."""

    def __init__(self, node: str) -> None:
        super().__init__(at=3, step_seconds=0.05)
        self.faulty = self.faulty and os.environ["NODE"] == node


class Segfaulting(Crashing):
    """Segfaults instead of raising."""

    def fail(self) -> None:
        ctypes.string_at(0)


class Signalling(Crashing):
    """Instead of raising, aborts or sends itself the signal that `how` names."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how

    def fail(self) -> None:
        if self.how == "abort":
            os.abort()
        os.kill(os.getpid(), signal.Signals[self.how])


class Hanging(Crashing):
    """Hangs instead of raising."""

    def fail(self) -> None:
        threading.Event().wait()


class NeverJoining(Hanging):
    """Hangs while creating its dataset."""

    def dataset(self) -> TensorDataset:
        if self.faulty:
            self.fail()
        return super().dataset()


class SlowStarting(Computing):
    """Takes `start_seconds` before it can join."""

    def __init__(self, start_seconds: float) -> None:
        time.sleep(start_seconds)
        super().__init__()


class Hungry(Crashing):
    """Runs out of memory instead of raising."""

    def fail(self) -> None:
        eaten = []
        while True:
            eaten.append(bytearray(os.urandom(1 << 20) * 32))
