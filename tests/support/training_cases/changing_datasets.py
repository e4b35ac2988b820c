"""Datasets whose reads change them, and two workers that read them with all checks."""

import os
import random
from contextlib import ExitStack

import numpy as np
import torch

from backupsync.analysis.data_comparison import DataComparison
from backupsync.spec.training import LoaderSpec
from backupsync_worker.checks.data_checks import DataChecks
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import seed_everything

EXAMPLES = 128
BATCH_SIZE = 8


class Rows:
    def __len__(self):
        return EXAMPLES

    def __getitem__(self, index):
        return index, float(self.value(index))

    def value(self, index):
        return index


class Boxes(Rows):
    """Converts the box of every second example in place. A first read gives 7, and 0 without a box."""

    def __init__(self, convert=np.array):
        self.boxes = [convert([1.0, 5.0] * (index % 2)) for index in range(EXAMPLES)]

    def value(self, index):
        box = self.boxes[index]
        if len(box):
            box[1] += box[0]
        return sum(box)


class BoxesTogether(Boxes):
    def __getitems__(self, indices):
        return [self[index] for index in indices]


class Record(Rows):
    """Reads a record into one tensor, and takes a field out of it through a view."""

    def __init__(self):
        self.record = torch.zeros(4, dtype=torch.long)
        self.field = self.record[1]

    def value(self, index):
        self.record.fill_(index)
        return self.field


RECORD = np.zeros(4)


class RecordOfModule(Rows):
    def __init__(self):
        self.field = RECORD[1:2]

    def value(self, index):
        RECORD.fill(index)
        value = self.field.item()
        RECORD.fill(0)  # so it equals the one that a loader process has imported
        return value


class ScaledBoxes(Boxes):
    """Repeated reads end at zero."""

    def value(self, index):
        box = self.boxes[index]
        box[:] = (box / 4000).astype(np.float32)
        return sum(box)


class FlippedBoxes(Boxes):
    def value(self, index):
        box = self.boxes[index]
        if random.random() < 0.5:
            box[:] = 10 - box
        return sum(box)


class Cached(Rows):
    def __init__(self):
        self.cache = {}

    def value(self, index):
        return self.cache.setdefault(index, 2 * index) + random.random()


class FlippedByEntropy(Rows):
    def value(self, index):
        return index if os.urandom(1)[0] % 2 else -index


class NoiseFromEntropy(Rows):
    def value(self, index):
        return random.SystemRandom().random() if index % 2 else 0


class LazyGenerator(Rows):
    """Creates its generator in the first read. How many numbers it draws depends on the example."""

    def __init__(self, kind, seed):
        self.kind = kind
        self.seed = seed
        self.generator = None

    def value(self, index):
        if self.generator is None:
            self.generator = self.create(torch.initial_seed() % 2**32 if self.seed == "drawn" else self.seed)
        draws = [self.draw() for _ in range(1 + index % 5)]
        return draws[0] if draws[0] < 0.3 else 0

    def create(self, seed):
        if self.kind == "torch":
            return torch.Generator() if seed is None else torch.Generator().manual_seed(seed)
        kinds = {"python": random.Random, "numpy": np.random.default_rng, "legacy": np.random.RandomState}
        return kinds[self.kind](seed)

    def draw(self):
        return torch.rand((), generator=self.generator) if self.kind == "torch" else self.generator.random()


class LazyMasking:
    """A `collate` that creates its generator in the first call, like that of Transformers with a seed."""

    generator = None

    def __call__(self, examples):
        if self.generator is None:
            self.generator = torch.Generator().manual_seed(42)
        indices = torch.tensor([index for index, _ in examples])
        return indices, torch.rand(int(indices.sum()), generator=self.generator)[: len(indices)]


def train_epoch(create_dataset, *, create_collate=lambda: None, loader_processes=0, workers=2):
    """Return the value of each index in one epoch, and the warnings. The workers run one after another."""
    comparison = DataComparison()
    values = {}
    warnings = []
    for rank in range(workers):

        def compare(message, rank=rank):
            if remark := comparison.add(f"worker {rank}", message):
                warnings.append((remark.reason, remark.fact, remark.remedy))

        with ExitStack() as stack:
            KEPT_GENERATORS.enable()
            stack.callback(KEPT_GENERATORS.disable)
            seed_everything(1, "init")
            batches = Batches(
                create_dataset(),
                BATCH_SIZE,
                seed=1,
                collate=create_collate(),
                loader=LoaderSpec(workers=loader_processes),
                total=workers,
                reading="first",
                checks=DataChecks(compare, lambda *warning: warnings.append(warning)),
            )
            stack.enter_context(batches)
            batches.begin(job_has_trained=False)
            for ticket in range(rank, EXAMPLES // BATCH_SIZE, workers):
                indices, of_batch = batches.get(ticket)[0].data
                values.update(zip(indices.tolist(), of_batch.tolist(), strict=True))
    return values, warnings
