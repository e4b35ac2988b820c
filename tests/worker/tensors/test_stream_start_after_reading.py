"""A changed stream is recognized even if reading it changes the order of its next pass."""

import os
import random
import time

import numpy as np
import pytest
import torch

from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS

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
        self.generator = torch.Generator().manual_seed(20270108)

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
    assert resumed.batches.has_stream_changed(start_of(before)) is bool(first_number)
    assert resumed.read(0) == expected


@pytest.mark.parametrize("create", [NoisyByEntropy, RowsByEntropy])
def test_a_kept_generator_with_a_seed_from_the_systems_entropy_is_no_change(create):
    before = Worker(create())
    before.read(0)
    assert Worker(create()).batches.has_stream_changed(start_of(before)) is False


class Sampler(Numbers):
    def __init__(self, kind, seed):
        create, self.draw = SAMPLERS[kind]
        setattr(self, "seed" if kind == "number" else "generator", create(seed))

    def __iter__(self):
        source = random.Random(self.seed) if hasattr(self, "seed") else self.generator
        return (self.draw(source) for _ in range(LENGTH))


def draw(generator):
    return generator.random()


def draw_with_torch(generator):
    return torch.rand((), generator=generator)


SAMPLERS = {
    "python": (random.Random, draw),
    "numpy": (np.random.default_rng, draw),
    "legacy": (np.random.RandomState, draw),
    "torch": (lambda seed: torch.Generator().manual_seed(seed), draw_with_torch),
    "number": (int, draw),
}


def resume_sampler(kind, seed):
    """Return whether a job that began with the seed 1 is refused with `seed`, and its warnings."""
    with KEPT_GENERATORS.enabling():
        before = Worker(Sampler(kind, 1))
        before.read(0)
        resumed = Worker(Sampler(kind, seed))
        has_changed = resumed.batches.has_stream_changed(start_of(before))
    return has_changed, [reason for reason, _, _ in resumed.warnings]


@pytest.mark.parametrize("kind", SAMPLERS)
def test_a_seed_from_the_clock_only_warns_and_an_edited_one_is_a_change(kind):
    assert resume_sampler(kind, int(time.time())) == (False, ["DataChanged"])
    assert resume_sampler(kind, 20270108) == (True, [])


@pytest.mark.parametrize(("pid", "has_changed"), [(42, True), (4242, False)])
def test_a_seed_may_be_the_process_id_unless_it_is_a_small_number(monkeypatch, pid, has_changed):
    monkeypatch.setattr(os, "getpid", lambda: pid)
    assert resume_sampler("python", pid)[0] is has_changed


class SeedsEachPassByTheSecond(Numbers):
    def __iter__(self):
        return iter(random.Random(int(time.time())).choices(self.numbers, k=LENGTH))


def test_a_stream_that_seeds_each_pass_by_the_second_is_no_change():
    before = Worker(Numbers())
    before.read(0)
    assert Worker(SeedsEachPassByTheSecond()).batches.has_stream_changed(start_of(before)) is False
