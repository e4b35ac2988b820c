"""Large parameters are copied and compared by several threads."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Slot
from backupsync_worker.tensors import tensor_memory
from backupsync_worker.tensors.tensor_memory import equals_slot, fill, memory_of, owns_storage

MEBIBYTE = 1 << 20
WAIT_SECONDS = 60


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    """Sixteen CPUs, unless the test sets a limit."""
    monkeypatch.setattr(os, "cpu_count", lambda: 16)
    monkeypatch.setattr(tensor_memory, "cpu_limit", lambda: 16)
    tensor_memory._thread_limit.cache_clear()
    yield
    tensor_memory._thread_limit.cache_clear()


def received(size: int) -> tuple[np.ndarray, ChunkedArray]:
    values = np.random.default_rng(0).integers(256, size=size, dtype=np.uint8)
    return values, ChunkedArray(np.array_split(values, 7))


@pytest.mark.parametrize(
    ("size", "cpus", "threads"),
    [(2 * MEBIBYTE - 1, 16, 1), (2 * MEBIBYTE, 16, 2), (8 * MEBIBYTE, 16, 4), (8 * MEBIBYTE, 1.5, 2)],
)
def test_each_mebibyte_gets_a_thread_up_to_four_or_the_cpus(monkeypatch, size, cpus, threads):
    monkeypatch.setattr(tensor_memory, "cpu_limit", lambda: cpus)
    all_have_begun = threading.Barrier(threads)
    copying = set()
    copy_pieces = tensor_memory._copy_pieces

    def copy_together(pieces):
        copying.add(threading.current_thread())
        all_have_begun.wait(WAIT_SECONDS)
        copy_pieces(pieces)

    monkeypatch.setattr(tensor_memory, "_copy_pieces", copy_together)
    values, source = received(size)
    target = np.zeros_like(values)
    fill(source, [(0, target[:1000]), (1000, target[1000:])])
    assert len(copying) == threads
    assert np.array_equal(target, values)


def test_no_thread_is_awaited_that_has_not_begun(monkeypatch):
    may_begin = threading.Event()
    values, source = received(4 * MEBIBYTE)
    target = np.zeros_like(values)
    with ThreadPoolExecutor(1) as executor:
        monkeypatch.setattr(tensor_memory, "_executor", executor)
        blocker = executor.submit(may_begin.wait, WAIT_SECONDS)
        fill(source, [(0, target)])
        assert not blocker.done()
        may_begin.set()
    assert np.array_equal(target, values)


@pytest.mark.parametrize("position", range(0, 4 * MEBIBYTE, MEBIBYTE // 2))
def test_a_difference_is_found_in_any_piece(position):
    values, source = received(4 * MEBIBYTE)
    slot = Slot(TensorEntry("table", "uint8", values.shape, "frozen"), 0, len(values))
    tensor = torch.from_numpy(values.copy())
    assert equals_slot(source, slot, tensor)
    tensor[position] ^= 1
    assert not equals_slot(source, slot, tensor)


def test_the_memory_of_a_tensor_is_no_view_of_it():
    tensor = torch.zeros(3, dtype=torch.uint8)
    memory = memory_of(tensor)
    memory[:] = 7
    assert tensor.tolist() == [7, 7, 7]
    assert owns_storage(tensor) == owns_storage(torch.zeros(1))
    assert len(memory_of(torch.empty(0))) == 0
