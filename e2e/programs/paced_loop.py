"""An endless training loop with its own optimizer, which sleeps in each step to spare the CPU."""

import itertools
import time

import torch

import backupsync

model = backupsync.prepare(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


def loss() -> torch.Tensor:
    """Return the loss of a random mini-batch."""
    time.sleep(0.2)
    inputs = torch.rand(4, 64)
    return torch.nn.functional.mse_loss(model(inputs), inputs)


for step in itertools.count():
    optimizer.zero_grad()
    backupsync.backward(loss, step=step)
    optimizer.step()
