"""A dataset's own `__getitems__` gives the batch that it gives a DataLoader."""

import random
from concurrent.futures import Future

import pytest
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, StackDataset, Subset

from backupsync.errors import ProgramError
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.readers import BLOCK, MicroBatchTask, Task
from backupsync_worker.runtime.local_rank import LocalRank


class InlinePool:
    """Stands for any number of loader processes, and records their tasks."""

    tasks: list = []

    def __init__(self, fetch, processes, finish=None):
        self.fetch = fetch
        self.finish = finish
        InlinePool.tasks = []

    def submit(self, task):
        self.tasks.append(task)
        return self.done(self.fetch(task))

    def submit_whole(self, ticket, tasks, *, is_urgent):
        return [self.done(self.finish(ticket, [self.submit(task).result() for task in tasks]))]

    def done(self, value):
        future = Future()
        future.set_result(value)
        return future

    def renew(self, *_):
        return False


@pytest.fixture(autouse=True)
def inline_pool(monkeypatch):
    monkeypatch.setattr("backupsync_worker.data.prefetching.LoaderPool", InlinePool)


class Rows(Dataset):
    def __len__(self):
        return 200

    def __getitem__(self, index):
        return torch.tensor([index])


class OneByOne(Rows):
    def __getitems__(self, indices):
        return [self[index] for index in indices]


class Columns(Rows):
    def __getitems__(self, indices):
        return torch.tensor(indices), torch.zeros(len(indices))


class PadsToLongest(Rows):
    def length(self, index):
        return 1 + index % 7

    def __getitems__(self, indices):
        return list(pad_sequence([torch.full((self.length(i),), i) for i in indices], batch_first=True))


class RarelyLonger(PadsToLongest):
    def length(self, index):
        return 2 if index == 198 else 1


class Centers(Rows):
    def __getitems__(self, indices):
        return [torch.tensor([index - min(indices)]) for index in indices]


class ReusesItsBuffer(Rows):
    def __init__(self):
        self.buffer = torch.zeros(32, dtype=torch.long)

    def __getitems__(self, indices):
        return self.buffer[: len(indices)].copy_(torch.tensor(indices)), torch.zeros(len(indices))


class Augments(Rows):
    def __getitem__(self, index):
        return torch.tensor([index + random.random()])


class AugmentsOneByOne(Augments, OneByOne):
    pass


def first_column(batch):
    return batch[0]


def read(dataset, workers=0, collate=None, **settings):
    batches = Batches(dataset, 32, 1, collate, LoaderSpec(workers=workers), **settings)
    return batches, [[part.data.tolist() for part in batches.get(ticket)] for ticket in range(7)]


@pytest.mark.parametrize("workers", [0, 8])
@pytest.mark.parametrize("micro_batches", [1, 2])
@pytest.mark.parametrize(
    "wrap", [lambda dataset: dataset, lambda dataset: Subset(dataset, range(199, -1, -1))]
)
@pytest.mark.parametrize("kind", [OneByOne, Columns, PadsToLongest, RarelyLonger, Centers, ReusesItsBuffer])
def test_each_micro_batch_is_that_of_a_dataloader(kind, wrap, micro_batches, workers):
    collate = first_column if kind in (Columns, ReusesItsBuffer) else None
    batches, ours = read(wrap(kind()), workers, collate, micro_batches=micro_batches)
    for ticket, parts in enumerate(ours):
        sampler = [part.tolist() for part in torch.tensor(batches.indices(ticket)).chunk(micro_batches)]
        loader = DataLoader(wrap(kind()), batch_sampler=sampler, collate_fn=collate)
        assert parts == [batch.tolist() for batch in loader]


def test_the_processes_of_a_worker_read_only_their_own_micro_batches():
    _, whole = read(Columns(), collate=first_column, micro_batches=2)
    for process in range(2):
        _, own = read(Columns(), collate=first_column, local_rank=LocalRank(process, 2))
        assert own == [[parts[process]] for parts in whole]


@pytest.mark.parametrize(
    ("dataset", "kind"),
    [
        (OneByOne(), Task),
        (AugmentsOneByOne(), Task),
        (Subset(Rows(), range(200)), Task),
        (StackDataset(Rows(), Rows()), Task),
        (Centers(), MicroBatchTask),
    ],
)
def test_loader_processes_share_blocks_wherever_they_give_the_same_batch(dataset, kind):
    Batches(dataset, 32, 1, loader=LoaderSpec(workers=8)).get(0)
    reads = [task for task in InlinePool.tasks if isinstance(task, Task | MicroBatchTask)]
    assert [(type(task), len(task.indices)) for task in reads] == (
        [(Task, BLOCK)] * 4 if kind is Task else [(MicroBatchTask, 32)]
    )


@pytest.mark.parametrize("workers", [0, 1, 8])
def test_augmentation_of_single_examples_keeps_its_random_numbers(workers):
    assert read(AugmentsOneByOne(), workers)[1] == read(Augments())[1]


def test_a_finished_batch_without_a_collate_is_refused_with_the_remedy():
    class Finished(Rows):
        def __getitems__(self, indices):
            return {"x": torch.tensor(indices)}

    with pytest.raises(ProgramError, match=r"__getitems__ has returned a dict.*collate\(self, batch\)"):
        read(Finished())
