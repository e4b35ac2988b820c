"""`groupByLength` sorts windows of the shuffled order, wherever batches and steps begin."""

import numpy as np
import pytest
import torch
from message_facts import mentions

from backupsync.errors import ProgramError
from backupsync.protocol.batch_ranges import LengthGrouping
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.length_groups import read_lengths, window_bounds
from backupsync_worker.data.order import EpochOrder

BATCH = 8
STEP = 8 * BATCH
GROUPING = LengthGrouping(50 * STEP, BATCH)
LENGTHS = np.random.default_rng(0).lognormal(6, 0.8, 20_003).round()


def grouped(lengths=LENGTHS, grouping=GROUPING, kind="list"):
    order = EpochOrder(len(lengths), seed=0, kind=kind)
    order.group_by(lengths, grouping)
    return order


def padded(indices, size):
    """Return the length to which each run of `size` examples is padded."""
    return LENGTHS[indices[: len(indices) // size * size]].reshape(-1, size).max(axis=1)


@pytest.mark.parametrize("kind", ["list", "keyed"])
@pytest.mark.parametrize("examples", [1, 7, 8, 9, 16, 25, 3200, 6401, 20_003])
def test_pieces_of_any_size_have_every_example_once(examples, kind):
    order = grouped(LENGTHS[:examples], kind=kind)
    whole = order.indices(1, 0, examples)
    assert sorted(whole) == list(range(examples))
    pieces = [order.indices(1, start, min(start + 77, examples)) for start in range(0, examples, 77)]
    assert [index for piece in pieces for index in piece] == whole


def test_the_order_is_the_one_that_checkpoints_depend_on():
    shuffled = EpochOrder(11, seed=0).indices(0, 0, 11)
    lengths = np.zeros(11)
    lengths[shuffled] = [1, 3, 3, 2, 9, 5, 7, 7, 6, 8, 0]
    order = grouped(lengths, LengthGrouping(8, 2)).indices(0, 0, 11)
    assert [shuffled.index(index) for index in order] == [4, 5, 1, 2, 3, 0, 8, 6, 7, 9, 10]


def test_a_batch_has_little_padding():
    indices = grouped().indices(0, 0, len(LENGTHS))
    assert padded(indices, BATCH).mean() < 1.04 * LENGTHS.mean()


@pytest.mark.parametrize("shift", [0, BATCH, 3 * BATCH, 7 * BATCH + 1])
def test_the_batches_of_a_step_are_alike_wherever_it_begins(shift):
    indices = grouped().indices_in(((shift, 2 * len(LENGTHS)),))
    shuffled = EpochOrder(len(LENGTHS), seed=0).indices(0, 0, len(LENGTHS))
    assert padded(indices, STEP).mean() < 1.3 * LENGTHS.mean() < 0.3 * padded(shuffled, STEP).mean()


def test_the_first_batch_is_the_longest_of_its_window():
    end = window_bounds(len(LENGTHS), GROUPING)[1]
    window = EpochOrder(len(LENGTHS), seed=0).indices(0, 0, end)
    assert LENGTHS[grouped().indices(0, 0, BATCH)].tolist() == sorted(LENGTHS[window], reverse=True)[:BATCH]


def test_a_dataset_that_fits_into_a_window_has_other_batches_in_every_epoch():
    order = grouped(LENGTHS[:400])
    first, second = (
        {frozenset(order.indices(e, at, at + BATCH)) for at in range(0, 400, BATCH)} for e in (0, 1)
    )
    assert len(first & second) <= 1


def test_drop_last_drops_the_examples_that_it_would_drop_without_grouping():
    def trained(**settings):
        loader = LoaderSpec(drop_last=True)
        batches = Batches(range(103), BATCH, seed=0, loader=loader, lengths=LENGTHS[:103])
        batches.set_order("list", **settings)
        return [index for ticket in range(batches.batches_per_epoch) for index in batches.indices(ticket)]

    assert trained(grouping=GROUPING) != trained()
    assert set(trained(grouping=GROUPING)) == set(trained())


@pytest.mark.parametrize(
    "returned",
    [[3, 1, 2], (3.0, 1, 2), np.array([3, 1, 2], np.uint8), torch.tensor([3, 1, 2]), iter([3, 1, 2])],
    ids=["list", "tuple", "array", "tensor", "iterator"],
)
def test_lengths_may_be_any_sequence_of_numbers(returned):
    assert read_lengths(lambda _: returned, "abc").tolist() == [3, 1, 2]


@pytest.mark.parametrize(
    ("returned", "fact"),
    [
        (None, "a NoneType"),
        (3, "not a list of numbers"),
        ({0: 3, 1: 1, 2: 2}, "a dict"),
        ({3, 1, 2}, "a set"),
        (["3", "1", "2"], "not a list of numbers"),
        ([[1, 2], [1], [1]], "not a list of numbers"),
        (torch.ones(3, 2), "a Tensor"),
        ([3, 1], "2 numbers, but the dataset has 3 examples"),
        ([3, -1, 2], "-1 for example 1"),
        ([3, 1, float("nan")], "nan for example 2"),
    ],
)
def test_anything_else_is_refused(returned, fact):
    with pytest.raises(ProgramError) as caught:
        read_lengths(lambda _: returned, "abc")
    assert mentions(str(caught.value), "lengths(dataset)", fact, "one number for each example")
