"""A changed stream is recognized even if reading it changes the order of its next pass."""

import random

import numpy as np
import pytest
import torch

from .test_stream_start import Numbers, start_of
from .test_stream_states import LENGTH, Rows, Worker


class OwnGenerator(Numbers):
    def __init__(self, numbers):
        super().__init__(numbers)
        self.generator = random.Random(0)

    def __iter__(self):
        return iter(self.generator.sample(self.numbers, len(self.numbers)))


class CountsItsPasses(Numbers):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(random.Random(self.passes).sample(self.numbers, len(self.numbers)))


class NoisyByOwnGenerator(Numbers):
    def __init__(self, numbers):
        super().__init__(numbers)
        self.generator = np.random.default_rng(0)

    def __iter__(self):
        return (number + self.generator.random() for number in self.numbers)


class NoisyByTorch(Numbers):
    def __init__(self, numbers):
        super().__init__(numbers)
        self.generator = torch.Generator().manual_seed(2**32 - 1)

    def __iter__(self):
        return (number + torch.rand((), generator=self.generator) for number in self.numbers)


class NoisyByEntropy(NoisyByTorch):
    def __init__(self):
        super().__init__(range(LENGTH))
        self.generator.seed()


class RowsByEntropy(Rows):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator()
        self.generator.seed()

    def example(self, row):
        return torch.randint(10**9, (), generator=self.generator)


class ShardsWithOwnGenerators(Numbers):
    def shard(self, rank, total):
        return OwnGenerator(self.numbers[rank::total])


@pytest.mark.parametrize("first_number", [0, 5000])
@pytest.mark.parametrize(
    "create", [OwnGenerator, CountsItsPasses, NoisyByOwnGenerator, NoisyByTorch, ShardsWithOwnGenerators]
)
def test_only_other_examples_are_a_change_and_the_comparison_changes_none(create, first_number):
    before = Worker(create(range(LENGTH)), total=2, reading="first")
    before.read(0)
    numbers = range(first_number, first_number + LENGTH)
    expected = Worker(create(numbers), total=2, reading="first").read(0)
    resumed = Worker(create(numbers), total=2, reading="first")
    assert resumed.batches.stream.has_changed(start_of(before)) is bool(first_number)
    assert resumed.read(0) == expected


@pytest.mark.parametrize("create", [NoisyByEntropy, RowsByEntropy])
def test_a_kept_generator_with_a_seed_from_the_systems_entropy_is_no_change(create):
    before = Worker(create())
    before.read(0)
    assert Worker(create()).batches.stream.has_changed(start_of(before)) is False
