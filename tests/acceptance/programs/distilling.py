"""A student whose teacher, counter and noise are moved in `before_iteration`."""

import math
import os
import time
from pathlib import Path

import torch
from torch import nn

import backupsync

HERE = Path(__file__).parent
BATCH = 4
GROWTH = 1.01


class Pair(nn.Module):
    def __init__(self):
        super().__init__()
        self.student = nn.Sequential(nn.Linear(4, 48), nn.Tanh(), nn.Linear(48, 48), nn.Linear(48, 2))
        self.teacher = nn.Sequential(nn.Linear(4, 48), nn.Tanh(), nn.Linear(48, 48), nn.Linear(48, 2))
        self.teacher.requires_grad_(False)
        self.gain = nn.Parameter(torch.ones(()))
        self.register_buffer("noise", torch.zeros(2))
        self.register_buffer("moves", torch.tensor(0))


class Distilling(backupsync.Program):
    def __init__(self, first_move=0, skips_every=0, held_back=False, lost_for_good=False):
        """With `skips_every`, some mini-batches are skipped, so that their worker gets another."""
        if held_back:
            from training_cases.held_back import hold_back_parameters

            hold_back_parameters()
        if lost_for_good and list(HERE.glob("calls-*")):
            time.sleep(600)
        self.first_move, self.skips_every = first_move, skips_every
        self.weight = 0.0

    def model(self):
        return Pair()

    def dataset(self):
        return torch.randn(64, 4, generator=torch.Generator().manual_seed(0))

    def before_iteration(self, model, step):
        with (HERE / f"calls-{os.getpid()}").open("a") as calls:
            print(step.iteration, file=calls)
        backupsync.log(progress=backupsync.current_iteration().progress)
        self.move(model, step.iteration, step.progress)

    def move(self, model, iteration, progress):
        self.weight += 0.05
        model.moves += 1
        model.noise += 0.1 * torch.randn(2)
        if iteration < self.first_move:
            return
        for teacher, student in zip(model.teacher.parameters(), model.student.parameters(), strict=True):
            teacher.lerp_(student, 0.1 * (1 + math.cos(math.pi * progress)))
        model.gain.mul_(GROWTH)

    def loss(self, model, batch):
        if self.skips_every and backupsync.current_iteration().ticket % self.skips_every == 0:
            return None
        target = model.teacher(batch) + model.noise + self.weight
        return (model.gain * model.student(batch) - target).square().mean()

    def evaluate(self, model):
        return {"weight": self.weight, "progress": backupsync.current_iteration().progress}
