"""The order of an epoch: a list for small datasets and older jobs, and else a keyed permutation."""

from concurrent.futures import Future

import numpy as np
import pytest
import torch

from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.order import EpochOrder, KeyedPermutation

BILLION = 10**9


def permuted(length, seed=0, epoch=0):
    return KeyedPermutation(length, seed, epoch).indices(0, length)


def chi_squared_per_cell(first, second, length, bins=16):
    """About 1 if both are uniform in `range(length)` and independent."""
    counts, _, _ = np.histogram2d(first, second, bins, [[0, length]] * 2)
    return ((counts - counts.mean()) ** 2 / counts.mean()).mean()


@pytest.mark.parametrize("length", [1, 2, 3, 4, 5, 17, 255, 256, 257, 9973, 10_000, 10_001, 65_537])
def test_the_keyed_permutation_has_every_index_once(length):
    assert sorted(permuted(length)) == list(range(length))


@pytest.mark.parametrize("length", [2**31 + 1, 2**32 + 1, 2**53 + 1, 2**63 - 1])
def test_it_stays_within_a_length_that_overflows_smaller_types(length):
    indices = KeyedPermutation(length, 0, 0).indices(length - 1000, length)
    assert len(set(indices)) == 1000
    assert 0 <= min(indices) < length // 10
    assert length - length // 10 < max(indices) < length


def test_a_place_has_the_same_index_in_any_mini_batch():
    permutation = KeyedPermutation(101, 0, 0)
    assert [index for place in range(101) for index in permutation.indices(place, place + 1)] == permuted(101)


@pytest.mark.parametrize("other", [{"seed": 1}, {"epoch": 1}])
def test_another_seed_or_epoch_gives_an_unrelated_order(other):
    assert chi_squared_per_cell(permuted(50_000), permuted(50_000, **other), 50_000) < 1.4


@pytest.mark.parametrize("distance", [1, 2, 32, 31_623])
def test_the_indices_at_nearby_places_are_unrelated(distance):
    """31,623 is the side of the square, whose rows and columns the network mixes."""
    indices = np.array(KeyedPermutation(BILLION, 0, 0).indices(0, 100_000))
    assert chi_squared_per_cell(indices[:-distance], indices[distance:], BILLION) < 1.4
    assert chi_squared_per_cell(indices[:-distance] % 16, indices[distance:] % 16, 16) < 1.4


def test_every_part_of_an_epoch_draws_from_the_whole_dataset():
    assert chi_squared_per_cell(range(50_000), permuted(50_000), 50_000) < 1.4


def test_two_neighbours_of_a_short_dataset_get_every_pair_of_indices_equally_often():
    pairs = [tuple(KeyedPermutation(16, 0, epoch).indices(0, 2)) for epoch in range(1200)]
    _, counts = np.unique(pairs, axis=0, return_counts=True)
    assert len(counts) >= 16 * 15 - 6
    assert ((counts - 5) ** 2 / 5).mean() < 1.3


def test_both_orders_are_those_that_checkpoints_and_traces_rely_on():
    assert EpochOrder(BILLION, 7, kind="keyed").indices(3, 1000, 1004) == [
        388436961,
        141567856,
        642263887,
        699621902,
    ]
    assert EpochOrder(1000, 7, kind="list").indices(3, 100, 104) == [506, 437, 353, 611]


@pytest.mark.parametrize(
    ("kind", "length", "is_keyed"),
    [
        ("by-size", 10_000_000, False),
        ("by-size", 10_000_001, True),
        ("list", BILLION, False),
        ("keyed", 100, True),
    ],
)
def test_only_a_job_without_a_fixed_order_chooses_by_size(kind, length, is_keyed):
    assert EpochOrder(length, 0, kind=kind).is_keyed is is_keyed


@pytest.mark.parametrize("kind", ["list", "keyed"])
def test_a_range_continues_in_the_next_epoch(kind):
    order = EpochOrder(10, 0, kind=kind)
    expected = order.indices(0, 8, 10) + order.indices(1, 0, 10) + order.indices(2, 0, 1)
    assert order.indices_in(((8, 21), (3, 5))) == expected + order.indices(0, 3, 5)


@pytest.mark.parametrize("length", [3 * 10**7, BILLION, 10**15])
def test_the_first_mini_batch_of_each_epoch_needs_no_list(monkeypatch, length):
    monkeypatch.delattr(torch, "randperm")
    batches = Batches(range(length), batch_size=32, seed=0)
    firsts = [batches.get(epoch * batches.batches_per_epoch)[0].data.tolist() for epoch in range(3)]
    assert len({index for first in firsts for index in first}) == 3 * 32


class InlinePool:
    """Stands in for loader processes, and reads at once."""

    def __init__(self, read, _processes, collate):
        self._read = read
        self._collate = collate

    def submit_whole(self, ticket, tasks, *, is_urgent):
        future = Future()
        future.set_result(self._collate(ticket, list(map(self._read, tasks))))
        return [future]


def test_a_mini_batch_that_was_prefetched_in_another_order_is_read_again(monkeypatch):
    monkeypatch.setattr("backupsync_worker.data.prefetching.LoaderPool", InlinePool)
    batches = Batches(range(100), 4, 0, loader=LoaderSpec(workers=1))
    batches.set_order("keyed")
    batches.get(0, [1])
    batches.set_order("list")
    assert batches.get(1)[0].data.tolist() == Batches(range(100), 4, 0).indices(1)
