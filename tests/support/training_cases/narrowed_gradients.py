"""Gradients with chosen bits, and a receiver that widens them without the aggregator's code."""

import torch
from torch import nn

from backupsync_worker.tensors.flat_model import FlatModel

SPECIAL_VALUES = torch.tensor(
    [0.0, -0.0, torch.inf, -torch.inf, torch.nan, 2.0**-133, -(2.0**-127), torch.finfo(torch.bfloat16).max]
)


def exact_values(count: int) -> torch.Tensor:
    return torch.randn(count).bfloat16().float()


def bits(gradients) -> torch.Tensor:
    """Return the flat gradient as integers, which tell -0.0 from 0.0 and one NaN from another."""
    return torch.cat([gradient.cpu().flatten() for gradient in reversed(gradients)]).view(torch.int32)


class Narrowed:
    """Receives one gradient."""

    def __init__(self) -> None:
        self.chunks: dict[int, torch.Tensor] = {}
        self.narrowed_elements = 0

    def __call__(self, offset, data, narrowed=()) -> None:
        if not data:
            return
        values = torch.frombuffer(bytearray(data), dtype=torch.float32)
        for piece in narrowed:
            place = values[piece.start - offset // 4 : piece.stop - offset // 4]
            place.copy_(place.view(torch.bfloat16)[: len(piece)].float())
            self.narrowed_elements += len(piece)
        self.chunks[offset] = values

    def push(self, push, loss):
        push.on_narrowed = self
        push.begin(self)
        loss().backward()
        return push.finish()

    @property
    def bits(self) -> torch.Tensor:
        return torch.cat([self.chunks[offset] for offset in sorted(self.chunks)]).view(torch.int32)


def loss_with(model: nn.ParameterList, gradients) -> torch.Tensor:
    """Return a loss whose backward gives the parameters copies of these `gradients`."""
    terms = []
    for parameter, gradient in zip(model, gradients, strict=True):
        alias = parameter.clone()
        alias.register_hook(lambda _, gradient=gradient: gradient.clone())
        terms.append(alias.sum())
    return sum(terms)


def push_gradients(gradients, chunk_bytes: int = 1 << 20) -> Narrowed:
    model = nn.ParameterList(map(torch.zeros_like, gradients))
    got = Narrowed()
    got.push(FlatModel(model, "float32", chunk_bytes).gradient, lambda: loss_with(model, gradients))
    return got
