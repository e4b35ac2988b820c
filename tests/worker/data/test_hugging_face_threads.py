"""A Hugging Face stream that filters at random before its shuffle has the same examples in every worker."""

import random
import threading

import numpy as np
import pytest
import torch

from .test_stream_states import Worker

datasets = pytest.importorskip("datasets", reason="datasets is not installed")

ROWS = 1200


def files():
    return datasets.Dataset.from_dict({"row": range(ROWS)}).to_iterable_dataset(num_shards=3)


def is_kept_by_numpy(_):
    return np.random.uniform() < 0.9


class KeptByTorch:
    def __call__(self, _):
        return bool(torch.rand(()) < 0.9)


def shuffled(stream):
    return stream.shuffle(1, buffer_size=100)


class BuildsItInEachPass(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(shuffled(files().filter(is_kept_by_numpy)))


STREAMS = {
    "python": lambda: shuffled(files().filter(lambda _: random.random() < 0.9)),
    "numpy": lambda: shuffled(files().filter(is_kept_by_numpy)),
    "torch": lambda: shuffled(files().filter(KeptByTorch())),
    "column": lambda: shuffled(files().map(lambda _: {"u": random.random()}).filter(lambda x: x["u"] < 0.9)),
    "wrapper": BuildsItInEachPass,
}


@pytest.mark.parametrize("name", STREAMS)
def test_workers_keep_the_same_rows_once_each(name):
    first, second = (Worker(STREAMS[name](), passes=1) for _ in range(2))
    batches = first.read(0)
    assert second.read(0) == batches
    rows = [row for batch in batches for row in batch]
    assert len(rows) == len(set(rows)) == pytest.approx(0.9 * ROWS, rel=0.05)


def test_a_stream_that_draws_no_random_numbers_keeps_its_threads():
    threads = set()

    def is_kept(example):
        threads.add(threading.get_ident())
        return example["row"] % 2

    Worker(files().filter(is_kept).shuffle(1, buffer_size=100)).read(0, 1)
    assert threads - {threading.get_ident()}
