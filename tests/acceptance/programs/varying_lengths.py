"""Examples of varying length, as a program and as a script."""

import os
import random
import time
from pathlib import Path

import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import IterableDataset

import backupsync


def lengths_of_texts(count):
    generator = random.Random(0)
    return [1 + min(500, int(generator.lognormvariate(4, 0.8))) for _ in range(count)]


class Texts(backupsync.Program):
    """With SGD, an update raises the weights of its examples. Every token is its example's index."""

    def __init__(self, count=203, token_seconds=0.0, gate=None):
        self.count = count
        self.token_seconds = token_seconds
        self.gate = gate

    def model(self):
        return torch.nn.ParameterDict({"marks": torch.nn.Parameter(torch.zeros(self.count))})

    def dataset(self):
        return [torch.full((length,), index) for index, length in enumerate(lengths_of_texts(self.count))]

    def lengths(self, dataset):
        if Path(__file__).with_name("other lengths").exists():
            return range(len(dataset))
        return [len(example) for example in dataset]

    def collate(self, examples):
        return pad_sequence(examples, batch_first=True)

    def loss(self, model, batch):
        while self.gate and backupsync.current_iteration().iteration >= 3 and not Path(self.gate).exists():
            time.sleep(0.005)
        time.sleep(self.token_seconds * batch.numel())
        return -model["marks"][batch[:, 0]].mean()


class WithoutLengths(Texts):
    lengths = None


class UnusedLengths(Texts):
    @property
    def lengths(self):
        raise AssertionError("a job without groupByLength has looked at it")


class LengthsOfItsOwn(Texts):
    def lengths(self, dataset):
        return [os.getpid()] * len(dataset)


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(torch.zeros(100, 1, dtype=torch.long))


class Streamed(Texts):
    def dataset(self):
        return Numbers()


if __name__ == "__main__":
    program = Texts()
    with backupsync.join() as session:
        lengths = program.lengths if session.args.get("has_lengths", True) else None
        model = session.attach(program.model(), program.dataset(), collate=program.collate, lengths=lengths)
        for _ in session:
            session.push(program.loss(model, session.batch()))
