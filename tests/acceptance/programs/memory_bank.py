"""Each mini-batch writes its own rows of two memory banks: a buffer, and a parameter that is not trained."""

import torch
from torch.utils.data import TensorDataset

from backupsync import Program


class Banks(Program):
    def model(self):
        model = torch.nn.Linear(8, 1)
        model.register_buffer("as_buffer", torch.zeros(32))
        model.as_parameter = torch.nn.Parameter(torch.zeros(32), requires_grad=False)
        return model

    def dataset(self):
        return TensorDataset(torch.randn(32, 8), torch.arange(32))

    def loss(self, model, batch):
        inputs, indices = batch
        model.as_buffer[indices] = 1.0
        model.as_parameter[indices] = 1.0
        return model(inputs).square().mean()
