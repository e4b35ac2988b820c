"""A worker reads any data shard as that data shard's own worker does, several in turn."""

import random
import threading
from typing import ClassVar

import numpy as np
import pytest
import torch
from torch.utils.data import IterableDataset

from backupsync.protocol.wire.messages import (
    Assign,
    DataShard,
    DataShardBatch,
    DataShardBatchRead,
    DataShardReads,
    DataShardRestored,
    StreamState,
)
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.streams import stream_cache, stream_snapshots
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import seed_everything

BATCH = 16
TOTAL = 3
LENGTH = 20 * BATCH * TOTAL
READ: list[int] = []
"""Every example that a data shard of this process has read."""


@pytest.fixture(autouse=True)
def worker_process(monkeypatch):
    monkeypatch.setattr(stream_snapshots, "FIRST_INTERVAL_SECONDS", 0.0)
    yield
    KEPT_GENERATORS.disable()


class Part(IterableDataset):
    def __init__(self, rows, place=None, generator=None):
        self.rows = rows
        self.place = {"done": 0} if place is None else place
        self.generator = generator

    def __iter__(self):
        while self.place["done"] < len(self.rows):
            self.place["done"] += 1
            READ.append(self.rows[self.place["done"] - 1])
            noise = 0 if self.generator is None else int(self.generator.integers(1000))
            yield 1000 * READ[-1] + noise
        self.place["done"] = 0

    def state_dict(self):
        return dict(self.place)

    def load_state_dict(self, state):
        self.place.update(state)


class Plain(IterableDataset):
    def __init__(self):
        self.rows = list(range(LENGTH))

    def __iter__(self):
        return iter(self.rows)

    def shard(self, rank, total):
        return Part(self.rows[rank::total])


class ShufflesInPlace(Plain):
    def shard(self, rank, total):
        random.Random(0).shuffle(self.rows)
        return super().shard(rank, total)


class DrawsItsDivision(Plain):
    def __init__(self):
        super().__init__()
        self.generator = np.random.default_rng()

    def shard(self, rank, total):
        rows = self.generator.permutation(LENGTH)[torch.randperm(LENGTH)][
            np.random.permutation(LENGTH)
        ].tolist()
        random.shuffle(rows)
        random.Random().shuffle(rows)
        return Part(rows[rank::total])


class SharesItsPosition(Plain):
    def __init__(self):
        super().__init__()
        self.place = {"done": 0}

    def shard(self, rank, total):
        return Part(self.rows[rank::total], self.place)


class AugmentsWithTheDatasetsGenerator(DrawsItsDivision):
    def shard(self, rank, total):
        return Part(self.rows[rank::total], generator=self.generator)


class AugmentsWithItsOwnGenerator(Plain):
    def shard(self, rank, total):
        return Part(self.rows[rank::total], generator=np.random.default_rng())


class BufferedPart(Part):
    def __iter__(self):
        buffer = []
        for example in super().__iter__():
            buffer.append(example)
            if len(buffer) > BATCH:
                yield buffer.pop(random.randrange(len(buffer)))
        yield from buffer


class Buffered(Plain):
    def shard(self, rank, total):
        return BufferedPart(self.rows[rank::total])


class Worker:
    """A new worker process, with what it tells the job."""

    def __init__(self, kind, rank=0, loaders=0, **settings):
        KEPT_GENERATORS.disable()
        KEPT_GENERATORS.enable()
        seed_everything(1, "start")
        self.sent = []
        self.warnings = []
        self.dataset = kind()
        self.batches = Batches(
            self.dataset,
            BATCH,
            seed=1,
            loader=LoaderSpec(workers=loaders),
            rank=rank,
            total=TOTAL,
            reading="first",
            send=self.sent.append,
            notice=lambda reason, *_: self.warnings.append(reason),
            **settings,
        )

    def read(self, index, number, state=None, **fields) -> list[int]:
        batch = DataShardBatch(DataShard(index, TOTAL), number)
        reads = DataShardReads(batches={7: batch}, states={} if state is None else {7: state}, **fields)
        self.batches.stream.continue_from(Assign(1, 1, 7, (), False, data_shards=reads))
        (micro,) = self.batches.get(7)
        return micro.data.tolist()

    def state_before(self, number) -> bytes:
        return [one.data for one in self.sent if isinstance(one, StreamState) and one.first <= number][-1]

    def restores(self) -> list[tuple[int, bool]]:
        return [(one.shard.index, one.is_exact) for one in self.sent if isinstance(one, DataShardRestored)]


def own_reader(kind, index) -> tuple[list[list[int]], Worker]:
    """Read a data shard as the worker of its rank does with an aggregator that names no mini-batches."""
    worker = Worker(kind, index)
    return [worker.batches.get(ticket)[0].data.tolist() for ticket in range(16)], worker


@pytest.mark.parametrize("loaders", [0, pytest.param(1, marks=pytest.mark.integration)])
@pytest.mark.parametrize(
    "kind",
    [
        Plain,
        ShufflesInPlace,
        DrawsItsDivision,
        SharesItsPosition,
        AugmentsWithTheDatasetsGenerator,
        AugmentsWithItsOwnGenerator,
    ],
)
def test_data_shards_that_are_read_in_turn_have_the_examples_of_their_own_workers(kind, loaders):
    expected, owners = zip(*(own_reader(kind, index) for index in range(TOTAL)), strict=True)
    worker = Worker(kind, loaders=loaders)
    with worker.batches:
        assert worker.read(0, 0) == expected[0][0]
        assert worker.read(1, 0) == expected[1][0]
        assert worker.read(2, 10, owners[2].state_before(10)) == expected[2][10]
        for number in range(1, 5):
            assert [worker.read(index, number) for index in (0, 1)] == [
                expected[0][number],
                expected[1][number],
            ]
            assert worker.read(2, 10 + number) == expected[2][10 + number]
    assert worker.restores() == [(2, True)]
    assert worker.warnings == []


def test_a_handover_reads_only_from_the_state_on_and_reports_the_states_of_that_data_shard():
    _, owner = own_reader(Plain, 1)
    state = owner.state_before(15)
    worker = Worker(Plain)
    READ.clear()
    worker.read(1, 15, state)
    assert min(READ) >= 10 * BATCH * TOTAL
    for number in range(16, 20):
        worker.read(1, number)
    assert {one.shard for one in worker.sent if isinstance(one, StreamState)} == {DataShard(1, TOTAL)}
    assert not any(isinstance(one, DataShardBatchRead) for one in worker.sent)


def test_a_worker_that_has_missed_part_of_its_data_shard_continues_from_the_jobs_state():
    _, other = own_reader(Plain, 0)
    worker = Worker(Plain)
    worker.read(0, 0)
    READ.clear()
    worker.read(0, 15, other.state_before(15))
    assert min(READ) >= 10 * BATCH * TOTAL


@pytest.mark.parametrize(("kind", "is_exact"), [(Plain, True), (Buffered, False)])
def test_a_trial_shows_whether_a_state_is_exact_and_changes_no_example(kind, is_exact):
    expected, _ = own_reader(kind, 0)
    worker = Worker(kind)
    read = [worker.read(0, number) for number in range(10)]
    read.append(worker.read(0, 10, trial=worker.state_before(10)))
    read += [worker.read(0, number) for number in range(11, 16)]
    assert read == expected
    assert worker.restores() == [(0, is_exact)]
    assert worker.warnings == []


def test_after_an_inexact_restore_no_state_is_taken_before_the_position():
    _, owner = own_reader(Buffered, 1)
    worker = Worker(Buffered)
    worker.read(1, 14, owner.state_before(5))
    assert worker.restores() == [(1, False)]
    assert not any(isinstance(one, StreamState) for one in worker.sent)


def test_a_workers_data_shards_share_one_limit_for_their_cache(monkeypatch):
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 1500)  # one mini-batch
    worker = Worker(Plain)
    worker.read(0, 0)
    READ.clear()
    worker.read(0, 0)
    assert READ == []
    worker.read(1, 0)
    READ.clear()
    worker.read(0, 0)
    assert len(READ) == BATCH


def test_a_data_shard_that_the_worker_no_longer_holds_is_closed():
    worker = Worker(Plain)
    worker.read(0, 0)
    worker.read(1, 0, held=(DataShard(1, TOTAL),))
    READ.clear()
    worker.read(0, 1)
    assert len(READ) == 2 * BATCH


@pytest.mark.parametrize(("factor", "mobility"), [(1, "movable"), (-1, "not-repeatable")])
def test_data_shards_cannot_move_if_a_script_changes_the_stream_after_it_has_passed_it(factor, mobility):
    worker = Worker(Plain)
    worker.dataset.rows = [factor * row for row in worker.dataset.rows]
    worker.batches.begin(job_has_trained=False, may_have_changed=True)
    assert worker.batches.mobility == mobility


FILES = list(range(LENGTH))
GENERATOR = random.Random(0)


class ShufflesAModulesList(Plain):
    def shard(self, rank, total):
        random.Random(0).shuffle(FILES)
        return Part(FILES[rank::total])


class DrawsFromAModulesGenerator(Plain):
    def shard(self, rank, total):
        return Part(GENERATOR.sample(self.rows, LENGTH)[rank::total])


class ShufflesItsClassesList(Plain):
    files: ClassVar = list(range(LENGTH))

    def shard(self, rank, total):
        random.Random(0).shuffle(self.files)
        return Part(self.files[rank::total])


class ShufflesALargeArray(Plain):
    def __init__(self):
        self.rows = np.arange(1 << 21)

    def shard(self, rank, total):
        np.random.default_rng(0).shuffle(self.rows)
        return Part(self.rows[rank::total])


class ReadsAModulesList(Plain):
    def shard(self, rank, total):
        return Part(sorted(FILES)[rank::total])


@pytest.mark.parametrize(
    "kind", [ShufflesAModulesList, DrawsFromAModulesGenerator, ShufflesItsClassesList, ShufflesALargeArray]
)
def test_data_shards_cannot_move_if_a_second_call_of_shard_would_see_other_data(kind):
    assert Worker(kind).batches.mobility == "not-repeatable"
    assert Worker(ReadsAModulesList).batches.mobility == "movable"


class UnrepeatablePart(Part):
    def __iter__(self):
        self.rows = random.SystemRandom().sample(self.rows, len(self.rows))
        return super().__iter__()


class Unrepeatable(Plain):
    def shard(self, rank, total):
        return UnrepeatablePart(self.rows[rank::total])


@pytest.mark.parametrize(
    ("kind", "number", "warnings"),
    [
        (Unrepeatable, 2, ["ShareTakenOver"]),
        (Unrepeatable, 0, []),
        (Buffered, 2, []),
        (DrawsItsDivision, 2, []),
    ],
)
def test_a_data_shard_without_a_state_yet_gets_a_warning_only_if_its_order_differs(kind, number, warnings):
    expected, _ = own_reader(kind, 1)
    worker = Worker(kind)
    read = [worker.read(1, at, held=(DataShard(1, TOTAL),)) for at in (number, number + 1)]
    assert worker.warnings == warnings
    assert (read == expected[number : number + 2]) is (kind is not Unrepeatable)


class ReturnsItself(Part):
    def __init__(self):
        super().__init__(list(range(LENGTH)))

    def shard(self, rank, total):
        self.rows = self.rows[rank::total]
        return self


class NoState(Plain):
    def shard(self, rank, total):
        return self.rows[rank::total]


class WithGenerator(Plain):
    def __init__(self):
        super().__init__()
        self.files = (name for name in "abc")


class WithLock(Plain):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


@pytest.mark.parametrize(
    ("kind", "settings", "mobility"),
    [
        (Plain, {}, "movable"),
        (WithLock, {}, "movable"),
        pytest.param(WithLock, {"loaders": 1}, "not-copyable", marks=pytest.mark.integration),
        (WithGenerator, {}, "not-copyable"),
        (ReturnsItself, {}, "not-independent"),
        (NoState, {}, "no-state"),
        (Plain, {"is_other_dataset": True}, "other-dataset"),
    ],
)
def test_a_worker_says_whether_its_data_shards_can_move_and_reads_its_own_in_any_case(
    kind, settings, mobility
):
    worker = Worker(kind, 1, **settings)
    with worker.batches:
        assert worker.batches.mobility == mobility
        assert worker.read(1, 0)[:2] in ([1000, 4000], [1, 4])
