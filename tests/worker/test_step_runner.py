"""Training through `begin_step`, `backward` and `end_step`, without the session's loop."""

import pytest
import torch
from torch import nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Abandoned, Ready
from backupsync_worker.training.gradient_task import TaskPhase

from .line_training import TRAINING, finish, line_data, square


def loss_and_weight(session, model, batch, weighted):
    loss = square(model, batch)
    session.log(loss=loss)
    return loss, (1 + batch[1].sum() if weighted else None)


def train_with_loop(session, model, weighted):
    for _ in session:
        session.push(*loss_and_weight(session, model, session.batch(), weighted))


def train_with_calls(session, model, weighted):
    steps = session.steps
    while steps.begin_step() is not None:
        steps.backward(*loss_and_weight(session, model, steps.batch(), weighted))
        steps.end_step()


@pytest.mark.parametrize(
    ("changes", "weighted"), [({}, False), ({"accumulate": 2}, True), ({"autocast": "bfloat16"}, False)]
)
def test_the_three_calls_train_to_the_same_bits_as_the_loop(aggregator, start, changes, weighted):
    def run(train):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(2, 8, bias=False), nn.Dropout(0.5))
        parameters = model[0].weight.detach().flatten().clone()

        def body(session):
            train(session, session.attach(model, line_data()), weighted)

        worker = start({"training": TRAINING | changes}, model=model, body=body)
        aggregator.welcome()
        history = []
        for iteration in range(5):
            aggregator.receive(Ready)
            aggregator.parameters(iteration, parameters.numpy().tobytes())
            aggregator.assign(iteration, iteration)
            commit, gradient = aggregator.gradient()
            parameters -= 1e-4 * torch.frombuffer(bytearray(gradient), dtype=torch.float32)
            history.append((parameters.numpy().tobytes(), commit.loss, commit.weight, commit.metrics))
        finish(aggregator, worker)
        assert worker.session.succeeded
        return history

    expected = run(train_with_loop)
    assert len({parameters for parameters, *_ in expected}) == 5
    assert run(train_with_calls) == expected


def test_calls_out_of_order_are_errors_and_the_ticket_is_returned(aggregator, start):
    def body(session):
        session.attach(nn.Linear(2, 1), line_data())
        steps = session.steps
        with pytest.raises(ProgramError, match=r"backward\(\) was called outside"):
            steps.backward(torch.zeros(()))
        assert steps.begin_step().ticket == 3
        with pytest.raises(ProgramError, match="ended without"):
            steps.end_step()
        assert steps.begin_step() is None

    worker = start(body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 3)
    assert aggregator.receive(Abandoned).ticket == 3
    finish(aggregator, worker)


def test_a_task_computes_until_its_last_micro_batch_is_sent(aggregator, start):
    phases = []

    def body(session):
        model = session.attach(nn.Linear(2, 1), line_data())
        for _ in session:
            session.push(square(model, session.batch()))
            phases.append(session.steps.current_task("push").phase)

    worker = start({"training": TRAINING | {"accumulate": 2}}, body=body)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    finish(aggregator, worker)
    assert phases == [TaskPhase.COMPUTING, TaskPhase.SENT]


def test_a_failed_task_raises_again_although_the_program_caught_its_error(aggregator, start):
    def body(session):
        session.attach(nn.Linear(2, 1), line_data())
        steps = session.steps
        steps.begin_step()
        with pytest.raises(ProgramError) as from_backward:
            steps.backward(torch.zeros(()))
        assert steps.current_task("backward").phase is TaskPhase.FAILED
        with pytest.raises(ProgramError) as from_end_step:
            steps.end_step()
        assert from_end_step.value is from_backward.value
        session.close()

    worker = start(body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 3)
    worker.join()
