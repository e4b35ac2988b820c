"""The programs that wrote the checkpoints beside this file. Their examples depend on no random generator."""

import time
from pathlib import Path

import torch
from torch.utils.data import Dataset, IterableDataset

import backupsync


def example(index):
    inputs = torch.tensor([index % 7, index % 11, index % 13, index % 17]) / 8 - 0.5
    return inputs, inputs @ torch.tensor([[1.0], [-2.0], [3.0], [0.5]])


class Examples(Dataset):
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return example(index)


class Stream(IterableDataset):
    def __init__(self, start, end):
        self.start = start
        self.end = end
        self.done = 0

    def __iter__(self):
        while self.start + self.done < self.end:
            self.done += 1
            yield example(self.start + self.done - 1)
        self.done = 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class ShardedStream(Stream):
    def shard(self, rank, total):
        return Stream(self.end * rank // total, self.end * (rank + 1) // total)


class Regression(backupsync.Program):
    """Its steps wait while a file named `pause` is beside this one."""

    def __init__(self, data="list", length=48):
        self.data = data
        self.length = length

    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(4, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))

    def dataset(self):
        if self.data == "list":
            return Examples(self.length)
        return {"stream": Stream, "shards": ShardedStream}[self.data](0, self.length)

    def lengths(self, dataset):
        return [1 + index % 17 for index in range(len(dataset))]

    def loss(self, model, batch):
        while Path(__file__).with_name("pause").exists():
            time.sleep(0.1)
        inputs, targets = batch
        return torch.nn.functional.mse_loss(model(inputs), targets)
