"""Every gradient is 1, so SGD moves each parameter by the sum of its learning rates."""

import time

import torch

import backupsync

EXAMPLES = 64
SKIPS_EVERY = 5


class Scheduling(backupsync.Program):
    def model(self):
        return torch.nn.ParameterDict({name: torch.zeros(64) for name in ("decayed", "clocked")})

    def dataset(self):
        return list(range(EXAMPLES))

    def optimizer(self, model):
        return [torch.optim.SGD([model[name]], lr=0.5) for name in ("decayed", "clocked")]

    def schedule(self, optimizer, step):
        decayed, clocked = (one.param_groups[0] for one in optimizer)
        decayed["lr"] *= 1 - step.progress
        clocked["lr"] = time.time() % 1  # it differs between workers, and in a replay

    def loss(self, model, batch):
        if backupsync.current_iteration().ticket % SKIPS_EVERY == 0:
            return None
        return sum(parameter.sum() for parameter in model.values())
