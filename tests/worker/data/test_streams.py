"""Streams by ticket: every worker reads the same mini-batches, in any order of assignment."""

import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import ChainDataset, IterableDataset

from backupsync.errors import ProgramError
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches, EndOfData
from backupsync_worker.data.streams import stream_cache, stream_reader


class Counting(IterableDataset):
    def __init__(self, end: int) -> None:
        self.end = end

    def __iter__(self) -> Iterator[Any]:
        return iter(range(self.end))


class Shuffled(Counting):
    """Shuffles with the global generators, as most streams do, and with its own stateful one."""

    def __init__(self, end: int) -> None:
        super().__init__(end)
        self.own = torch.Generator().manual_seed(7)

    def __iter__(self) -> Iterator[Any]:
        order = torch.randperm(self.end).tolist()
        random.shuffle(order)
        for number in np.random.permutation(order).tolist():
            torch.rand(1, generator=self.own)
            yield number


class Epochs(Counting):
    """A stream with `set_epoch`."""

    epoch = -1

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[Any]:
        return iter(range(100 * self.epoch, 100 * self.epoch + self.end))


class Shares(Counting):
    """Reads only its own shard."""

    def shard(self, rank: int, total: int) -> "Shares":
        share = Shares(self.end)
        share.numbers = range(rank, self.end, total)
        return share

    def __iter__(self) -> Iterator[Any]:
        return iter(self.numbers)


def read(batches: Batches, ticket: int) -> list[Any]:
    (micro,) = batches.get(ticket)
    return micro.data.tolist()


def until_the_end(batches: Batches, first: int = 0) -> list[list[Any]]:
    mini_batches: list[list[Any]] = []
    with pytest.raises(EndOfData):
        while len(mini_batches) < 1000:
            mini_batches.append(read(batches, first + len(mini_batches)))
    return mini_batches


def flat(mini_batches: list[list[Any]]) -> list[Any]:
    return [number for mini_batch in mini_batches for number in mini_batch]


# ---- passes ----------------------------------------------------------------------------------------------


class KeepsItsPosition(Counting):
    position = 0

    def __iter__(self) -> Iterator[Any]:
        while self.position < self.end:
            self.position += 1
            yield self.position


class ShardKeepsItsPosition(Counting):
    def shard(self, rank: int, total: int) -> KeepsItsPosition:
        return KeepsItsPosition(self.end)


def ending_of(stream: Any, passes: int) -> str:
    batches = Batches(stream, 3, seed=1, passes=passes, reading="first")
    end = len(until_the_end(batches))
    with pytest.raises(EndOfData) as raised:
        batches.get(end)
    return raised.value.ending


@pytest.mark.parametrize("passes", [2, 3])
@pytest.mark.parametrize("kind", [KeepsItsPosition, ShardKeepsItsPosition])
def test_a_stream_whose_later_pass_is_empty_cannot_restart(kind, passes):
    assert ending_of(kind(6), passes) == "no-restart"


@pytest.mark.parametrize(
    ("kind", "length", "passes"), [(Counting, 6, 3), (Counting, 0, 2), (KeepsItsPosition, 6, 1)]
)
def test_the_end_of_the_last_pass_and_an_empty_stream_are_the_end_of_the_data(kind, length, passes):
    assert ending_of(kind(length), passes) == "data"


def test_a_stream_is_read_as_often_as_there_are_epochs_with_a_short_mini_batch_at_the_end_of_each():
    assert until_the_end(Batches(Counting(5), 3, seed=1, passes=2)) == [[0, 1, 2], [3, 4]] * 2


def test_the_short_mini_batches_can_be_left_out_of_every_pass():
    loader = LoaderSpec(drop_last=True)
    assert until_the_end(Batches(Counting(5), 3, seed=1, passes=3, loader=loader)) == [[0, 1, 2]] * 3


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("steps", [2, 4, 16])
def test_local_steps_read_the_same_mini_batches_of_a_stream_as_single_ones(steps, drop_last):
    given = {"seed": 1, "passes": 2, "loader": LoaderSpec(drop_last=drop_last)}
    local, tickets = Batches(Counting(23), 3, steps=steps, **given), []
    with pytest.raises(EndOfData):
        while len(tickets) < 100:
            tickets.append([micro.data.tolist() for micro in local.get(len(tickets))])
    assert flat(tickets) == until_the_end(Batches(Counting(23), 3, **given))


def test_a_shuffling_stream_has_a_different_order_in_every_epoch():
    mini_batches = until_the_end(Batches(Shuffled(40), 10, seed=1, passes=3))
    passes = [flat(mini_batches[n : n + 4]) for n in (0, 4, 8)]
    assert [sorted(one) for one in passes] == [list(range(40))] * 3
    assert len({tuple(one) for one in passes}) == 3


def test_set_epoch_is_called_on_a_stream_that_has_it():
    assert until_the_end(Batches(Epochs(2), 2, seed=1, passes=3)) == [[0, 1], [100, 101], [200, 201]]


@pytest.mark.parametrize("passes", [1, 1000])
def test_an_empty_stream_ends_at_once(passes):
    assert until_the_end(Batches(Counting(0), 3, seed=1, passes=passes)) == []


def test_chained_streams_act_as_one():
    chained = ChainDataset([Counting(2), Counting(3)])
    assert flat(until_the_end(Batches(chained, 2, seed=1, passes=2))) == [0, 1, 0, 1, 2] * 2


# ---- any worker can read it ------------------------------------------------------------------------------


def test_workers_that_come_and_go_share_a_shuffled_stream_without_repeating_or_skipping():
    workers = [Batches(Shuffled(50), 3, seed=1, rank=rank, total=3, passes=2) for rank in range(3)]
    draw, seen = random.Random(0), []
    for ticket in range(34):
        if ticket == 20:
            workers[1] = Batches(Shuffled(50), 3, seed=1, rank=1, total=3, passes=2)
        seen += read(draw.choice(workers), ticket)
    assert sorted(seen) == sorted([*range(50), *range(50)])
    for worker in workers:
        with pytest.raises(EndOfData):
            worker.get(34)


@pytest.mark.parametrize("kept", [0, 1 << 20])
def test_a_mini_batch_that_another_worker_was_late_with_is_the_same_here(monkeypatch, kept):
    expected = until_the_end(Batches(Shuffled(40), 4, seed=1, passes=2))
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", kept)
    batches = Batches(Shuffled(40), 4, seed=1, passes=2)
    order = [9, 4, 5, 10, 19, 12, 2, 0, 18, 19]
    assert [read(batches, ticket) for ticket in order] == [expected[ticket] for ticket in order]


def test_examples_that_collate_modifies_are_intact_when_read_again():
    class Rows(Counting):
        def __iter__(self):
            return iter([{"text": "a", "length": 1}, {"text": "bc", "length": 2}])

    def collate(rows):
        return torch.tensor([len(row.pop("text")) for row in rows])

    batches = Batches(Rows(2), 2, seed=1, collate=collate)
    assert read(batches, 0) == read(batches, 0) == [1, 2]


def test_reading_far_ahead_reports_progress(monkeypatch):
    monkeypatch.setattr(stream_reader, "PROGRESS_SECONDS", 0.0)
    steps: list[None] = []
    batches = Batches(Counting(100), 2, seed=1, progress=lambda: steps.append(None))
    assert read(batches, 30) == [60, 61]
    assert len(steps) == 30


# ---- streams that shard themselves -----------------------------------------------------------------------


def test_a_shard_is_read_in_every_epoch():
    shares = [until_the_end(Batches(Shares(7), 2, seed=1, rank=r, total=2, passes=2)) for r in range(2)]
    assert shares == [[[0, 2], [4, 6]] * 2, [[1, 3], [5]] * 2]


def test_a_worker_rereads_dropped_mini_batches_of_its_shard():
    batches = Batches(Shares(12), 2, seed=1, rank=0, total=2)
    assert [read(batches, 0), read(batches, 2)] == [[0, 2], [4, 6]]
    batches.lost([0, 99])
    assert [read(batches, 5), read(batches, 8)] == [[0, 2], [8, 10]]


def test_a_restarted_worker_resumes_its_shard_approximately():
    reported = []
    batches = Batches(
        Shares(400), 2, seed=1, rank=1, total=4, notice=lambda reason, *_: reported.append(reason)
    )
    assert read(batches, 41) == [1 + 4 * 16, 1 + 4 * 17]
    assert reported == ["ShareTakenOver"]


def test_a_backup_worker_that_joins_late_skips_nothing_of_its_shard():
    assert read(Batches(Shares(400), 2, seed=1, rank=1, total=4, reading="first"), 41) == [1, 5]


def test_in_virtual_time_a_ticket_names_the_same_examples_in_every_process():
    for rank in (0, 1):
        batches = Batches(Shares(400), 2, seed=1, rank=rank, total=4, reading="all")
        assert [read(batches, 41), read(batches, 3)] == [[82, 83], [6, 7]]


# ---- Hugging Face ----------------------------------------------------------------------------------------


def rows_of(shards: list[int]) -> Iterator[dict[str, int]]:
    for shard in shards:
        yield from ({"row": 10 * shard + n} for n in range(10))


@pytest.fixture(scope="module")
def hugging() -> Any:
    return pytest.importorskip("datasets", reason="datasets is not installed")


@pytest.mark.parametrize("shards", [1, 2, 6])
def test_streams_of_hugging_face_are_read_whole_however_many_files_they_have(hugging, shards):
    def stream() -> Any:
        made = hugging.IterableDataset.from_generator(rows_of, gen_kwargs={"shards": list(range(shards))})
        return made.shuffle(seed=3, buffer_size=5)

    workers = [Batches(stream(), 4, seed=1, rank=rank, total=3, passes=2) for rank in range(3)]
    tickets = range(2 * -(-10 * shards // 4))
    seen = [workers[t % 3].get(t)[0].data["row"].tolist() for t in tickets]
    half = len(seen) // 2
    assert sorted(flat(seen[:half])) == sorted(flat(seen[half:])) == list(range(10 * shards))
    assert flat(seen[:half]) != flat(seen[half:]), "should be reshuffled in every epoch"
    with pytest.raises(EndOfData):
        workers[0].get(len(seen))


def test_a_stream_that_the_program_has_split_by_node_is_not_divided_once_more(hugging):
    from datasets.distributed import split_dataset_by_node

    whole = hugging.Dataset.from_dict({"row": list(range(24))}).to_iterable_dataset(num_shards=4)
    parts = [split_dataset_by_node(whole, rank=rank, world_size=2) for rank in range(2)]
    workers = [Batches(part, 3, seed=1, rank=rank, total=2) for rank, part in enumerate(parts)]
    seen = [workers[t % 2].get(t)[0].data["row"].tolist() for t in range(8)]
    assert sorted(flat(seen)) == list(range(24))


def split_stream(hugging, rank, world_size):
    from datasets.distributed import split_dataset_by_node

    whole = hugging.Dataset.from_dict({"row": range(24)}).to_iterable_dataset(num_shards=4)
    return split_dataset_by_node(whole, rank, world_size)


def test_a_stream_that_was_split_for_one_node_is_shared(hugging):
    workers = [Batches(split_stream(hugging, 0, 1), 3, seed=1, rank=rank, total=2) for rank in range(2)]
    for worker in workers:
        worker.begin(job_has_trained=False)
    assert flat([workers[t % 2].get(t)[0].data["row"].tolist() for t in range(8)]) == list(range(24))


@pytest.mark.parametrize(("rank", "world_size"), [(0, 3), (1, 2), (1, 4)])
def test_a_split_for_other_workers_is_refused_by_a_new_job_and_fails_a_running_one(hugging, rank, world_size):
    warnings = []
    stream = split_stream(hugging, rank, world_size)
    batches = Batches(stream, 3, seed=1, rank=1, total=3, notice=lambda *warning: warnings.append(warning))
    with pytest.raises(ProgramError, match=rf"world_size={world_size}.*worker 1 of 3.*shard\("):
        batches.begin(job_has_trained=False)
    batches.begin(job_has_trained=True)
    assert warnings[-1][0] == "WrongData"


class Wrapper(IterableDataset):
    def __init__(self, stream):
        self.stream = stream

    def __iter__(self):
        return iter(self.stream)

    def set_epoch(self, epoch):
        self.stream.set_epoch(epoch)


HOLD_OUT = {
    "skip": lambda stream: stream.shuffle(seed=42, buffer_size=100).skip(20),
    "take": lambda stream: stream.shuffle(seed=42, buffer_size=100).take(80).map(dict),
    "filter": lambda stream: stream.filter(lambda _, index: index >= 20, with_indices=True),
    "wrapped": lambda stream: Wrapper(stream.shuffle(seed=42, buffer_size=100).skip(20)),
    "shuffled afterwards": lambda stream: stream.skip(20).shuffle(seed=42, buffer_size=100),
}


@pytest.mark.parametrize("name", HOLD_OUT)
def test_later_epochs_have_no_example_that_the_first_has_held_out(hugging, name):
    stream = HOLD_OUT[name](hugging.Dataset.from_dict({"row": range(100)}).to_iterable_dataset(num_shards=4))
    plain = [example["row"] for example in stream]
    batches = Batches(stream, 80, seed=1, passes=3)
    epochs = [batches.get(ticket)[0].data["row"].tolist() for ticket in range(3)]
    assert list(map(sorted, epochs)) == [sorted(plain)] * 3
    assert (epochs[1] != epochs[0]) == (name == "shuffled afterwards")


def test_tables_of_hugging_face_give_batches_by_column(hugging):
    table = hugging.Dataset.from_dict({"x": [[n, n + 1] for n in range(10)], "name": list("abcdefghij")})
    batches = Batches(table.with_format("torch"), 4, seed=1)
    micro = [batches.get(ticket)[0].data for ticket in range(3)]
    assert sorted(row[0] for data in micro for row in data["x"].tolist()) == list(range(10))
    assert sorted(name for data in micro for name in data["name"]) == list("abcdefghij")


# ---- iterators that are no generators --------------------------------------------------------------------


class OwnIterator(Counting):
    """Like litdata's streams, it starts over at `iter()`. It also starts over after its end."""

    passes = 0

    def __iter__(self) -> Iterator[Any]:
        self.passes += 1
        self.position = 0
        return self

    def __next__(self) -> int:
        self.position = (self.position + 1) % (self.end + 1)
        if not self.position:
            raise StopIteration
        return self.position - 1

    def shard(self, rank: int, total: int) -> "OwnIterator":
        return self


@pytest.mark.parametrize("reading", ["all", "first"], ids=["shared", "sharded"])
def test_iter_is_called_once_per_pass_and_the_first_stop_iteration_ends_it(reading):
    stream = OwnIterator(5)
    assert until_the_end(Batches(stream, 3, seed=1, passes=2, reading=reading)) == [[0, 1, 2], [3, 4]] * 2
    assert stream.passes == 2


def test_going_back_does_not_disturb_a_stream_that_has_one_position(monkeypatch):
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", 0)
    batches = Batches(OwnIterator(20), 2, seed=1, reading="all")
    assert [read(batches, ticket) for ticket in (5, 1, 6)] == [[10, 11], [2, 3], [12, 13]]
