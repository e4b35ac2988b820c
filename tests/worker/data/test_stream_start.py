"""A worker recognizes a changed stream and a wrong split, and takes no random or fed stream for one."""

import itertools
import random
from collections import deque
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from message_facts import mentions
from torch.utils.data import IterableDataset

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import StreamStart, StreamState
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.streams import clock_seeds, stream_start

from .test_stream_states import LENGTH, Permuted, Rows, Worker

ENTROPY = random.SystemRandom()
EXPERIENCE = []


class Numbers(IterableDataset):
    def __init__(self, numbers=range(LENGTH)):
        self.numbers = numbers

    def __iter__(self):
        return iter(self.numbers)


class Reversed(Rows):
    def order(self):
        return list(range(LENGTH))[::-1]


class Noisy(Numbers):
    def __iter__(self):
        return (number + random.random() for number in self.numbers)


class NoisyByEntropy(Numbers):
    def __iter__(self):
        return (number + 1000 * ENTROPY.random() for number in self.numbers)


class SamplesByEntropy(Rows):
    def example(self, row):
        return ENTROPY.randrange(10**9)


class Sharded(Numbers):
    def shard(self, rank, total):
        return Numbers(self.numbers[rank::total])


@pytest.fixture(autouse=True)
def without_the_modules_of_other_tests(monkeypatch):
    """Some of them reduce the clock, and would count as the program's."""
    monkeypatch.setattr(clock_seeds, "sys", SimpleNamespace(modules={}))


def start_of(worker: Worker) -> StreamStart:
    last = [message for message in worker.sent if isinstance(message, StreamStart)][-1]
    has_state = any(isinstance(message, StreamState) for message in worker.sent)
    return StreamStart(last.digests[: 256 * 8], last.shard, has_state=has_state, seeds=last.seeds)


@pytest.mark.parametrize(
    ("before", "after", "has_changed"),
    [
        (Numbers(), Numbers(), False),
        (Numbers(), Numbers(range(2 * LENGTH)), False),
        (Numbers(range(10)), Numbers(range(10)), False),
        (Noisy(), Noisy(), False),
        (NoisyByEntropy(), NoisyByEntropy(), False),
        (SamplesByEntropy(), SamplesByEntropy(), False),
        (Permuted(), Permuted(), False),
        (Sharded(), Sharded(), False),
        (Numbers(), Numbers(range(1, LENGTH)), True),
        (Numbers(), Numbers(range(10)), True),
        (Noisy(), Noisy(range(1000, 2000)), True),
        (Rows(), Reversed(), True),
        (Sharded(), Sharded(range(LENGTH)[::-1]), True),
    ],
    ids=lambda value: type(value).__name__,
)
def test_only_a_stream_that_surely_begins_with_other_examples_has_changed(before, after, has_changed):
    first = Worker(before, total=2, reading="first")
    first.read(0)
    assert Worker(after, total=2).batches.has_stream_changed(start_of(first)) is has_changed


@pytest.mark.parametrize("create", [Noisy, Permuted, Sharded])
def test_the_comparison_changes_no_example(create):
    first = Worker(create(), total=2, reading="first")
    expected = first.read(0)
    second = Worker(create(), total=2, reading="first")
    second.batches.has_stream_changed(start_of(first))
    assert second.read(0) == expected


@pytest.mark.integration
def test_a_loader_process_hashes_and_compares_like_the_worker():
    first = Worker(Numbers(), loader=LoaderSpec(workers=1))
    second = Worker(Numbers(range(1, LENGTH)), loader=LoaderSpec(workers=1))
    with first.batches, second.batches:
        first.read(0)
        assert Worker(Numbers()).batches.has_stream_changed(start_of(first)) is False
        assert second.batches.has_stream_changed(start_of(first)) is True


class Replays(Numbers):
    def __init__(self, buffer):
        self.buffer = buffer

    def __iter__(self):
        while True:
            yield len(self.buffer)


class ReplaysAVariable(Numbers):
    def __iter__(self):
        while True:
            yield len(EXPERIENCE)


@pytest.mark.parametrize("stream", [Replays([]), Replays(deque()), ReplaysAVariable()])
def test_a_stream_that_training_feeds_has_no_fingerprint(stream):
    worker = Worker(stream)
    for ticket in range(3):
        worker.read(ticket, ticket + 1)
        getattr(stream, "buffer", EXPERIENCE).append(ticket)
    assert start_of(worker).digests == b""


@pytest.mark.parametrize("is_trained", [True, False])
def test_a_stream_that_holds_a_trained_model_has_no_fingerprint(is_trained):
    stream = Numbers()
    stream.policy = torch.nn.Linear(1, 1).requires_grad_(is_trained)
    worker = Worker(stream)
    worker.read(0, 2)
    assert (start_of(worker).digests == b"") == is_trained


@pytest.mark.parametrize(("seconds", "count"), [(60, LENGTH), (0, 256)])
def test_slow_hashes_end_with_those_that_a_checkpoint_keeps(monkeypatch, seconds, count):
    monkeypatch.setattr(stream_start, "MAX_HASH_SECONDS", seconds)
    worker = Worker(Numbers())
    worker.read(0)
    assert max(len(one.digests) for one in worker.sent if isinstance(one, StreamStart)) == 8 * count


class Counted:
    """Counts how often it is hashed."""

    reads = itertools.count()

    @property
    def getbands(self):
        next(Counted.reads)
        raise AttributeError


@pytest.mark.parametrize(("seconds", "looks"), [(60, 19), (0, 2)])
def test_a_large_attribute_of_a_stream_is_hashed_only_in_part_and_for_a_while(monkeypatch, seconds, looks):
    monkeypatch.setattr(stream_start, "MAX_WATCH_SECONDS", seconds)
    monkeypatch.setattr(Counted, "reads", itertools.count())
    stream = Numbers()
    stream.index = {number: Counted() for number in range(5000)}
    Worker(stream).read(0, 10)
    assert 900 * looks <= next(Counted.reads) <= 1000 * looks


def test_the_hash_of_an_example_is_the_one_that_checkpoints_keep():
    example = {
        "ids": torch.arange(1000),
        "x": np.linspace(0, 1, 9),
        "text": "é",
        "more": (1, 0.5, None, b"a"),
    }
    assert fingerprint(example).hex() == "eda62a433b45edf8"


class Samples(Numbers):
    def shard(self, rank, total):
        return self


class SeedsItsShard(Numbers):
    def shard(self, rank, total):
        self.generator = random.Random(rank)
        return self


class Narrows(Numbers):
    def shard(self, rank, total):
        self.numbers = self.numbers[rank::total]
        return self


class KeepsItsRank(Numbers):
    rank = None

    def shard(self, rank, total):
        self.rank = rank
        return self


@pytest.mark.parametrize(
    ("create", "mobility"),
    [
        (Samples, "samples"),
        (SeedsItsShard, "samples"),
        (Narrows, "not-independent"),
        (KeepsItsRank, "not-independent"),
    ],
)
def test_a_stream_samples_if_its_method_shard_changes_only_generators(create, mobility):
    assert Worker(create(), total=2).batches.mobility == mobility


def test_a_method_shard_that_returns_nothing_is_refused():
    class InPlace(Numbers):
        def shard(self, rank, total):
            self.numbers = self.numbers[rank::total]

    with pytest.raises(ProgramError) as refused:
        Worker(InPlace(), total=2)
    assert mentions(str(refused.value), "shard(0, 2)", "None", "self")
