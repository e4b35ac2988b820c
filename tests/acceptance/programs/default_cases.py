"""Programs whose model shows whether a lost or late worker has changed what was trained."""

import json
import os
import time

import torch
from torch import nn

import backupsync

EXAMPLES = 960
LONG_EVERY = 25


class Pairs:
    """A contrastive loss with BatchNorm and dropout, and a teacher that moves once per update."""

    def __init__(self, normalizes=True, teaches_from=0):
        self.normalizes = normalizes
        self.teaches_from = teaches_from

    def model(self):
        launch = json.loads(os.environ["BACKUPSYNC_WORKER"])
        if launch["attempt"] > 1:  # the lost machine does not come back
            time.sleep(600)
        norm = nn.BatchNorm1d(8) if self.normalizes else nn.Identity()
        model = nn.Sequential(nn.Linear(4, 8), norm, nn.Dropout(0.1), nn.Linear(8, 4))
        model.moves = nn.Parameter(torch.zeros(1), requires_grad=False)
        return model

    def dataset(self):
        generator = torch.Generator().manual_seed(0)
        return torch.randn(512, 1, 4, generator=generator) + torch.randn(512, 2, 4, generator=generator)

    def loss(self, model, batch):
        step = backupsync.current_iteration()
        if step.iteration >= self.teaches_from and step.micro_batch == 0:
            with torch.no_grad():
                model.moves += 1
        left, right = (nn.functional.normalize(model(batch[:, side]), dim=1) for side in (0, 1))
        return nn.functional.cross_entropy(left @ right.T / 0.2, torch.arange(len(batch)))


def use_counter():
    """Return a model with a weight for each example, which grows when that example is trained on."""
    return nn.Embedding.from_pretrained(torch.zeros(EXAMPLES, 1), freeze=False)


class Lengths:
    """A mini-batch with a long example takes longer than several others."""

    def model(self):
        return use_counter()

    def dataset(self):
        return range(EXAMPLES)

    def loss(self, model, batch):
        time.sleep(0.08 if (batch % LONG_EVERY == 0).any() else 0.01)
        return -model(batch).mean()


class Numbers(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(EXAMPLES))


if __name__ == "__main__":
    with backupsync.join() as session:
        counter = session.attach(use_counter(), Numbers())
        for _ in session:
            numbers = session.batch()
            time.sleep(0.02)
            session.push(-counter(numbers).mean())
