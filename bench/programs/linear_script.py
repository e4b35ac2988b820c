"""The script of the benchmark `chief`: `linear_script.py MILLION` trains the linear model without end."""

import sys
from functools import partial

import torch
from harness.local_runs import LEARNING_RATE, MOMENTUM
from torch.utils.data import DataLoader

import backupsync
from backupsync_worker import Program
from programs import linear_model


def train(program: Program) -> None:
    """Train with the optimizer that the aggregator builds from the benchmarks' manifest."""
    torch.manual_seed(0)
    model = program.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM, fused=True)
    model, loader = backupsync.prepare(model, DataLoader(program.dataset(), shuffle=True))
    while True:
        for batch in loader:
            backupsync.backward(partial(program.loss, model, batch))
            optimizer.step()
            optimizer.zero_grad()


if __name__ == "__main__":
    train(linear_model.LinearStack(int(sys.argv[1])))
