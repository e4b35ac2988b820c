"""A trained head on a frozen table with a given order of rows, and on a frozen random projection."""

import torch
from torch import nn

from backupsync import Program


class Words(Program):
    def __init__(self, reverse=False, scale=1):
        self.reverse = reverse
        self.scale = scale

    def model(self):
        table = (torch.arange(32.0).view(8, 4) % 11 - 5) / 4 * self.scale
        embedding = nn.Embedding.from_pretrained(table.flip(0) if self.reverse else table)
        projection = nn.Linear(4, 4, bias=False).requires_grad_(False)
        projection.weight.mul_(8).round_()  # the last bits of random numbers depend on the CPU
        return nn.Sequential(embedding, projection, nn.Linear(4, 8))

    def dataset(self):
        return [index % 8 for index in range(512)]

    def loss(self, model, batch):
        return nn.functional.cross_entropy(model(batch), batch)
