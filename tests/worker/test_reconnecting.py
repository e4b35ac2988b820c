"""Reconnecting after a lost connection, and which aggregator the worker follows afterwards."""

from typing import Any

import pytest
import torch
from torch import nn

from backupsync.errors import Refused
from backupsync.protocol.wire.messages import (
    Chunk,
    Commit,
    Evaluated,
    Heartbeat,
    Hello,
    Initial,
    Parameters,
    Proof,
    Ready,
    RefusalCode,
)
from backupsync.protocol.wire.messages import Refused as RefusedMessage
from backupsync_worker.connection.membership import RestartRequired

from .line_training import finish

QUICK: dict[str, Any] = {"workers": 2, "wire": {"heartbeatSeconds": 0.05, "timeoutSeconds": 0.6}}


def test_after_a_cut_connection_the_worker_rejoins_as_the_same_process(aggregator, start):
    worker = start()
    first = aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.disconnect()
    aggregator.open()
    second = aggregator.welcome()
    assert (first.incarnation, first.start) == (second.incarnation, second.start)
    assert aggregator.receive(Ready).holds == -1
    assert aggregator.one_iteration(5, 9)[0].iteration == 5
    finish(aggregator, worker)


def test_a_gradient_in_flight_is_discarded_with_its_connection(aggregator, start, gate):
    worker = start(loss=gate.loss)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    gate.wait_until_reached()
    aggregator.disconnect()
    aggregator.open()
    aggregator.received.clear()
    gate.open()
    aggregator.welcome()
    aggregator.receive(Ready)
    assert not any(isinstance(m, Chunk | Commit) for m in aggregator.received)
    finish(aggregator, worker)


def test_a_connection_unknown_to_the_aggregator_is_closed(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.send(RefusedMessage(RefusalCode.NOT_JOINED, "say HELLO first"))
    aggregator.welcome()
    finish(aggregator, worker)


def test_a_lower_epoch_is_refused_and_a_higher_one_followed(aggregator, start):
    worker = start()
    aggregator.welcome(epoch=4)
    aggregator.receive(Ready)
    aggregator.disconnect()
    aggregator.open()
    aggregator.received.clear()
    aggregator.greet(epoch=3)
    aggregator.receive(Hello)
    assert not any(isinstance(m, Proof) for m in aggregator.received)
    aggregator.welcome(epoch=5)
    assert aggregator.one_iteration(0, 0)[0].epoch == 5
    finish(aggregator, worker)


def test_parameters_and_tickets_of_another_epoch_are_ignored(aggregator, start):
    worker = start()
    aggregator.welcome(epoch=4)
    aggregator.receive(Ready)
    aggregator.epoch = 3
    aggregator.parameters(8)
    aggregator.assign(8, 1)
    aggregator.epoch = 4
    commit, _ = aggregator.one_iteration(2, 6)
    assert (commit.iteration, commit.epoch) == (2, 4)
    finish(aggregator, worker)


def test_a_silent_aggregator_is_probed_and_keeps_its_worker_if_it_answers(aggregator, start):
    worker = start({"aggregation": QUICK})
    aggregator.welcome()
    route = aggregator.route
    for _ in range(3):
        aggregator.greet()
        assert aggregator.route == route
    assert aggregator.one_iteration(0, 0)[0].finite
    finish(aggregator, worker)


def test_an_aggregator_that_writes_a_large_checkpoint_is_waited_for(aggregator, start):
    worker = start({"aggregation": QUICK})
    aggregator.welcome()
    aggregator.receive(Hello)  # the worker probes whether the aggregator still knows it
    route = aggregator.route
    with pytest.raises(pytest.fail.Exception, match=r"no .*Hello"):
        aggregator.receive(Hello, timeout=4 * QUICK["wire"]["timeoutSeconds"])
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    assert aggregator.gradient()[0].finite
    assert aggregator.route == route
    finish(aggregator, worker)


def test_the_worker_rejoins_an_aggregator_that_does_not_answer_the_probe(aggregator, start):
    worker = start({"aggregation": {**QUICK, "wire": {**QUICK["wire"], "stallSeconds": 0.6}}})
    aggregator.welcome()
    route = aggregator.route
    aggregator.receive(Hello)
    assert aggregator.route == route
    aggregator.welcome()
    assert aggregator.route != route
    finish(aggregator, worker)


def test_silence_during_computation_is_not_a_timeout(aggregator, start, gate):
    worker = start({"aggregation": QUICK}, loss=gate.loss)
    aggregator.welcome()
    route = aggregator.route
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    gate.wait_until_reached()
    phases = []
    while phases.count("compute") < 30:
        phases.append(aggregator.receive(Heartbeat).phase)
    gate.open()
    assert aggregator.gradient()[0].finite
    assert aggregator.route == route
    finish(aggregator, worker)


def test_heartbeats_distinguish_a_working_thread_from_a_hung_one(aggregator, start, gate):
    worker = start(loss=gate.loss)
    aggregator.welcome()
    while aggregator.receive(Heartbeat).phase != "waiting":
        pass  # the heartbeat thread may send before the main thread gets that far
    waiting = [aggregator.receive(Heartbeat) for _ in range(3)]
    assert {h.phase for h in waiting} == {"waiting"}
    assert waiting[0].progress < waiting[1].progress < waiting[2].progress
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    gate.wait_until_reached()
    while aggregator.receive(Heartbeat).phase != "compute":
        pass
    standing = [aggregator.receive(Heartbeat) for _ in range(3)]
    assert len({h.progress for h in standing}) == 1
    gate.open()
    aggregator.gradient()
    finish(aggregator, worker)


def test_being_fenced_on_a_connection_ends_the_worker(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.send(RefusedMessage(RefusalCode.DUPLICATE, "start 1 has joined"))
    with pytest.raises(Refused, match="start 1 has joined"):
        worker.join()


def test_one_rejected_message_does_not_end_the_worker(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.send(RefusedMessage(RefusalCode.MALFORMED, "no examples"))
    assert aggregator.one_iteration(0, 1)[0].ticket == 1
    finish(aggregator, worker)


def test_a_leave_just_before_a_disconnect_is_processed(aggregator, start, gate):
    worker = start(loss=gate.loss)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    gate.wait_until_reached()
    aggregator.dismiss("suspended")
    aggregator.disconnect()
    gate.open()
    worker.join()
    assert worker.session.exit_code == 0
    aggregator.open()


def test_a_trained_worker_does_not_send_its_parameters_as_the_initial_ones(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    aggregator.receive(Ready)
    aggregator.disconnect()
    aggregator.open()
    aggregator.received.clear()
    aggregator.welcome(epoch=2, send_initial=True)
    with pytest.raises(RestartRequired):
        worker.join()
    assert not any(isinstance(m, Initial) for m in aggregator.received)


def test_frozen_tensors_are_resent_on_a_new_connection(aggregator, start):
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.Linear(2, 1))
    model[0].requires_grad_(False)
    worker = start(model=model)
    aggregator.welcome()
    aggregator.parameters(0, section="frozen")
    aggregator.one_iteration(0, 0)
    aggregator.receive(Ready)
    aggregator.disconnect()
    aggregator.open()
    aggregator.welcome()
    ones = torch.zeros(16)
    ones[:4] = 1.0
    aggregator.parameters(0, ones.numpy().tobytes(), section="frozen")
    aggregator.one_iteration(0, 1)
    assert torch.equal(model[0].weight, torch.ones(2, 2))
    finish(aggregator, worker)


def test_parameters_cut_off_half_way_are_not_used(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.receive(Ready)
    total = aggregator.schema.section_bytes(aggregator.schema.moving)
    aggregator.send(Parameters(1, 0, "moving", 0, total), bytes(total // 2))
    aggregator.assign(0, 0)
    assert [aggregator.receive((Ready, Commit, Evaluated)).holds for _ in range(3)] == [-1] * 3
    aggregator.parameters(0)
    assert aggregator.gradient()[0].iteration == 0
    finish(aggregator, worker)
