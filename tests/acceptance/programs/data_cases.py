"""Ways to load data that a job once got wrong in silence. Each example has a number, which `loss` logs."""

import os
import random
import time
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

from backupsync_worker import Program, current_iteration

LENGTH = 512
SETTINGS = {"offset": 0}


class Entropy(random.SystemRandom):
    def __reduce__(self):  # for loader processes
        return Entropy, ()


class Numbers(Dataset):
    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        return index


class Columns(Numbers):
    def __getitems__(self, indices):
        return torch.tensor(indices), torch.zeros(len(indices))


class Offset(Numbers):
    def __getitem__(self, index):
        return index + SETTINGS["offset"]


class OfLibrary(Numbers):
    """Depends on a setting of an installed package, which loader processes do not get."""

    def __getitem__(self, index):
        return index + np.get_printoptions()["precision"]


class IgnoresIndex(Numbers):
    position = -1

    def __getitem__(self, _):
        self.position += 1
        return self.position % LENGTH


class MasksAndIgnoresIndex(IgnoresIndex):
    def __getitem__(self, index):
        return super().__getitem__(index) + random.random() / 2


class LoadsLazily(Numbers):
    """Its first read opens a file, and fills a list and a dict that belong together."""

    def __init__(self):
        self.file = None
        self.rows = []
        self.places = {}

    def __getitem__(self, index):
        self.file = self.file or (line for line in ())
        for number in range(len(self.rows), LENGTH):
            self.places[number] = len(self.rows)
            self.rows.append(number)
        return self.rows[self.places.get(index, 0)]


class CreatesItsGenerator(Numbers):
    rng = None

    def __getitem__(self, index):
        self.rng = self.rng or np.random.default_rng()
        return index + self.rng.random() / 2


class ForgetsWhenPickled(Numbers):
    offset = 0

    def __init__(self):
        self.offset = 1000

    def __getstate__(self):
        return {}

    def __getitem__(self, index):
        return index + self.offset


class Augmented(Numbers):
    def __init__(self, rng):
        self.rng = rng

    def __getitem__(self, index):
        return index + self.rng.random() / 2


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(LENGTH))


class OwnIterator(Stream):
    def __iter__(self):
        self.numbers = iter(range(LENGTH))
        return self

    def __next__(self):
        return next(self.numbers)


class HoldsOut(Stream):
    def __iter__(self):
        random.seed(0)
        return (number for number in range(LENGTH) if random.random() < 0.8)


class ShuffleBuffer(Stream):
    """Has every example once, in an order that depends on whether its seed lasts."""

    def __iter__(self):
        random.seed(0)
        buffer = []
        for number in range(LENGTH):
            buffer.append(number)
            if len(buffer) == 100:
                yield buffer.pop(random.randrange(100))
        yield from buffer


class ReusedBuffer(Stream):
    def __iter__(self):
        buffer = torch.empty(16, dtype=torch.long)
        for start in range(0, LENGTH, 16):
            yield from torch.arange(start, start + 16, out=buffer)


class Shards(Stream):
    def __init__(self, numbers=range(LENGTH)):
        self.numbers = numbers

    def __iter__(self):
        return map(torch.tensor, self.numbers)

    def shard(self, rank, total):
        return Shards(self.numbers[rank::total])


class IgnoresRank(Stream):
    def shard(self, rank, total):
        return Stream()


class Shuffled(Stream):
    def __init__(self, rng):
        self.rng = rng

    def __iter__(self):
        return iter(self.rng.sample(range(LENGTH), LENGTH))


class SortedByEntropy(Stream):
    def __iter__(self):
        return iter(sorted(range(LENGTH), key=lambda _: os.urandom(8)))


class SkipsAFileOnce(Stream):
    """Only the first process that gets there fails to read one file."""

    def __iter__(self):
        for start in range(0, LENGTH, 64):
            if start == 64 and is_first_time():
                continue
            yield from range(start, start + 64)


class Fed(Stream):
    """The program's `loss` changes it."""

    def __init__(self):
        self.experience = []


def split_after_cache():
    if is_first_time():  # only the worker that builds a cache draws these
        torch.randperm(LENGTH)
    return torch.utils.data.random_split(Numbers(), [0.75, 0.25])[0]


def is_first_time():
    try:
        Path(SETTINGS["directory"], "failed").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def hugging_face():
    import datasets

    return datasets.Dataset.from_dict({"x": range(LENGTH)}).to_iterable_dataset(num_shards=4)


def is_kept_at_random(_):
    return random.random() < 0.9


def split_by_node(world_size):
    from datasets.distributed import split_dataset_by_node

    return split_dataset_by_node(hugging_face(), 0, world_size)


def with_offset():
    SETTINGS["offset"] = 1000
    return Offset()


def with_library_setting():
    np.set_printoptions(precision=3)
    return OfLibrary()


DATASETS = {
    "numbers": Numbers,
    "columns": Columns,
    "module setting": with_offset,
    "library setting": with_library_setting,
    "ignores its index": IgnoresIndex,
    "masks and ignores its index": MasksAndIgnoresIndex,
    "loads lazily": LoadsLazily,
    "creates its generator": CreatesItsGenerator,
    "forgets when pickled": ForgetsWhenPickled,
    "only one worker fills a cache": split_after_cache,
    "replay buffer": Fed,
    "augmentation from entropy": lambda: Augmented(Entropy()),
    "stream": Stream,
    "own iterator": OwnIterator,
    "seed in a stream": HoldsOut,
    "shuffle buffer": ShuffleBuffer,
    "reused buffer": ReusedBuffer,
    "collate in place": Shards,
    "ignores its rank": IgnoresRank,
    "seeded shuffle": lambda: Shuffled(random.Random(1)),
    "shuffle from entropy": SortedByEntropy,
    "shuffle by SystemRandom": lambda: Shuffled(Entropy()),
    "one failed read": SkipsAFileOnce,
    "shuffle before skip": lambda: hugging_face().shuffle(seed=42, buffer_size=LENGTH).skip(100),
    "random filter before shuffle": lambda: hugging_face().filter(is_kept_at_random).shuffle(1),
    "split for one node": lambda: split_by_node(1),
    "split for others": lambda: split_by_node(4),
}
COLLATE = {
    "columns": lambda columns: columns[0],
    "collate in place": lambda examples: torch.stack([example.add_(1000) for example in examples]),
}


class Train(Program):
    def __init__(self, case, directory=None, skips=False):
        self.case = case
        self.directory = directory
        self.skips = skips
        if case in COLLATE:
            self.collate = COLLATE[case]

    def model(self):
        return torch.nn.ParameterList([torch.ones(())])

    def dataset(self):
        SETTINGS["directory"] = self.directory
        self.data = DATASETS[self.case]()
        return self.data

    def loss(self, model, batch):
        numbers = batch["x"] if isinstance(batch, dict) else batch
        step = current_iteration()
        if self.directory is not None:
            with Path(self.directory, f"computed-{os.getpid()}.log").open("a") as log:
                print(step.iteration, step.ticket, *numbers.long().tolist(), file=log)
            time.sleep(random.SystemRandom().uniform(0, 0.02))  # so that some gradients are late
        getattr(self.data, "experience", []).append(step.ticket)
        if self.skips and step.ticket % 2:
            return None
        return model[0] * numbers.sum().float() / 8192  # the same on every CPU, for the stored trace
