"""A job warns of a dataset that its reads change or seed, and not of caches or random augmentation."""

import threading
from itertools import chain, count, cycle, repeat

import pytest
from message_facts import mentions
from training_cases.changing_datasets import (
    Boxes,
    Cached,
    FlippedBoxes,
    FlippedByEntropy,
    LazyGenerator,
    LazyMasking,
    NoiseFromEntropy,
    Rows,
    ScaledBoxes,
    train_epoch,
)

from backupsync.analysis.data_comparison import DataComparison
from backupsync_worker.checks.dataset_checks import fingerprints_of_copy
from backupsync_worker.data.readers import MapReader


def reasons_of(warnings):
    return {reason for reason, _, _ in warnings}


def locked_boxes():
    dataset = Boxes()
    dataset.lock = threading.Lock()
    return dataset


@pytest.mark.parametrize("create", [Boxes, ScaledBoxes, FlippedBoxes, locked_boxes])
def test_writes_to_some_examples_fail_the_job(create):
    _, warnings = train_epoch(create)
    assert reasons_of(warnings) == {"WrongData"}
    _, fact, remedy = warnings[0]
    assert mentions(fact, "in place")
    assert mentions(remedy, "copy")


@pytest.mark.parametrize("create", [Rows, Cached, FlippedByEntropy, NoiseFromEntropy])
def test_caches_and_augmentation_give_no_warning(create):
    _, warnings = train_epoch(create, workers=8)
    assert warnings == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("create", "expected", "workers"),
    [
        (Boxes, {"SameMiniBatches"}, 1),
        (Boxes, {"WrongData"}, 2),
        (NoiseFromEntropy, set(), 1),
        (NoiseFromEntropy, set(), 2),
    ],
)
def test_the_same_holds_with_loader_processes_and_one_worker_gets_a_warning(create, expected, workers):
    _, warnings = train_epoch(create, loader_processes=1, workers=workers)
    assert reasons_of(warnings) == expected


def test_equal_datasets_agree_whichever_indices_each_process_compares():
    """The indices depend on the dataset's length, and a different length has a message of its own."""
    comparison = DataComparison()
    for sender, indices in [("process 0", (0, 1, 2, 3)), ("process 1", (3, 2, 1, 0))]:
        messages = fingerprints_of_copy(MapReader(Rows(), 1), indices)
        assert [comparison.add(sender, message) for message in messages] == [None] * 4


class Scripted(Rows):
    """Each example but the first has these values, after two that differ."""

    def __init__(self, create_values):
        self.values = [repeat(0), *(chain([-1, -2], create_values()) for _ in range(3))]
        self.lock = threading.Lock()

    def value(self, index):
        return next(self.values[index])


@pytest.mark.parametrize(
    ("create_values", "expected"),
    [
        (count, 2),
        (lambda: cycle([0, 1]), 2),
        (lambda: chain([3, 2, 1], repeat(0)), 2),
        (lambda: chain([2, 1], repeat(0)), 0),
        (lambda: chain([3, 2, 1, 0, 0, 4], repeat(0)), 0),
        (lambda: chain([0, 1] * 7, [0], repeat(0)), 0),
    ],
    ids=["grows", "alternates", "settles", "rare noise", "frequent noise", "a coin"],
)
def test_only_two_examples_are_reported_and_only_if_chance_does_not_explain_them(create_values, expected):
    assert len(fingerprints_of_copy(MapReader(Scripted(create_values), 1), (0, 1, 2, 3))) == expected


LOADER_PROCESSES = [0, pytest.param(1, marks=pytest.mark.integration)]


@pytest.mark.parametrize("loader_processes", LOADER_PROCESSES)
@pytest.mark.parametrize("seed", [42, "drawn", None])
@pytest.mark.parametrize("kind", ["python", "numpy", "legacy", "torch"])
def test_a_generator_that_the_first_read_creates_follows_the_ticket(kind, seed, loader_processes):
    values, warnings = train_epoch(lambda: LazyGenerator(kind, seed), loader_processes=loader_processes)
    assert warnings == []
    drawn = list(filter(None, values.values()))
    assert len(set(drawn)) == len(drawn)
    assert train_epoch(lambda: LazyGenerator(kind, seed), workers=1)[0] == values


@pytest.mark.parametrize("loader_processes", LOADER_PROCESSES)
def test_a_seeded_generator_that_collate_creates_follows_the_ticket(loader_processes):
    values, warnings = train_epoch(Rows, create_collate=LazyMasking, loader_processes=loader_processes)
    assert warnings == []
    assert len(set(values.values())) == len(values)
    assert train_epoch(Rows, create_collate=LazyMasking, workers=1)[0] == values
