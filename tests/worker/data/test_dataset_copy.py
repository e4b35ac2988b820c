"""The reads of a job's checks do not change what it trains on."""

import threading

import numpy as np
import pytest
import torch
from training_cases.changing_datasets import EXAMPLES, Boxes, BoxesTogether, Rows, train_epoch

from backupsync_worker.data.dataset_copy import MAX_ARRAY_BYTES, MAX_INSTANCES, MAX_PICKLE_BYTES, read_copy

FIRST_READS = {index: 7 * (index % 2) for index in range(EXAMPLES)}


@pytest.mark.parametrize("kind", [Boxes, BoxesTogether])
@pytest.mark.parametrize("convert", [np.array, torch.tensor, list, lambda box: np.array(box)])
def test_a_dataset_that_writes_in_place_gives_its_first_reads(kind, convert):
    def create():
        dataset = kind(convert)
        dataset.transform = convert
        return dataset

    values, _ = train_epoch(create)
    assert values == FIRST_READS


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Boxes, BoxesTogether])
def test_it_gives_its_first_reads_in_a_loader_process_too(kind):
    values, _ = train_epoch(kind, loader_processes=1, workers=1)
    assert values == FIRST_READS


class DeletesItsFiles:
    def __del__(self):
        pass


class LeavesOutItsFiles:
    def __getstate__(self):
        return {}


@pytest.mark.parametrize(
    "create_member",
    [
        threading.Lock,
        DeletesItsFiles,
        LeavesOutItsFiles,
        lambda: bytes(MAX_PICKLE_BYTES + 1),
        lambda: [np.empty(MAX_ARRAY_BYTES // 2 + 1, np.uint8) for _ in range(2)],
        lambda: torch.zeros(1).expand(2**40),
        lambda: [Rows() for _ in range(MAX_INSTANCES)],
    ],
    ids=["lock", "__del__", "__getstate__", "large pickle", "large arrays", "large view", "many objects"],
)
def test_a_dataset_that_cannot_be_copied_safely_is_read_itself(create_member):
    dataset = Rows()
    assert not read_copy(dataset, lambda copy: copy is dataset)
    dataset.member = create_member()
    assert read_copy(dataset, lambda copy: copy is dataset)


def test_a_copy_that_refers_to_itself_closes_its_files_after_the_read():
    closed = []

    class File:
        def __del__(self):
            closed.append(True)

    dataset = Rows()
    dataset.read = dataset.value
    read_copy(dataset, lambda copy: setattr(copy, "file", File()))
    assert closed == [True]
