"""A stream with `state_dict` continues near its place, and never in another order than other workers read."""

import random
import re
import threading
from collections import deque
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from message_facts import mentions
from msgspec import msgpack
from torch.utils.data import IterableDataset

from backupsync.protocol.wire.messages import (
    Assign,
    CatchingUp,
    DataShard,
    DataShardBatch,
    DataShardBatchRead,
    DataShardReads,
    StreamState,
)
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches, EndOfData
from backupsync_worker.data.streams import stream_cache, stream_reader, stream_snapshots
from backupsync_worker.data.streams.state_encoding import decode_state, encode_state
from backupsync_worker.data.streams.stream_snapshots import Snapshot
from backupsync_worker.tensors import kept_generators

BATCH = 16
LENGTH = 50 * BATCH
READ: list[int] = []
"""Every example that a stream of this process has read."""


@pytest.fixture(autouse=True)
def snapshots_without_pause(monkeypatch):
    monkeypatch.setattr(stream_snapshots, "FIRST_INTERVAL_SECONDS", 0.0)


class Rows(IterableDataset):
    """Counts its position, and starts over when a pass has ended."""

    position = 0

    def order(self) -> list[int]:
        return list(range(LENGTH))

    def __iter__(self) -> Iterator[Any]:
        order = self.order()
        while self.position < len(order):
            self.position += 1
            READ.append(self.position)
            yield self.example(order[self.position - 1])
        self.end_pass()

    def example(self, row: int) -> int:
        return row

    def end_pass(self) -> None:
        self.position = 0

    def state_dict(self) -> dict[str, Any]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


class Permuted(Rows):
    def order(self):
        return torch.randperm(LENGTH).tolist()


class ShufflesFiles(Rows):
    def order(self):
        size = LENGTH // 4
        return [file * size + row for file in random.sample(range(4), 4) for row in range(size)]


class SavesItsBuffer(Rows):
    def __init__(self):
        self.buffer = list(range(1000, 3000))

    def example(self, row):
        place = random.randrange(len(self.buffer))
        self.buffer[place], row = row, self.buffer[place]
        return row

    def state_dict(self):
        return {"position": self.position, "buffer": list(self.buffer)}


class Filters(Rows):
    def __iter__(self):
        return (row for row in super().__iter__() if random.random() < 0.5)


class Augmented(Rows):
    def example(self, row):
        return 1000 * row + random.randrange(1000)


class CountsEpochs(Rows):
    epoch = 0

    def example(self, row):
        return 1000 * self.epoch + row

    def end_pass(self):
        self.position = 0
        self.epoch += 1

    def state_dict(self):
        return {"position": self.position, "epoch": self.epoch}


class WithLock(Rows):
    def __init__(self):
        self.lock = threading.Lock()
        self.module = random


class KeepsItsStart(Rows):
    """Begins every later pass at the loaded position."""

    start = 0

    def end_pass(self):
        self.position = self.start

    def load_state_dict(self, state):
        self.start = state["position"]
        self.position = self.start


class CountsEpochsAndKeepsItsStart(CountsEpochs):
    start = 0

    def end_pass(self):
        self.position = self.start
        self.epoch += 1

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.start = self.position


class ForgetsItsGenerator(Rows):
    def __init__(self):
        self.generator = random.Random(3)

    def example(self, row):
        return 1000 * row + self.generator.randrange(1000)


class IgnoresItsState(Rows):
    def load_state_dict(self, state):
        pass


class CannotLoad(Rows):
    def load_state_dict(self, state):
        self.position = 7
        raise KeyError("offset")


class Sharded(Rows):
    def shard(self, rank, total):
        return Rows()


class Worker:
    """A worker's mini-batches, with what it tells the job."""

    def __init__(self, dataset: Any, **settings: Any) -> None:
        self.sent: list[Any] = []
        self.warnings: list[tuple[str, str, str]] = []
        self.batches = Batches(
            dataset,
            BATCH,
            seed=1,
            send=self.sent.append,
            notice=lambda *warning: self.warnings.append(warning),
            **{"passes": 2, **settings},
        )

    def read(self, first: int, stop: int = 1000) -> list[list[int]]:
        read = []
        for ticket in range(first, stop):
            try:
                (micro,) = self.batches.get(ticket)
            except EndOfData:
                break
            read.append((micro.data["row"] if isinstance(micro.data, dict) else micro.data).tolist())
        return read

    def state_before(self, ticket: int) -> bytes:
        return [one.data for one in self.sent if isinstance(one, StreamState) and one.first <= ticket][-1]

    def after(self, other: "Worker", ticket: int) -> "Worker":
        return self.assigned(stream_state=other.state_before(ticket))

    def in_shard(self, state: bytes, position: int) -> "Worker":
        """Assign the rest of data shard 0 from `position` on, as the tickets from 0 on."""
        shard = DataShard(0, 2)
        batches = {ticket: DataShardBatch(shard, position + ticket) for ticket in range(1000)}
        return self.assigned(data_shards=DataShardReads(batches=batches, states={0: state}))

    def assigned(self, aggregator: int = 1, iteration: int = 1, **fields: Any) -> "Worker":
        self.batches.stream.continue_from(Assign(aggregator, iteration, 0, (), to_the_end=False, **fields))
        return self


@pytest.mark.parametrize("ticket", [40, 90])
@pytest.mark.parametrize("stream", [Rows, Permuted, Augmented, CountsEpochs, WithLock])
def test_a_new_worker_continues_near_its_ticket_in_the_same_order(stream, ticket):
    first = Worker(stream())
    expected = first.read(0)
    READ.clear()
    second = Worker(stream()).after(first, ticket)
    assert second.read(ticket) == expected[ticket:]
    assert len(READ) <= (100 - ticket + 12) * BATCH
    assert second.warnings == first.warnings == []


@pytest.mark.parametrize("stream", [ShufflesFiles, Filters, SavesItsBuffer])
def test_a_stream_that_draws_its_files_or_its_examples_is_restored_exactly_at_any_place(stream):
    first = Worker(stream(), passes=1)
    expected = first.read(0)
    for ticket in range(5, len(expected), 4):
        second = Worker(stream(), passes=1).after(first, ticket)
        assert (second.read(ticket), second.warnings) == (expected[ticket:], [])


@pytest.mark.parametrize(
    "generator",
    [lambda: np.random, lambda: random.Random(), random.SystemRandom],
    ids=["global", "new", "system"],
)
def test_a_stream_that_draws_both_its_files_and_its_examples_keeps_the_order_of_its_files(generator):
    class Both(Filters):
        def order(self):
            files = [range(start, start + 500) for start in range(0, 2000, 500)]
            generator().shuffle(files)
            return [row for file in files for row in file]

    with kept_generators.KEPT_GENERATORS.enabling():
        first = Worker(Both(), passes=1)
        expected = first.read(0)
        for ticket in range(5, len(expected) - 15, 2):
            assert Worker(Both(), passes=1).after(first, ticket).read(ticket) == expected[ticket:]


def test_a_data_shard_that_restores_inexactly_keeps_the_order_of_its_files():
    class Inexact(ShufflesFiles, ForgetsItsGenerator):
        def shard(self, rank, total):
            return Inexact()

    first = Worker(Inexact(), total=2, passes=1, reading="first")
    expected = np.array(first.read(0)) // 1000
    second = Worker(Inexact(), total=2, passes=1).in_shard(first.state_before(20), 20)
    assert np.array_equal(np.array(second.read(0)) // 1000, expected[20:])


@pytest.mark.parametrize(
    ("stream", "cause"),
    [
        (KeepsItsStart, "next epoch"),
        (CountsEpochsAndKeepsItsStart, "next epoch"),
        (ForgetsItsGenerator, "other examples"),
        (IgnoresItsState, "other examples"),
        (CannotLoad, "KeyError"),
    ],
)
def test_a_stream_that_restores_wrongly_is_read_again_in_the_same_order(stream, cause):
    first = Worker(stream())
    expected = first.read(0)
    second = Worker(stream()).after(first, 40)
    assert second.read(40) == expected[40:]
    ((reason, fact, _),) = second.warnings
    assert reason == "StreamReadAgain"
    assert cause in fact


@pytest.mark.parametrize(
    ("extra", "cause"), [(object(), "object"), (bytes(1 << 20), "limit")], ids=["object", "large"]
)
def test_a_state_that_cannot_be_sent_gives_one_warning(extra, cause):
    class Stream(Rows):
        def state_dict(self):
            return {"position": self.position, "extra": extra}

    worker = Worker(Stream())
    assert len(worker.read(0)) == 100
    ((reason, fact, remedy),) = worker.warnings
    assert reason == "StreamReadAgain"
    assert not any(isinstance(message, StreamState) for message in worker.sent)
    assert "streams.md#libraries" in remedy
    assert cause in fact


def test_a_mini_batch_that_the_cache_has_lost_is_read_from_a_snapshot(monkeypatch):
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 0)
    worker = Worker(Rows())
    expected = worker.read(0, 45)
    READ.clear()
    assert worker.read(40, 45) == expected[40:]
    assert len(READ) <= 12 * BATCH


@pytest.mark.parametrize("extra", [0, bytes(1 << 20)], ids=["no snapshot so early", "an unusable state"])
@pytest.mark.parametrize(("reached", "late"), [(30, 0), (70, 50)])
def test_a_stream_that_keeps_its_position_goes_back_to_the_start(monkeypatch, extra, reached, late):
    class Stream(Rows):
        def state_dict(self):
            return {"position": self.position, "extra": extra}

    expected = Worker(Rows()).read(0)
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 0)
    worker = Worker(Stream())
    worker.read(0, reached)
    assert (
        worker.read(late, late + 2) + worker.read(reached) == expected[late : late + 2] + expected[reached:]
    )


def test_a_state_of_other_mini_batches_is_ignored():
    first = Worker(Rows())
    expected = first.read(0)
    second = Worker(Rows(), loader=LoaderSpec(drop_last=True)).after(first, 40)
    READ.clear()
    assert second.read(40, 41) == expected[40:41]
    assert (len(READ), second.warnings) == (41 * BATCH, [])


def test_a_shard_with_a_state_continues_exactly_and_any_other_warns():
    first = Worker(Sharded(), total=2, reading="first")
    expected = first.read(0)
    assert [one.position for one in first.sent if isinstance(one, DataShardBatchRead)][:3] == [1, 2, 3]
    second = Worker(Sharded(), total=2).in_shard(first.state_before(30), 30)
    READ.clear()
    assert (second.read(0, 1), second.warnings) == (expected[30:31], [])
    assert len(READ) < 25 * BATCH, "it should not read from the start"
    assert second.read(1) == expected[31:]
    ((reason, fact, remedy),) = Worker(Sharded(), total=3).assigned().warnings
    assert reason == "ShareTakenOver"
    assert "the number of workers has changed" in fact
    assert "state_dict" not in remedy


@pytest.mark.parametrize(
    ("aggregator", "iteration", "position", "warnings"),
    [(2, 0, 0, 0), (2, 20, 30, 1), (1, 30, 30, 0)],
    ids=["the start", "a checkpoint", "the same aggregator"],
)
def test_a_worker_that_counts_its_shard_itself_follows_the_job_back_or_warns(
    aggregator, iteration, position, warnings
):
    expected = Worker(Sharded(), total=2, reading="first").read(0, 40)
    worker = Worker(Sharded(), total=2, reading="first").assigned(iteration=30)
    worker.read(0, 30)
    worker.assigned(aggregator, iteration)
    assert worker.read(0, 5) == expected[position : position + 5]
    assert len(worker.warnings) == warnings


def test_the_time_between_snapshots_doubles_up_to_a_limit(monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr(stream_snapshots.time, "monotonic", lambda: len(READ) / BATCH)  # 1 s per mini-batch
    READ.clear()
    worker = Worker(Rows(), passes=8)
    worker.read(0)
    snapshots = [
        msgpack.decode(one.data, type=Snapshot) for one in worker.sent if isinstance(one, StreamState)
    ]
    assert snapshots[0].end <= 4
    assert len(snapshots) < 50
    assert all(later.end - earlier.number <= 32 for earlier, later in pairwise(snapshots))


@pytest.mark.integration
def test_a_loader_process_takes_and_restores_states():
    loader = LoaderSpec(workers=1)
    first = Worker(Rows(), loader=loader)
    with first.batches:
        expected = first.read(0)
    second = Worker(CannotLoad(), loader=loader)
    with second.batches:
        assert second.after(first, 90).read(90) == expected[90:]
    assert "KeyError" in second.warnings[0][1]


def test_states_keep_their_types_without_pickle():
    plain = {
        "python": random.Random(1).getstate(),
        "numpy": np.random.default_rng(1).bit_generator.state,
        (1, "a"): [None, True, 1.5, b"x", {2}, deque([1], 3), -(2**70), ["int", "list"]],
    }
    assert decode_state(encode_state(plain)) == plain
    arrays = [
        torch.Generator().get_state(),
        torch.ones(2, 0),
        torch.tensor(1.5).bfloat16(),
        np.eye(2),
        np.int8(3),
    ]
    decoded = decode_state(encode_state(arrays))
    torch.testing.assert_close(decoded, arrays, rtol=0, atol=0)
    assert list(map(type, decoded)) == list(map(type, arrays))


def test_the_stream_in_the_manual_is_restored(tmp_path):
    page = (Path(__file__).parents[3] / "docs" / "advanced" / "streams.md").read_text(encoding="utf-8")
    names = {"torch": torch}
    exec(re.findall(r"```python\n(class Lines.*?)```", page, re.DOTALL)[0], names)
    path = tmp_path / "lines.txt"
    path.write_text("".join(f"{row}\n" for row in range(LENGTH)))
    first, second = (
        Worker(names["Lines"](path), collate=lambda lines: torch.tensor(list(map(int, lines)))) for _ in "12"
    )
    expected = first.read(0)
    assert (second.after(first, 40).read(40), second.warnings) == (expected[40:], [])


# ---- catching up -----------------------------------------------------------------------------------------


def test_only_a_worker_that_is_far_behind_reports_how_far_it_is(monkeypatch):
    monkeypatch.setattr(stream_reader, "PROGRESS_SECONDS", -1.0)
    worker = Worker(Rows(), total=3)
    worker.read(40, 41)
    worker.read(47, 48)
    reports = [one for one in worker.sent if isinstance(one, CatchingUp)]
    assert reports == [CatchingUp(position, 40) for position in range(1, 41)]


def test_a_slow_restore_counts_as_progress(monkeypatch):
    first = Worker(Rows())
    first.read(0)
    monkeypatch.setattr(stream_reader, "PROGRESS_SECONDS", 0.001)
    monkeypatch.setattr("backupsync_worker.data.streams.stream_progress._SEEK_FACTOR", float("inf"))
    has_progressed = threading.Event()

    class Seeking(Rows):
        def load_state_dict(self, state):
            assert has_progressed.wait(60)
            super().load_state_dict(state)

    second = Worker(Seeking(), progress=has_progressed.set).after(first, 40)
    second.read(40, 41)
    assert second.warnings == []
    assert isinstance(second.sent[0], CatchingUp)


def test_a_prefetch_that_passes_an_awaited_mini_batch_keeps_it(monkeypatch):
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 0)
    monkeypatch.setattr(stream_reader, "PROGRESS_SECONDS", -1.0)
    reader = stream_reader.StreamReader(Rows(), seed=1, batch_size=1)
    assert [reader(1), reader(2), reader(2), reader(1)] == [None, None, [2], [1]]


# ---- Hugging Face ----------------------------------------------------------------------------------------


def hugging_stream(kind: str) -> Any:
    datasets = pytest.importorskip("datasets", reason="datasets is not installed")
    stream = datasets.Dataset.from_dict({"row": range(LENGTH)}).to_iterable_dataset(num_shards=4)
    if kind == "mapped":
        return stream.map(lambda rows: rows, batched=True, batch_size=50).with_format("torch")
    return stream.shuffle(seed=3, buffer_size=40) if kind == "shuffled" else stream


@pytest.mark.parametrize("kind", ["plain", "mapped"])
def test_a_stream_of_hugging_face_is_restored(kind):
    first = Worker(hugging_stream(kind))
    expected = first.read(0)
    unread = hugging_stream(kind)
    before = unread.state_dict()
    second = Worker(unread).after(first, 40)
    assert (second.read(40), second.warnings) == (expected[40:], [])
    assert unread.state_dict() == before


class Wrapper(IterableDataset):
    def __init__(self, stream):
        self.stream = stream

    def __iter__(self):
        return iter(self.stream)

    def state_dict(self):
        return self.stream.state_dict()

    def load_state_dict(self, state):
        self.stream.load_state_dict(state)


@pytest.mark.parametrize("wrap", [Wrapper, lambda stream: stream], ids=["wrapped", "itself"])
def test_a_shuffled_stream_of_hugging_face_is_read_again_with_the_advice_to_shard_it(wrap):
    first = Worker(wrap(hugging_stream("shuffled")))
    expected = first.read(0)
    second = Worker(wrap(hugging_stream("shuffled"))).after(first, 30)
    assert second.read(30) == expected[30:]
    ((reason, _, remedy),) = second.warnings
    assert reason == "StreamReadAgain"
    assert mentions(remedy, "shard(rank, total)")


def test_a_shuffled_shard_of_hugging_face_loses_at_most_its_buffer():
    from datasets.distributed import split_dataset_by_node

    def worker(reading: str) -> Worker:
        shard = split_dataset_by_node(hugging_stream("shuffled"), rank=0, world_size=2)
        return Worker(shard, total=2, passes=1, reading=reading)

    first = worker("first")
    trained = first.read(0, 12)
    second = worker("again").in_shard(first.state_before(12), 12)
    rows = [row for batch in trained + second.read(0) for row in batch]
    assert len(set(rows)) >= LENGTH // 2 - 2 * 40
    assert len(rows) - len(set(rows)) <= 40
    assert [reason for reason, *_ in second.warnings] == ["ShareTakenOver"]


# ---- streams that seed a global generator ----------------------------------------------------------------

GENERATORS = {
    "python": (random.seed, random.random),
    "numpy": (np.random.seed, np.random.rand),
    "torch": (lambda seed: torch.manual_seed(seed), lambda: torch.rand(()).item()),
}


class HoldsOut(Rows):
    """Holds out a fifth of its rows, and jumps to its position after it has set its seed."""

    def __init__(self, generator: str) -> None:
        self.generator = generator

    def __iter__(self):
        seed, draw = GENERATORS[self.generator]
        seed(0)
        return self.rows(draw)

    def rows(self, draw):
        return (row for row in Rows.__iter__(self) if draw() < 0.8)


class ShufflesAndAugments(HoldsOut):
    def rows(self, draw):
        order = sorted(range(LENGTH), key=lambda _: draw())
        return (1000 * order[row] + int(1000 * draw()) for row in Rows.__iter__(self))


class AugmentsPairs(HoldsOut):
    """Puts the random state back, so that an image and its mask get the same numbers."""

    def rows(self, draw):
        for row in super().rows(draw):
            states = random.getstate(), np.random.get_state(), torch.get_rng_state()
            draw()
            random.setstate(states[0])
            np.random.set_state(states[1])
            torch.set_rng_state(states[2])
            yield row


@pytest.mark.parametrize("generator", GENERATORS)
@pytest.mark.parametrize("stream", [HoldsOut, ShufflesAndAugments, AugmentsPairs])
def test_the_seed_of_a_stream_lasts_for_its_pass_and_through_a_restore(stream, generator):
    plain = [batch.tolist() for batch in torch.utils.data.DataLoader(stream(generator), BATCH)] * 2
    first = Worker(stream(generator))
    assert first.read(0) == plain
    READ.clear()
    second = Worker(stream(generator)).after(first, 30)
    assert second.read(30, 31) == plain[30:31]
    assert len(READ) < 25 * BATCH, "it should not read from the start"
    assert second.read(31) == plain[31:]
    assert second.warnings == first.warnings == []


def test_a_stream_that_puts_the_random_state_back_is_seeded_as_any_other():
    class Careful(Augmented):
        def order(self):
            states = random.getstate(), np.random.get_state()
            with torch.random.fork_rng(devices=[]):
                for seed, _ in GENERATORS.values():
                    seed(0)
            random.setstate(states[0])
            np.random.set_state(states[1])
            return super().order()

        def example(self, row):
            return row + sum(draw() for _, draw in GENERATORS.values())

    class Plain(Careful):
        order = Rows.order

    assert Worker(Careful()).read(0) == Worker(Plain()).read(0)
