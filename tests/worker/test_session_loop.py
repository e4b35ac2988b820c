"""One iteration of a worker, as an aggregator sees it."""

import hashlib
import math

import pytest
import torch
from torch import nn
from training_cases.reference_gradient import compute_gradient

from backupsync.protocol.wire.messages import Abandoned, Chunk, Commit, Exhausted, Initial, InitialDone, Ready
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.flat_model import FlatModel

from .line_training import TRAINING, finish, line_data, square


def test_a_worker_joins_computes_pushes_and_leaves(aggregator, start):
    worker = start()
    hello = aggregator.welcome()
    assert (hello.job, hello.rank, hello.attempt, hello.start) == ("uid-1", 1, 0, 0)
    commit, gradient = aggregator.one_iteration(0, 17)
    assert (commit.epoch, commit.attempt, commit.iteration, commit.ticket) == (1, 0, 0, 17)
    assert (commit.examples, commit.finite, commit.scale, commit.absent) == (4, True, 1.0, ())
    assert len(gradient) == 3 * 4
    finish(aggregator, worker)
    assert worker.session.exit_code == 0


def test_the_pushed_gradient_equals_the_computation_that_replay_repeats(aggregator, start):
    model = nn.Sequential(nn.Linear(2, 4), nn.Dropout(0.5), nn.BatchNorm1d(4), nn.Linear(4, 1))
    moving = FlatModel(model, "float32", 4096).initial()[0]
    training = TRAINING | {"accumulate": 2}
    worker = start({"training": training}, model=model)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0, bytes(moving))
    aggregator.assign(0, 5)
    commit, pushed = aggregator.gradient()
    pushed_buffers = aggregator.payload

    flat = FlatModel(model, "float32", 4096)
    flat.load("moving", moving)
    chunks = bytearray()
    batches = Batches(line_data(), 4, 3, micro_batches=2)
    again = compute_gradient(
        flat, lambda batch: square(model, batch), batches.get(5), 3, 5, "None",
        lambda _, chunk: chunks.extend(chunk), lambda: None,
    )  # fmt: skip
    assert bytes(chunks) == pushed
    assert (again.loss, again.norm, again.examples) == (commit.loss, commit.norm, commit.examples)
    assert bytes(flat.buffers()) == pushed_buffers
    finish(aggregator, worker)


def test_the_first_worker_sends_its_initial_state_in_chunks(aggregator, start):
    model = nn.Linear(40, 50)
    expected = FlatModel(model, "float32", 4096).initial()
    worker = start(model=model)
    aggregator.welcome(send_initial=True)
    moving = bytearray()
    while isinstance(message := aggregator.receive((Initial, InitialDone)), Initial):
        assert (message.section, message.offset) == ("moving", len(moving))
        assert len(aggregator.payload) <= 4096
        moving += aggregator.payload
    assert bytes(moving) == bytes(expected[0])
    assert message.digest == hashlib.sha256(bytes(expected[0]) + bytes(expected[1])).digest()
    assert message.batches_per_epoch == 8
    finish(aggregator, worker)


def test_parameters_in_chunks_are_in_the_model_when_the_body_runs(aggregator, start):
    model = nn.Linear(40, 50)
    seen = []
    worker = start(
        model=model,
        dataset=[torch.ones(40)] * 8,
        loss=lambda m, batch: (seen.append(m.weight.detach().clone()), m(batch).sum())[1],
    )
    aggregator.welcome()
    aggregator.receive(Ready)
    total = aggregator.schema.section_bytes(aggregator.schema.moving)
    values = torch.arange(total // 4, dtype=torch.float32).numpy().tobytes()
    aggregator.parameters(3, values, parts=3)
    aggregator.assign(3, 0)
    aggregator.gradient()
    assert torch.equal(seen[0].flatten(), torch.arange(2000, dtype=torch.float32))
    assert aggregator.receive(Ready).holds == 3
    finish(aggregator, worker)


def test_a_frozen_tensor_without_elements_is_not_waited_for(aggregator, start):
    model = nn.Linear(2, 1)
    model.register_parameter("nothing", nn.Parameter(torch.empty(0), requires_grad=False))
    worker = start(model=model)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    aggregator.gradient()
    finish(aggregator, worker)


def test_frozen_tensors_are_awaited_before_the_first_gradient(aggregator, start):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    model[0].requires_grad_(False)
    worker = start(model=model)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    aggregator.receive(Ready)
    aggregator.parameters(0, section="frozen")
    aggregator.gradient()
    assert [type(m) for m in aggregator.received if isinstance(m, Commit | Chunk)] == [Chunk, Commit]
    assert not model[0].weight.any()
    finish(aggregator, worker)


def test_a_second_ticket_of_one_iteration_needs_no_parameters_and_finds_clean_buffers(aggregator, start):
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 1))
    worker = start(model=model)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    aggregator.gradient()
    first = aggregator.payload
    aggregator.assign(0, 0 + 8 * 4)
    aggregator.gradient()
    aggregator.assign(0, 0)
    commit, _ = aggregator.gradient()
    assert commit.ticket == 0
    assert aggregator.payload == first
    finish(aggregator, worker)


def test_the_same_ticket_is_not_computed_twice_in_a_row(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.one_iteration(0, 4)
    aggregator.assign(0, 4)
    aggregator.parameters(1)
    aggregator.assign(1, 5)
    commit, _ = aggregator.gradient()
    assert commit.ticket == 5
    finish(aggregator, worker)


def test_ready_is_repeated_until_it_is_answered(aggregator, start):
    worker = start()
    aggregator.welcome()
    for _ in range(3):
        assert aggregator.receive(Ready).holds == -1
    finish(aggregator, worker)


def test_clipping_is_sent_as_a_scale(aggregator, start):
    worker = start({"training": TRAINING | {"clipNorm": 0.5}})
    aggregator.welcome()
    commit, _ = aggregator.one_iteration(0, 0)
    assert commit.norm > 0.5
    assert commit.scale == pytest.approx(0.5 / commit.norm)
    finish(aggregator, worker)


def test_a_gradient_that_is_not_finite_is_committed_as_such(aggregator, start):
    worker = start(loss=lambda model, batch: square(model, batch) * float("nan"))
    aggregator.welcome()
    commit, _ = aggregator.one_iteration(0, 0)
    assert not commit.finite
    assert math.isnan(commit.loss)
    assert commit.scale == 1.0
    finish(aggregator, worker)


def test_exhausted_data_is_reported_and_the_worker_stays(aggregator, start):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            yield from line_data()[:4]

    spec = {"aggregation": {"workers": 1, "wire": {"heartbeatSeconds": 0.05, "timeoutSeconds": 5}}}
    worker = start(
        spec | {"training": {"epochs": 1, "batchSize": 4, "optimizer": {"lr": 0.1}}}, dataset=Stream(), rank=0
    )
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.receive(Ready)
    aggregator.parameters(1)
    aggregator.assign(1, 1)
    exhausted = aggregator.receive(Exhausted)
    assert (exhausted.iteration, exhausted.ticket) == (1, 1)
    finish(aggregator, worker)
    assert len(worker.steps) == 1


def test_gradients_are_sent_in_bfloat16_when_the_wire_is_bfloat16(aggregator, start):
    wire = {"dtype": "bfloat16", "heartbeatSeconds": 0.05, "timeoutSeconds": 5}
    worker = start({"aggregation": {"workers": 2, "wire": wire}})
    aggregator.welcome()
    assert len(aggregator.one_iteration(0, 0)[1]) == 3 * 2
    finish(aggregator, worker)


def test_abandoned_and_complete_gradients_are_followed_by_ready(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    assert isinstance(aggregator.receive((Ready, Abandoned)), Ready)
    finish(aggregator, worker)
