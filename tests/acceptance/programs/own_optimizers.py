"""Everyday recipes whose optimizer and schedule are written in Python.

The models are in float64, because Lion's sign and Muon's bfloat16 turn a rounding error into a large one.
"""

import math
import time
from pathlib import Path

import timm
import torch
from timm.optim import Lion
from torch import nn
from torch.utils.data import TensorDataset

from backupsync import Program, current_iteration

BATCH = 4


class Gated(Program):
    """Waits at some iterations until a file exists, so that a test can inject a fault there."""

    def __init__(self, gates=None):
        self.gates = gates or {}

    def loss(self, model, batch):
        for iteration, file in self.gates.items():
            while current_iteration().iteration >= int(iteration) and not Path(file).exists():
                time.sleep(0.01)
        inputs, labels = batch
        return nn.functional.cross_entropy(model(inputs).flatten(0, -2), labels.flatten())


class Transformer(nn.Module):
    def __init__(self, vocabulary=40, width=32, length=8):
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Parameter(torch.randn(length, width) * 0.02)
        block = nn.TransformerEncoderLayer(width, 4, 2 * width, dropout=0, batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(block, 2, nn.LayerNorm(width), enable_nested_tensor=False)
        self.head = nn.Linear(width, vocabulary, bias=False)
        self.head.weight = self.tokens.weight

    def forward(self, tokens):
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1], dtype=torch.float64)
        return self.head(self.blocks(self.tokens(tokens) + self.positions, mask, is_causal=True))


class Gpt(Gated):
    """Muon with a momentum warm-up, AdamW with groups by `ndim`, and a cool-down of both rates."""

    def model(self):
        return Transformer().double()

    def dataset(self):
        rows = torch.randint(40, (64, 9), generator=torch.Generator().manual_seed(0))
        return TensorDataset(rows[:, :-1], rows[:, 1:])

    def optimizer(self, model):
        matrices = [tensor for tensor in model.blocks.parameters() if tensor.ndim == 2]
        groups = [
            {"params": [model.tokens.weight, model.positions], "weight_decay": 0.1},
            {"params": [tensor for tensor in model.parameters() if tensor.ndim < 2], "weight_decay": 0.0},
        ]
        return [torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(groups, lr=0.003)]

    def schedule(self, optimizer, step):
        muon, adamw = optimizer
        for group in muon.param_groups + adamw.param_groups:
            group["lr"] = group["initial_lr"] * min(1, (1 - step.progress) / 0.4)
        for group in muon.param_groups:
            group["momentum"] = 0.85 + 0.1 * min(1, step.iteration / 10)


class ResNet(Gated):
    """timm's Lion, with another rate for each layer."""

    def model(self):
        # With blocks that start at zero, the stem's bias has only rounding errors as its gradient.
        sizes = {"num_classes": 5, "channels": (8, 8, 16, 16), "stem_width": 8}
        return timm.create_model("resnet10t", zero_init_last=False, **sizes).double()

    def dataset(self):
        generator = torch.Generator().manual_seed(0)
        images = torch.randn(64, 3, 32, 32, generator=generator, dtype=torch.float64)
        return TensorDataset(images, torch.randint(5, (64,), generator=generator))

    def optimizer(self, model):
        layers = [layer for layer in model.children() if list(layer.parameters())]
        groups = [
            {"params": layer.parameters(), "lr": 0.002 * 0.75**depth}
            for depth, layer in enumerate(reversed(layers))
        ]
        return Lion(groups, weight_decay=0.05)

    def schedule(self, optimizer, step):
        for group in optimizer.param_groups:
            group["lr"] = group["initial_lr"] * (1 + math.cos(math.pi * step.progress)) / 2
