"""`restoring` undoes a call's changes to the program's objects, or refuses to begin."""

import queue
import random
import threading
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from backupsync_worker.tensors import saved_state
from backupsync_worker.tensors.saved_state import COPIED_BYTES, CannotRestoreError, restoring

calls = 0


@pytest.fixture(autouse=True)
def _no_threads_of_other_tests(monkeypatch):
    earlier = {thread.ident for thread in threading.enumerate()}
    read = saved_state.read_stacks
    monkeypatch.setattr(
        saved_state, "read_stacks", lambda: {key: one for key, one in read().items() if key not in earlier}
    )


@dataclass(slots=True)
class Slotted:
    count: int = 0


def test_containers_attributes_and_variables_are_restored():
    count = 0

    def change():
        global calls
        nonlocal count
        calls += 1
        count += 1

    containers = [[1], {1}, deque([1], 1), Counter(a=1), OrderedDict(a=1, b=2)]
    program = SimpleNamespace(containers=containers, slotted=Slotted(), change=change)
    before = repr(program)
    with restoring({"program": program}, ()):
        change()
        containers[0].append(2)
        containers[1].clear()
        containers[2].append(2)
        containers[3]["a"] += 1
        containers[4].move_to_end("a")
        program.slotted.count += 1
        program.added = 1
    assert (repr(program), calls, count) == (before, 0, 0)


def test_generators_draw_the_same_numbers_afterwards():
    own = [random.Random(1), np.random.default_rng(1), torch.Generator()]

    def draw():
        in_torch = torch.rand(1), torch.rand(1, generator=own[2])
        return random.random(), np.random.random(), own[0].random(), own[1].random(), in_torch

    with restoring({"own": own}, ()):
        first = draw()
    assert draw() == first


def test_tensors_get_back_their_values_memory_and_gradients():
    model = nn.BatchNorm1d(2)
    model.grown = torch.ones(2)
    model.replaced = torch.ones(2)
    model.array = np.ones(2)
    with restoring({"model": model}, ()):
        model(torch.randn(4, 2)).sum().backward()
        model.grown.resize_(1000).zero_()
        model.replaced.data = torch.zeros(3)
        model.array += 1
    assert model.running_var.tolist() == model.grown.tolist() == model.replaced.tolist() == [1, 1]
    assert model.array.tolist() == [1, 1]
    assert model.weight.grad is None


@pytest.mark.parametrize(
    "write",
    [
        lambda bank: bank.data.add_(1),
        lambda bank: bank.__setitem__(5, 1),
        lambda bank: bank[:8].__iadd__(1),
        lambda bank: torch._foreach_add_([bank], 1),
        lambda bank: torch.add(bank, 1, out=bank),
    ],
)
def test_a_large_tensor_is_copied_when_it_is_written(write):
    bank = torch.zeros(COPIED_BYTES + 1, dtype=torch.uint8)
    with restoring({"banks": [bank]}, ()):
        write(bank)
        assert bank[5] == 1
    assert bank[5] == 0


def test_large_data_is_not_copied_and_cannot_be_written():
    data = np.zeros(100 << 20, np.uint8)
    with restoring({"data": [data]}, ()), pytest.raises(ValueError, match="read-only"):
        data[0] = 1
    assert data.flags.writeable


def test_a_librarys_scheduler_is_restored():
    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=1.0)
    program = SimpleNamespace(schedule=torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5))
    with restoring({"program": program}, ()):
        optimizer.step()
        program.schedule.step()
    assert (program.schedule.last_epoch, optimizer.param_groups[0]["lr"]) == (0, 1.0)


def test_an_object_that_a_library_shares_with_its_threads_is_left_alone():
    program = SimpleNamespace(batches=queue.Queue())
    with restoring({"program": program}, ()):
        program.batches.put(1)
    assert program.batches.get_nowait() == 1


def test_a_running_thread_of_the_program_is_refused():
    started = threading.Event()
    done = threading.Event()

    def work():
        started.set()
        done.wait()

    thread = threading.Thread(target=work)
    thread.start()
    started.wait()
    try:
        with pytest.raises(CannotRestoreError, match="test_saved_state"), restoring({}, ()):
            pass
    finally:
        done.set()
        thread.join()
