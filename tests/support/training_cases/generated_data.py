"""Datasets and streams that combine behaviours which a DataLoader allows. Loader processes import this."""

import random
from dataclasses import dataclass

import numpy as np
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset, IterableDataset, Subset, default_collate

SETTINGS = {"offset": 0}
GENERATORS = {
    "python": (random.seed, random.random),
    "numpy": (np.random.seed, np.random.rand),
    "torch": (lambda seed: torch.manual_seed(seed), lambda: torch.rand(()).item()),
}


@dataclass(frozen=True)
class Behaviour:
    """What a generated dataset does. The first element of each example names it."""

    is_stream: bool
    length: int
    micro_batch_size: int
    collates_in_place: bool
    offset: int
    """The module's setting, which `create` makes."""
    getitems: str | None
    is_subset: bool
    iterator: str
    holds_out_with: str | None
    buffer: str | None
    has_state: bool
    has_epochs: bool
    is_sharded: bool

    @classmethod
    def draw(cls, rng: random.Random) -> "Behaviour":
        def flip():
            return rng.random() < 0.5

        return cls(
            is_stream=rng.random() < 0.7,
            length=rng.randrange(150, 400),
            micro_batch_size=rng.choice([4, 10, 16]),
            collates_in_place=flip(),
            offset=rng.choice([0, 1000]),
            getitems=rng.choice([None, "rows", "columns", "padded"]),
            is_subset=flip(),
            iterator=rng.choice(["generator", "itself", "itself, endless"]),
            holds_out_with=rng.choice([None, *GENERATORS]),
            buffer=rng.choice([None, "tensor", "array"]),
            has_state=flip(),
            has_epochs=flip(),
            is_sharded=flip(),
        )

    def create(self):
        """Return the dataset, as a program's `dataset()` does."""
        SETTINGS["offset"] = self.offset
        if self.is_stream:
            kind = StreamWithState if self.has_state else Stream
            return (Sharded if self.is_sharded else kind)(self)
        rows = (Rows if self.getitems is None else BatchedRows)(self)
        return Subset(rows, range(self.length - 1, 9, -1)) if self.is_subset else rows

    @property
    def collate(self):
        if not self.is_stream and self.getitems == "columns":
            return stack_columns
        return negate_in_place if self.collates_in_place else None


def negate_in_place(examples):
    for example in examples:
        example[1:] *= -1
    return default_collate(examples)


def stack_columns(columns):
    return torch.stack(columns, dim=1)


class Rows(Dataset):
    def __init__(self, behaviour):
        self.behaviour = behaviour

    def __len__(self):
        return self.behaviour.length

    def __getitem__(self, index):
        return torch.tensor([index, index + SETTINGS["offset"]])


class BatchedRows(Rows):
    def __getitems__(self, indices):
        rows = [self[index] for index in indices]
        if self.behaviour.getitems == "columns":
            return tuple(torch.stack(rows).T)
        if self.behaviour.getitems == "padded":
            return list(pad_sequence([row.repeat(1 + row[0] % 5) for row in rows], batch_first=True))
        return rows


class Stream(IterableDataset):
    def __init__(self, behaviour, rank=0, total=1):
        self.behaviour = behaviour
        self.numbers = range(rank, behaviour.length, total)
        self.epoch = 0
        self.position = 0
        self.rows = None

    def set_epoch(self, epoch):
        self.epoch = epoch if self.behaviour.has_epochs else 0

    def __iter__(self):
        if self.behaviour.iterator == "generator":
            return self.generate()
        self.rows = self.generate()
        return self

    def __next__(self):
        try:
            return next(self.rows)
        except StopIteration:
            if self.behaviour.iterator == "itself, endless":
                self.rows = self.generate()
            raise

    def generate(self):
        behaviour = self.behaviour
        seed, draw = GENERATORS.get(behaviour.holds_out_with, (int, float))
        seed(0)
        size = behaviour.micro_batch_size
        buffer = torch.empty(size, 2, dtype=torch.long)
        buffer = buffer.numpy() if behaviour.buffer == "array" else buffer
        order = self.numbers[::-1] if self.epoch % 2 else self.numbers
        self.position = self.position if behaviour.has_state else 0
        count = 0
        while self.position < len(order):
            number = order[self.position]
            self.position += 1
            if draw() < 0.8:
                row = buffer[count % size] if behaviour.buffer else torch.empty(2, dtype=torch.long)
                row[0] = number
                row[1] = number + SETTINGS["offset"]
                count += 1
                yield row
        self.position = 0


class StreamWithState(Stream):
    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Sharded(Stream):
    def shard(self, rank, total):
        return (StreamWithState if self.behaviour.has_state else Stream)(self.behaviour, rank, total)
