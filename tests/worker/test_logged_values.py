"""`log()` reports the mean over the micro-batches of a gradient, and nothing from dropped gradients."""

import math
import threading

import pytest
import torch
from message_facts import mentions
from torch import nn

from backupsync.analysis.best_and_mean_metrics import mean_of
from backupsync.protocol.wire.messages import Abandoned, Noticed, Outcome, Ready, Stale, Verdict
from backupsync_worker.telemetry.logged_values import LoggedValues

from .line_training import TRAINING, finish, line_data, square


@pytest.fixture
def logging_worker(start, aggregator):
    """Start a worker with four micro-batches; `before` and `after` map a step to the values to log."""

    def run(before=lambda _: {}, after=lambda _: {}, weights=(None,) * 4):
        def body(session):
            model = session.attach(nn.Linear(2, 1), line_data())
            session.log(outside=1)
            for step in session:
                session.log(**before(step))
                session.push(square(model, session.batch()), weights[step.micro_batch])
                session.log(**after(step))

        worker = start({"training": TRAINING | {"accumulate": 4}}, body=body)
        aggregator.welcome()
        return worker

    return run


def test_micro_batches_are_weighted_like_their_losses(aggregator, logging_worker):
    worker = logging_worker(lambda step: {"x": [1, math.nan, 3, 10][step.micro_batch]}, weights=(6, 0, 3, 1))
    assert aggregator.one_iteration(0, 0)[0].metrics == {"outside": 1, "x": 2.5}
    finish(aggregator, worker)
    assert not aggregator.received_of("noticed")


def test_a_name_is_averaged_over_the_micro_batches_that_give_it_a_number(aggregator, logging_worker):
    values = [{"some": 1, "odd": 2, "lr": 0.1}, {"odd": math.nan, "lr": 0.1}, {"some": 2, "lr": 0.1}, {}]
    worker = logging_worker(lambda step: values[step.micro_batch])
    assert aggregator.one_iteration(0, 0)[0].metrics == {"outside": 1, "some": 1.5, "odd": 2, "lr": 0.1}
    (noticed,) = (message for message in aggregator.received if isinstance(message, Noticed))
    assert mentions(noticed.fact, "NaN", "odd")
    finish(aggregator, worker)


def test_values_logged_after_push_arrive_with_the_next_accepted_gradient(aggregator, logging_worker):
    worker = logging_worker(after=lambda step: {"x": 10 * step.ticket + step.micro_batch})
    sent = []
    for ticket, outcome in enumerate(["dropped", "accepted", "dropped", "accepted", "accepted"]):
        sent.append(aggregator.one_iteration(ticket, ticket)[0].metrics)
        aggregator.send(Verdict(ticket, ticket, Outcome(outcome)))
    assert sent == [{"outside": 1}, {"outside": 1}, {"x": 11.5}, {"x": 11.5}, {"x": 31.5}]
    finish(aggregator, worker)


def test_a_value_logged_after_push_keeps_the_weight_of_its_own_gradient(aggregator, logging_worker):
    weights = [1, 2, 3, 4]
    worker = logging_worker(lambda _: {"early": 1}, lambda _: {"late": 1}, weights)
    aggregator.one_iteration(0, 0)
    weights[0] = 11
    commit, _ = aggregator.one_iteration(1, 1)
    assert (commit.weight, commit.metric_weights) == (20, {"late": 10})
    finish(aggregator, worker)


def test_an_abandoned_gradient_leaves_no_values_behind(aggregator, logging_worker):
    def before(step):
        if step[1:] == (0, 2):
            aggregator_has_enough.wait()
            while not worker.session._member.inbox.is_stale(worker.session.steps._task.assign):
                worker.session._member.poll()
        return {f"ticket{step.ticket}": 1, "x": step.ticket}

    aggregator_has_enough = threading.Barrier(2)
    worker = logging_worker(before, after=lambda step: {"after": step.ticket})
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    aggregator_has_enough.wait()
    aggregator.send(Stale(0))
    aggregator.receive(Abandoned)
    assert aggregator.one_iteration(1, 1)[0].metrics == {"outside": 1, "ticket1": 1, "x": 1}
    finish(aggregator, worker)


@pytest.mark.parametrize("finished", [[0, 1], [0], [1]])
def test_a_gradient_that_is_abandoned_after_some_processes_have_finished_it_changes_no_values(finished):
    processes = [LoggedValues(print, lambda *_: None) for _ in range(2)]

    def compute(number, ticket):
        (logged := processes[number]).begin_pass(first=True)
        logged.pushed(8)
        log = logged.take(ticket)
        logged.append({"value": 10 * ticket + number})
        logged.flush()
        return log

    def send(ticket):
        logs = [compute(number, ticket) for number in range(2)]
        for logged in processes:
            logged.prune(logs[0])
        return processes[0].means(logs, previous_accepted=True).get("value")

    assert [send(1), send(2)] == [None, 10.5]
    for number in finished:
        compute(number, 3)
    assert [send(4), send(5)] == [20.5, 40.5]
    assert compute(1, 6).after_push.keys() == {4, 5}


def test_a_loss_that_is_compiled_as_one_graph_can_log(aggregator, start):
    def body(session):
        @torch.compile(backend="eager", fullgraph=True)
        def loss(model, batch):
            session.log(copy=(value := square(model, batch)))
            return value

        model = session.attach(nn.Linear(2, 1), line_data())
        for _ in session:
            session.push(loss(model, session.batch()))

    worker = start({"training": TRAINING | {"accumulate": 4}}, body=body)
    aggregator.welcome()
    for iteration in range(3):  # more calls than torch allows recompilations
        commit, _ = aggregator.one_iteration(iteration, iteration)
        assert commit.metrics == {"copy": pytest.approx(commit.loss)}
    finish(aggregator, worker)


def test_a_weight_of_zero_counts_only_where_nothing_else_does():
    assert mean_of([{"a": 1, "b": 5}, {"a": 3}, {"a": 7}], [0, 3, 1]) == {"a": 4, "b": 5}
