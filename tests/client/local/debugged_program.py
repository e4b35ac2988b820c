"""A Program that prints in each of its parts, and stops or fails in the chosen ones."""

import os
import pdb
import sys
import warnings
from contextlib import suppress

import torch

from backupsync import Program
from backupsync.protocol.launch_config import WorkerLaunch, from_environment

LAUNCH = from_environment(WorkerLaunch)
PLACES = os.environ.get("PLACES", "").split()
ACTION = os.environ.get("ACTION")


def visit(place):
    print(f"{place} of worker {LAUNCH.rank}.{LAUNCH.attempt}")
    if place not in PLACES:
        return
    PLACES.remove(place)
    if ACTION == "raise":
        raise EOFError(f"planted in {place}")
    if ACTION == "set_trace":
        pdb.set_trace()
    elif ACTION == "swallow":
        with suppress(Exception):
            breakpoint()
    else:
        breakpoint()
    sys.stdout.flush()


visit("import")


class Examples:
    def __init__(self, place):
        self.place = place
        self.reads = 0

    def __len__(self):
        return 64

    def __getitem__(self, index):
        self.reads += 1
        if self.reads == 20:  # an error in the first mini-batch is never skipped
            visit(self.place)
            warnings.warn("odd example", stacklevel=1)
        return torch.full((4,), index / 64)


class Visited(Program):
    steps = 0  # on the class, so that each process counts its own

    def __init__(self, crashes=False):
        self.crashes = crashes
        visit("init")
        if LAUNCH.rank == 1:
            warnings.warn(f"only worker {LAUNCH.rank} warns", stacklevel=1)

    def model(self):
        visit("model")
        return torch.nn.Linear(4, 1)

    def dataset(self):
        visit("dataset")
        return Examples("getitem")

    def collate(self, examples):
        visit("collate")
        return torch.stack(examples)

    def loss(self, model, batch):
        Visited.steps += 1
        visit("loss")
        if self.crashes and LAUNCH.attempt == 1 and self.steps == 3:
            raise ValueError("planted")
        return torch.nn.functional.mse_loss(model(batch), batch.sum(1))  # wrong shape

    def evaluate(self, model):
        visit("evaluate")
        if "dataloader" in PLACES:
            list(torch.utils.data.DataLoader(Examples("dataloader"), num_workers=1))
        return {"bias": model.bias.item()}
