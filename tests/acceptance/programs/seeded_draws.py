"""A program whose dataset, `collate` and `loss` draw from seeded generators. Its weights count the draws."""

import random
import time

import numpy as np
import torch

from backupsync_worker import Program

LENGTH = 512
CHOICES = 100_000
DATA_GENERATOR = np.random.default_rng(42)


class Draws:
    def __init__(self):
        self.indices = DATA_GENERATOR.permutation(2 * LENGTH)[:LENGTH]

    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        return DATA_GENERATOR.integers(CHOICES)


class Collate:
    generator = None

    def __call__(self, examples):
        self.generator = self.generator or random.Random(42)
        return torch.tensor([[example, self.generator.randrange(CHOICES)] for example in examples])


class Train(Program):
    def __init__(self):
        self.generator = torch.Generator().manual_seed(42)
        self.collate = Collate()

    def model(self):
        return torch.nn.ParameterDict({"counts": torch.nn.Parameter(torch.zeros(3, CHOICES))})

    def dataset(self):
        return Draws()

    def loss(self, model, batch):
        time.sleep(0.05)  # so that the job can be stopped
        of_loss = torch.randint(CHOICES, (len(batch), 1), generator=self.generator)
        return -model["counts"].gather(1, torch.cat([batch, of_loss], 1).T).mean()
