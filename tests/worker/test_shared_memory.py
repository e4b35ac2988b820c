"""A worker on the aggregator's host exchanges gradients and parameters through shared memory."""

import pytest
import torch
from torch import nn

from backupsync.protocol.wire.messages import Commit, Ready, Region
from backupsync.protocol.wire.shared_memory import SharedMemory

from .line_training import finish, square

PARAMETERS = 128
"""Bytes of the moving section of a Linear(2, 1): two tensors, each at a 64-byte boundary."""


def values(*numbers: float) -> bytes:
    return torch.tensor(numbers).numpy().tobytes()


def shared_parameters(weight: tuple[float, float], bias: float) -> SharedMemory:
    memory = SharedMemory(PARAMETERS)
    memory.data[:8], memory.data[64:68] = values(*weight), values(bias)
    return memory


class WritesWeight:
    """A program that records its weight and then overwrites it."""

    def __init__(self) -> None:
        self.seen: list[list[float]] = []

    def loss(self, model: nn.Module, batch: object) -> torch.Tensor:
        self.seen.append(model.weight.detach().flatten().tolist())
        model.weight.data.clamp_(-0.5, 0.5)
        return square(model, batch)


def test_the_gradient_is_written_to_the_offered_memory(aggregator, start):
    aggregator.memory = SharedMemory(12)
    worker = start()
    aggregator.welcome()
    assert aggregator.receive(Ready).maps
    page = shared_parameters((1.0, 2.0), 3.0)
    aggregator.share_parameters(0, page)
    aggregator.assign(0, 17)
    commit = aggregator.receive(Commit)
    assert commit.written
    gradient = torch.frombuffer(bytearray(aggregator.memory.data), dtype=torch.float32)
    assert commit.norm == pytest.approx(gradient.norm().item())
    assert commit.norm > 0
    finish(aggregator, worker)


def test_parameter_writes_last_only_until_the_next_parameters(aggregator, start):
    aggregator.memory = SharedMemory(12)
    program = WritesWeight()
    worker = start(loss=program.loss)
    aggregator.welcome()
    pages = [shared_parameters((1.0, 2.0), 0.0), shared_parameters((3.0, 4.0), 0.0)]
    for iteration in range(4):
        aggregator.receive(Ready)
        aggregator.share_parameters(iteration, pages[iteration % 2])
        aggregator.assign(iteration, iteration)
        aggregator.receive(Commit)
    assert program.seen == [[1.0, 2.0], [3.0, 4.0]] * 2
    assert pages[0].data[:8] == values(1.0, 2.0), "a program's writes should stay private"
    finish(aggregator, worker)


@pytest.mark.parametrize("shared", [True, False])
def test_parameter_writes_last_only_until_the_next_ticket_of_an_iteration(aggregator, start, shared):
    aggregator.memory = SharedMemory(12) if shared else None
    program = WritesWeight()
    worker = start(loss=program.loss)
    aggregator.welcome()
    aggregator.receive(Ready)
    page = shared_parameters((1.0, 2.0), 0.0)
    if shared:
        aggregator.share_parameters(0, page)
    else:
        aggregator.parameters(0, bytes(page.data))
    for ticket in range(3):
        aggregator.assign(0, ticket)
        aggregator.receive(Commit)
    assert program.seen == [[1.0, 2.0]] * 3
    finish(aggregator, worker)


def test_a_worker_that_cannot_map_memory_is_sent_everything(aggregator, start):
    aggregator.memory = SharedMemory(12)
    aggregator.memory.region = Region("/proc/self/fd/99999", 1, 12)
    worker = start()
    aggregator.welcome()
    assert not aggregator.receive(Ready).maps
    aggregator.parameters(0)
    aggregator.assign(0, 17)
    _, gradient = aggregator.gradient()
    assert len(gradient) == 12
    finish(aggregator, worker)


@pytest.mark.parametrize("gone", [True, False])
def test_a_worker_that_cannot_map_the_parameters_joins_again(aggregator, start, gone):
    """If the memory is gone, so is its aggregator, and the next may share again; otherwise all is sent."""
    aggregator.memory = SharedMemory(12)
    worker = start()
    aggregator.welcome()
    aggregator.receive(Ready)
    elsewhere = SharedMemory(PARAMETERS)
    path = "/proc/self/fd/99999" if gone else elsewhere.region.path
    elsewhere.region = Region(path, 1, PARAMETERS + 1)
    aggregator.share_parameters(0, elsewhere)
    aggregator.welcome()
    assert aggregator.receive(Ready).maps is gone
    finish(aggregator, worker)
