"""The program of the benchmark `gpu`: ResNet-50, which logs what the mock CUDA runtime counts per step."""

import time
from importlib import import_module

import torch
import torchvision
from torch import Tensor, nn

from backupsync_worker import Program, log

COUNTERS = ("to_device", "to_host", "to_host_bytes", "events", "waits")


class Images(torch.utils.data.Dataset[Tensor]):
    """Images of ImageNet's size."""

    def __len__(self) -> int:
        return 1 << 16

    def __getitem__(self, index: int) -> Tensor:
        return torch.full((3, 224, 224), index / len(self))


class ResNet(Program):
    """Loads whole mini-batches, but computes on a corner of two images, since the mock's kernels are slow."""

    def __init__(self) -> None:
        self._autograd_seconds = 0.0
        self._before: dict[str, float] = {}

    def model(self) -> nn.Module:
        """Build ResNet-50."""
        model: nn.Module = torchvision.models.resnet50()
        return model

    def dataset(self) -> Images:
        """Return the images."""
        return Images()

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        """Log the counts since the previous call, which cover one whole step."""
        counters = import_module("mock_cuda").counters()
        threads = time.thread_time() + self._autograd_seconds
        now = {name: counters[name] for name in COUNTERS}
        now["host_ms"] = threads * 1e3 - counters["device_nanoseconds"] / 1e6
        log(**{name: value - self._before.get(name, 0) for name, value in now.items()})
        self._before = now
        inputs = batch[:2, :, :32, :32].clone().requires_grad_()
        inputs.register_hook(self._end_of_backward)  # type: ignore[no-untyped-call]
        loss: Tensor = model(inputs).square().mean()
        return loss

    def _end_of_backward(self, _: Tensor) -> None:
        self._autograd_seconds = time.thread_time()
