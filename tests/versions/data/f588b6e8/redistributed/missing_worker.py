"""The program of the traces beside this file. Its arithmetic is exact, and so the same on every CPU."""

import torch

import backupsync


class Marks(backupsync.Program):
    """With `writes`, each call of `loss` adds 1 to a buffer that the loss depends on."""

    def __init__(self, writes=False):
        self.writes = writes

    def model(self):
        model = torch.nn.ParameterDict({"marks": torch.nn.Parameter(torch.zeros(16))})
        model.register_buffer("teacher", torch.ones(1))
        return model

    def dataset(self):
        return list(range(16))

    def loss(self, model, batch):
        loss = (model.teacher.clone() - model["marks"][batch]).mean()
        if self.writes:
            model.teacher += 1
        return loss
