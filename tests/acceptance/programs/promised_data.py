"""Data that changes between two runs, ends, or is split by Hugging Face. Weight i counts example i."""

import os
import random
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import IterableDataset

import backupsync

EXAMPLES = 480
OPTIMIZER = {"name": "SGD", "lr": 1}


class Stream(IterableDataset):
    def __init__(self, numbers=range(EXAMPLES)):
        self.numbers = numbers

    def __iter__(self):
        return iter(self.numbers)


class WithState(Stream):
    position = 0

    def __iter__(self):
        while self.position < len(self.numbers):
            self.position += 1
            yield self.numbers[self.position - 1]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Sharded(Stream):
    def shard(self, rank, total):
        return WithState(self.numbers[rank::total])


class Once(Stream):
    def __init__(self, numbers):
        self.numbers = iter(numbers)


class SamplesByEntropy(Stream):
    def __iter__(self):
        return iter(random.SystemRandom().choices(self.numbers, k=EXAMPLES))


class ShardedSampler(Stream):
    def shard(self, rank, total):
        return SamplesByEntropy()


class SamplesByClock(Stream):
    def __init__(self, numbers=range(EXAMPLES)):
        self.numbers = numbers
        self.generator = random.Random(time.time())

    def __iter__(self):
        return iter(self.generator.choices(self.numbers, k=EXAMPLES))


class ShardsSampleByClock(Stream):
    def shard(self, rank, total):
        return SamplesByClock(self.numbers[rank::total])


class WithLargeSeed(Stream):
    seed = 123456789


KINDS = {
    "dataset": list,
    "stream": Stream,
    "state": WithState,
    "large seed": WithLargeSeed,
    "sharded": Sharded,
    "once": Once,
    "samples": SamplesByEntropy,
    "sharded sampler": ShardedSampler,
    "shards by clock": ShardsSampleByClock,
}


class Count(backupsync.Program):
    """With N = 2 and `OPTIMIZER`, an update adds a half for each example."""

    def __init__(self, kind="dataset", is_reversed=False):
        self.kind = kind
        self.is_reversed = is_reversed

    def model(self):
        return torch.nn.ParameterDict({"seen": torch.zeros(EXAMPLES)})

    def dataset(self):
        return KINDS[self.kind](range(EXAMPLES)[:: -1 if self.is_reversed else 1])

    def loss(self, model, batch):
        return -model["seen"][batch].sum()


class Recipe(backupsync.Program):
    """Trains on the manual's sharded stream, and loses one worker."""

    def __init__(self, directory):
        self.directory = Path(directory)

    def model(self):
        return torch.nn.Linear(1, 1)

    def dataset(self):
        from recipe import open_training_and_validation

        training, _ = open_training_and_validation(map(str, self.directory.glob("*.parquet")))
        return training

    def loss(self, model, batch):
        step = backupsync.current_iteration()
        with (self.directory / f"computed-{os.getpid()}.log").open("a") as log:
            print(step.iteration, step.ticket, *batch["row"].tolist(), file=log)
        time.sleep(0.02)  # so that the data shards have states by then
        if step.iteration >= 30:
            try:
                (self.directory / "killed").mkdir()
            except FileExistsError:
                pass
            else:
                os.kill(os.getpid(), signal.SIGKILL)
        return model.weight.sum()


if __name__ == "__main__":
    with backupsync.join() as session:
        program = Count(**session.args)
        model = session.attach(program.model())
        dataset = program.dataset()
        for _ in session:
            session.push(program.loss(model, session.batch(dataset)))
