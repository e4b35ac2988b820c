"""Late work is abandoned at the next check, unless its ticket is marked to run to the end."""

import torch
from torch import nn

from backupsync.protocol.wire.messages import Abandoned, Chunk, Commit, Goodbye, Heartbeat, Ready, Stale

from .line_training import TRAINING, finish
from .scripted_aggregator import DEADLINE


def reach_the_gate(aggregator, gate, to_the_end=False, ticket=7):
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, ticket, to_the_end=to_the_end)
    gate.wait_until_reached()


def test_a_stale_batch_is_abandoned_before_backward(aggregator, start, gate):
    worker = start(loss=gate.loss)
    reach_the_gate(aggregator, gate)
    gate.await_delivery = lambda: worker.session._member.wait(DEADLINE)
    aggregator.send(Stale(0))
    gate.open()
    abandoned = aggregator.receive((Abandoned, Chunk, Commit))
    assert isinstance(abandoned, Abandoned)
    assert (abandoned.iteration, abandoned.ticket) == (0, 7)
    assert abandoned.timing.compute > 0
    assert aggregator.one_iteration(1, 8)[0].ticket == 8
    finish(aggregator, worker)


def test_a_batch_marked_to_the_end_is_still_committed(aggregator, start, gate):
    worker = start(loss=gate.loss)
    reach_the_gate(aggregator, gate, to_the_end=True)
    aggregator.send(Stale(0))
    gate.open()
    commit, gradient = aggregator.gradient()
    assert (commit.ticket, len(gradient)) == (7, 12)
    finish(aggregator, worker)


def test_a_stale_message_for_an_earlier_iteration_has_no_effect(aggregator, start, gate):
    worker = start(loss=gate.loss)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(5)
    aggregator.assign(5, 7)
    gate.wait_until_reached()
    aggregator.send(Stale(4))
    gate.open()
    assert aggregator.gradient()[0].iteration == 5
    finish(aggregator, worker)


def test_a_ticket_that_is_stale_before_it_starts_is_abandoned_at_once(aggregator, start):
    worker = start()
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.assign(0, 7)
    aggregator.send(Stale(0))
    assert aggregator.receive(Abandoned).ticket == 7
    finish(aggregator, worker)
    assert worker.steps == []


def test_a_stale_batch_is_abandoned_between_micro_batches(aggregator, start, gate):
    worker = start({"training": TRAINING | {"accumulate": 4}}, loss=gate.loss)
    reach_the_gate(aggregator, gate)
    gate.await_delivery = lambda: worker.session._member.wait(DEADLINE)
    aggregator.send(Stale(0))
    gate.open()
    aggregator.receive(Abandoned)
    finish(aggregator, worker)
    assert [s.micro_batch for s in worker.steps] == [0]


class Deep(nn.Module):
    """Two layers; notifies the test during backward once the upper layer's gradient is final."""

    def __init__(self, warnings):
        super().__init__()
        self.lower, self.upper, self.warnings = nn.Linear(64, 64), nn.Linear(64, 64), warnings

    def forward(self, x):
        hidden = self.lower(x)
        if hidden.requires_grad:
            hidden.register_hook(self.on_backward)
        return self.upper(hidden)

    def on_backward(self, _):
        self.warnings()


def test_a_stale_batch_is_abandoned_in_the_middle_of_backward(aggregator, start, gate):
    model = Deep(lambda: gate.loss(nn.Linear(2, 1), (torch.ones(1, 2), torch.ones(1))))
    worker = start(model=model, dataset=[torch.ones(64)] * 8, loss=lambda m, batch: m(batch).sum())
    reach_the_gate(aggregator, gate)
    gate.await_delivery = lambda: worker.session._member.wait(DEADLINE)
    aggregator.receive(Chunk)
    aggregator.send(Stale(0))
    gate.open()
    ended = aggregator.receive((Abandoned, Commit))
    assert isinstance(ended, Abandoned)
    assert all(p.grad is None for p in model.parameters())
    commit, gradient = aggregator.one_iteration(1, 1)
    assert len(gradient) == 2 * (64 * 64 + 64) * 4
    assert commit.finite
    finish(aggregator, worker)


def test_a_leave_message_ends_even_a_batch_marked_to_the_end(aggregator, start, gate):
    worker = start(loss=gate.loss)
    reach_the_gate(aggregator, gate, to_the_end=True)
    gate.await_delivery = lambda: worker.session._member.wait(DEADLINE)
    aggregator.dismiss("restart")
    gate.open()
    worker.join()
    assert worker.session.exit_code == 75
    assert not any(isinstance(m, Commit) for m in aggregator.received)


def test_a_request_to_stop_ends_the_batch_and_says_goodbye(aggregator, start, gate):
    worker = start(loss=gate.loss)
    reach_the_gate(aggregator, gate)
    worker.stop.requested = True
    gate.open()
    assert isinstance(aggregator.receive((Goodbye, Commit), allow_ended=True), Goodbye)
    worker.join()
    assert worker.session.exit_code == 0


def test_the_loop_body_continues_after_its_batch_was_abandoned(aggregator, start, gate):
    model, after = nn.Linear(2, 1), []

    def body(session):
        session.attach(model, [(torch.ones(2), torch.ones(1))] * 8)
        for _ in session:
            session.push(gate.loss(model, session.batch()))
            session.push(gate.loss(model, session.batch()) if not after else torch.ones(()))
            after.append(1)

    worker = start({"training": TRAINING | {"accumulate": 2}}, body=body, model=model)
    reach_the_gate(aggregator, gate)
    gate.await_delivery = lambda: worker.session._member.wait(DEADLINE)
    aggregator.send(Stale(0))
    gate.open()
    aggregator.receive(Abandoned)
    finish(aggregator, worker)
    assert after == [1]


class TestInjectedSlowness:
    """Injected step time acts like real slowness, and ends when the batch becomes stale."""

    def spec(self, **rest):
        return {"seed": 1, **rest}

    def test_a_step_takes_at_least_the_injected_time(self, aggregator, start):
        worker = start(injection=self.spec(stepSeconds=0.2))
        aggregator.welcome()
        commit, _ = aggregator.one_iteration(0, 0)
        assert commit.timing.injected == 0.2
        assert commit.timing.compute + commit.timing.data + commit.timing.push >= 0.2
        finish(aggregator, worker)

    def test_a_factor_stretches_the_measured_step_time(self, aggregator, start):
        rules = [{"kind": "Persistent", "factor": 3.0, "ranks": [1]}]
        worker = start(injection=self.spec(rules=rules))
        aggregator.welcome()
        commit, _ = aggregator.one_iteration(0, 0)
        assert commit.timing.injected > 0
        assert commit.timing.compute >= 0.6 * commit.timing.injected
        finish(aggregator, worker)

    def test_a_hog_burns_the_cpu_instead_of_sleeping(self, aggregator, start):
        worker = start(injection=self.spec(stepSeconds=0.2, resource="Cpu"))
        aggregator.welcome()
        commit, _ = aggregator.one_iteration(0, 0)
        assert commit.timing.cpu >= 0.1 * commit.timing.injected, "a sleeping worker would use almost no CPU"
        finish(aggregator, worker)

    def test_an_injected_wait_for_a_stale_batch_ends_without_backward(self, aggregator, start):
        worker = start(injection=self.spec(stepSeconds=3600))
        aggregator.welcome()
        aggregator.receive(Ready)
        aggregator.parameters(0)
        aggregator.assign(0, 7)
        aggregator.send(Stale(0))
        assert isinstance(aggregator.receive((Abandoned, Chunk)), Abandoned)
        worker.stop.requested = True
        worker.join()

    def test_heartbeats_continue_during_a_slow_step(self, aggregator, start):
        worker = start(injection=self.spec(stepSeconds=3600))
        aggregator.welcome()
        aggregator.receive(Ready)
        aggregator.parameters(0)
        aggregator.assign(0, 7)
        beats = []
        while len(beats) < 5:
            beat = aggregator.receive(Heartbeat)
            beats += [beat] if beat.phase == "compute" else []
        assert beats[0].progress < beats[-1].progress
        worker.stop.requested = True
        worker.join()
