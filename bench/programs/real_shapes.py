"""Models with the tensors of ResNet-50 and GPT-2, whose computing is a pause.

They behave like a model on a GPU under bfloat16 autocast. The layers are queued, so the training thread's
own work overlaps with them, and their gradients cost that thread nothing.
"""

import json
import math
import os
import time
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from backupsync_worker import Program
from programs.paced_model import SLOWDOWN_VARIABLE

FORWARD_SHARE: Final = 1 / 3


class Layer(NamedTuple):
    """A module that has parameters."""

    kind: Literal["product", "batch norm", "layer norm", "embedding", "tied"]
    """A product is a linear layer or a convolution. A tied layer uses the first layer's weight."""
    shapes: Sequence[tuple[int, ...]]
    multiplications: int = 0
    """For one image or token. They decide its share of a step."""

    @property
    def parameters(self) -> int:
        """The number of its own values."""
        return sum(map(math.prod, self.shapes))


def _convolution(inputs: int, outputs: int, kernel: int, output_side: int) -> list[Layer]:
    shape = (outputs, inputs, kernel, kernel)
    return [
        Layer("product", [shape], math.prod(shape) * output_side**2),
        Layer("batch norm", [(outputs,)] * 2),
    ]


def _resnet_50() -> list[Layer]:
    layers = _convolution(3, 64, 7, 112)
    channels = 64
    input_side = 56
    for width, blocks, side in ((64, 3, 56), (128, 4, 28), (256, 6, 14), (512, 3, 7)):
        for block in range(blocks):
            layers += _convolution(channels, width, 1, input_side)
            layers += _convolution(width, width, 3, side)
            layers += _convolution(width, 4 * width, 1, side)
            if block == 0:
                layers += _convolution(channels, 4 * width, 1, side)
            channels = 4 * width
            input_side = side
    return [*layers, Layer("product", [(1000, channels), (1000,)], 1000 * channels)]


def _gpt_2() -> list[Layer]:
    width = 768
    vocabulary = 50_257
    positions = 1024

    def linear(inputs: int, outputs: int, attention: int = 0) -> Layer:
        return Layer("product", [(inputs, outputs), (outputs,)], inputs * outputs + attention)

    norm = Layer("layer norm", [(width,)] * 2)
    attention = [linear(width, 3 * width), linear(width, width, 2 * positions * width)]
    block = [norm, *attention, norm, linear(width, 4 * width), linear(4 * width, width)]
    embeddings = [Layer("embedding", [(rows, width)]) for rows in (vocabulary, positions)]
    return [*embeddings, *block * 12, norm, Layer("tied", [], vocabulary * width)]


MODELS: Final = {"ResNet-50": _resnet_50(), "GPT-2": _gpt_2()}
"""The layers of each, in the order of the forward pass."""


def shares(layers: Sequence[Layer]) -> list[float]:
    """Return each layer's share of a pass."""
    total = sum(layer.multiplications for layer in layers)
    return [layer.multiplications / total for layer in layers]


class _Gpu:
    """The time at which the queued layers end, and the values of all gradients."""

    def __init__(self, layers: Sequence[Layer]) -> None:
        self.free_at = 0.0
        values = torch.randn(max(layer.parameters for layer in layers)) / 1000
        products = max(layer.parameters for layer in layers if layer.kind == "product")
        self._float32 = values.numpy()
        self._bfloat16 = values[:products].bfloat16().float().numpy()

    def queue(self, seconds: float) -> None:
        self.free_at = max(self.free_at, time.monotonic()) + seconds

    def wait(self) -> None:
        if (seconds := self.free_at - time.monotonic()) > 0:
            time.sleep(seconds)

    def gradients(self, layer: Layer) -> list[Tensor]:
        """Through NumPy, each has a storage of its own like a real gradient, but nothing is written."""
        values = self._bfloat16 if layer.kind == "product" else self._float32
        return [torch.from_numpy(values[: math.prod(shape)].reshape(shape)) for shape in layer.shapes]


class _Pause(torch.autograd.Function):
    @staticmethod
    def forward(
        context: Any, inputs: Tensor, gpu: _Gpu, layer: Layer, seconds: float, *own: Tensor
    ) -> Tensor:
        for parameter in own:
            parameter.detach()  # like a real layer, it cannot begin without its parameters
        gpu.queue(seconds * FORWARD_SHARE)
        context.work = (gpu, layer, seconds)
        return inputs.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        gpu, layer, seconds = context.work
        gpu.free_at += seconds * (1 - FORWARD_SHARE)  # a GPU does not wait for the hooks of later layers
        gpu.wait()
        return gradient, None, None, None, *gpu.gradients(layer)


def _module(layer: Layer) -> nn.Module:
    if layer.kind == "batch norm":
        return nn.BatchNorm1d(layer.shapes[0][0])
    module = nn.Module()
    for name, shape in zip(("weight", "bias"), layer.shapes, strict=False):
        module.register_parameter(name, nn.Parameter(torch.zeros(shape)))
    return module


class PausingModel(nn.Module):
    """The tensors of one of `MODELS`, whose step takes `seconds` unless the machine is slow."""

    def __init__(self, name: str, seconds: float) -> None:
        super().__init__()
        self._layers = MODELS[name]
        seconds *= float(os.environ.get(SLOWDOWN_VARIABLE, "1"))
        self._seconds = [seconds * share for share in shares(self._layers)]
        self._gpu = _Gpu(self._layers)
        self.parts = nn.ModuleList(map(_module, self._layers))
        self._own = [list(part.parameters()) for part in self.parts]
        if self._layers[-1].kind == "tied":  # its gradient is complete only with the embedding's
            self.parts[-1].weight = self.parts[0].weight

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the loss once the forward pass has ended."""
        outputs = inputs
        for layer, seconds, own in zip(self._layers, self._seconds, self._own, strict=True):
            outputs = _Pause.apply(outputs, self._gpu, layer, seconds, *own)  # type: ignore[no-untyped-call]
        change = inputs.mean().item()
        for buffer in self.buffers():
            buffer.add_(change if buffer.is_floating_point() else 1)
        self._gpu.wait()
        loss = outputs.sum()
        loss.register_hook(lambda _: self._gpu.queue(0.0))  # the backward pass begins
        return loss


class RealShapes(Program):
    """Trains a `PausingModel`."""

    def __init__(self, name: str, seconds: float) -> None:
        self._name = name
        self._seconds = seconds

    def model(self) -> nn.Module:
        """Build the layers."""
        return PausingModel(self._name, self._seconds)

    def dataset(self) -> TensorDataset:
        """Inputs that affect only the buffers."""
        return TensorDataset(torch.linspace(1, 2, 1024))

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        """Run the forward pass."""
        loss: Tensor = model(batch[0])
        return loss


def train_ddp(name: str, seconds: float, compressed: bool) -> None:
    """Run one rank in the environment that torchrun provides, and print when each iteration ends.

    On a GPU, the optimizer's step would take a few milliseconds at most, so there is none.
    """
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    model = DistributedDataParallel(PausingModel(name, seconds), gradient_as_bucket_view=True)
    if compressed:
        model.register_comm_hook(None, bf16_compress_hook)
    while True:
        began = time.time()
        model(torch.ones(1)).backward()
        model.zero_grad()
        ended = time.time()
        print(json.dumps(["", ended, ended - began]), flush=True)
