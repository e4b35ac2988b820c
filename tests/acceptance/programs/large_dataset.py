"""A dataset of any length that takes no memory, as a program and in a script."""

import sys

import torch
from torch.utils.data import Dataset

import backupsync


class Indices(Dataset):
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return index


class Marks(backupsync.Program):
    """With SGD, each example adds the same exact amount to the weight at its index modulo 251."""

    def __init__(self, length):
        self.length = length

    def model(self):
        return torch.nn.ParameterDict({"marks": torch.nn.Parameter(torch.zeros(251))})

    def dataset(self):
        return Indices(self.length)

    def loss(self, model, batch):
        return -model["marks"][batch % 251].mean()


def pass_the_dataset_late(length):
    program = Marks(length)
    model = program.model()
    dataset = program.dataset()
    with backupsync.join() as session:
        session.attach(model)
        for _ in session:
            session.push(program.loss(model, session.batch(dataset)))


if __name__ == "__main__":
    pass_the_dataset_late(int(sys.argv[1]))
