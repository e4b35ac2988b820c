"""What the body of a training loop may do, and the errors for everything else."""

import contextlib

import pytest
import torch
from torch import nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Goodbye, Ready
from backupsync.protocol.wire.quantization import decode_gradient
from backupsync.spec import WireSpec

from .line_training import TRAINING, finish, line_data, square


def test_with_accumulation_every_pass_of_the_loop_is_one_micro_batch(aggregator, start):
    worker = start({"training": TRAINING | {"accumulate": 4}})
    aggregator.welcome()
    commit, _ = aggregator.one_iteration(2, 9)
    assert commit.examples == 4
    finish(aggregator, worker)
    assert [(s.iteration, s.ticket, s.micro_batch) for s in worker.steps] == [(2, 9, i) for i in range(4)]


def test_one_pass_may_push_every_micro_batch_itself(aggregator, start):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        for _ in session:
            session.push(square(model, session.batch()))
            session.push(square(model, session.batch()))

    worker = start({"training": TRAINING | {"accumulate": 2}}, body=body, model=model)
    aggregator.welcome()
    assert aggregator.one_iteration(0, 0)[0].examples == 4
    finish(aggregator, worker)


def test_data_given_with_batch_is_used_from_then_on(aggregator, start):
    model, dataset = nn.Linear(2, 1), line_data()

    def body(session):
        session.attach(model)
        for _ in session:
            session.push(square(model, session.batch(dataset)))

    worker = start(body=body, model=model)
    aggregator.welcome()
    assert aggregator.receive(Ready).batches_per_epoch is None
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    assert aggregator.gradient()[0].examples == 4
    assert aggregator.receive(Ready).batches_per_epoch == 8
    finish(aggregator, worker)


def test_a_loop_may_use_its_own_batches(aggregator, start):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model)
        for _ in session:
            session.push(model(torch.ones(4, 2)).sum())

    worker = start(body=body, model=model)
    aggregator.welcome()
    assert aggregator.one_iteration(0, 0)[0].examples == 4
    finish(aggregator, worker)


def test_each_tensor_of_an_int8_gradient_has_its_own_scale(aggregator, start):
    wire = {"compression": "Int8", "heartbeatSeconds": 0.05}
    worker = start(
        {"aggregation": {"workers": 1, "wire": wire}}, loss=lambda m, _: m.weight.sum() + 1e-6 * m.bias.sum()
    )
    aggregator.welcome()
    _, payload = aggregator.one_iteration(0, 0)
    values = decode_gradient(WireSpec(compression="Int8"), payload, (1, 2))
    assert memoryview(values).cast("f").tolist() == pytest.approx([1e-6, 1, 1], rel=0.01)
    finish(aggregator, worker)


def test_logged_values_are_sent_with_the_next_complete_gradient(aggregator, start):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        for step in session:
            session.log(before=torch.tensor(step.iteration))
            session.push(square(model, session.batch()))
            session.log(after=True)

    worker = start(body=body, model=model)
    aggregator.welcome()
    assert aggregator.one_iteration(1, 0)[0].metrics == {"before": 1.0}
    assert aggregator.one_iteration(2, 1)[0].metrics == {"before": 2.0, "after": 1.0}
    finish(aggregator, worker)


@pytest.mark.parametrize("value", ["high", None, [1.0], torch.ones(2)])
def test_only_numbers_can_be_logged(aggregator, start, value):
    worker = start(body=lambda session: session.log(accuracy=value))
    with pytest.raises(ProgramError, match=r"accuracy.*single number"):
        worker.join()


def test_more_than_64_names_cannot_be_logged(aggregator, start):
    worker = start(body=lambda session: session.log(**{f"m{i}": i for i in range(65)}))
    with pytest.raises(ProgramError, match="at most 64"):
        worker.join()


def test_autocast_is_on_in_the_body_and_off_in_backward_and_after(aggregator, start):
    seen = []
    worker = start(
        {"training": TRAINING | {"autocast": "bfloat16"}},
        loss=lambda model, batch: (seen.append(model(batch[0]).dtype), square(model, batch))[1],
    )
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    finish(aggregator, worker)
    assert seen == [torch.bfloat16]
    assert not torch.is_autocast_enabled("cpu")


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda s: list(s), "before attach"),
        (lambda s: s.push(torch.ones(())), "outside the loop"),
        (lambda s: s.batch(), "outside the loop"),
    ],
)
def test_calls_out_of_order_are_errors(aggregator, start, body, message):
    worker = start(body=body)
    with pytest.raises(ProgramError, match=message):
        worker.join()


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda session, model: session.batch(), "without session.push"),
        (lambda session, model: [session.batch(), session.batch()], "batch\\(\\) was called 2 times"),
        (lambda session, model: session.push(1.0), "must be a tensor"),
        (lambda session, model: session.push(model(session.batch()[0])), "must be one floating-point number"),
        (lambda session, model: session.push(torch.ones(())), "does not depend on a trainable parameter"),
    ],
)
def test_misuse_within_the_loop_gives_a_clear_error(aggregator, start, misuse, message):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        for _ in session:
            misuse(session, model)

    worker = start(body=body, model=model)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError, match=message):
        worker.join()


def test_a_job_that_counts_epochs_needs_its_data_when_it_joins(aggregator, start):
    training = {k: v for k, v in TRAINING.items() if k != "iterations"} | {"epochs": 2}
    worker = start({"training": training}, body=lambda session: session.attach(nn.Linear(2, 1)))
    with pytest.raises(ProgramError, match=r"spec.training.epochs.*pass the dataset to attach"):
        worker.join()


def test_a_model_on_the_meta_device_is_refused_with_the_tensor_name(aggregator, start):
    worker = start(body=lambda session: session.attach(nn.Linear(2, 1, device="meta"), line_data()))
    with pytest.raises(ProgramError, match="'weight': is on the meta device"):
        worker.join()


def test_a_session_trains_one_model(aggregator, start):
    def body(session):
        session.attach(nn.Linear(2, 1), line_data())
        session.attach(nn.Linear(2, 1), line_data())

    worker = start(body=body)
    aggregator.welcome()
    with pytest.raises(ProgramError, match="attach\\(\\) was called twice"):
        worker.join()


def test_a_loop_that_raises_says_goodbye_with_the_reason(aggregator, start):
    def loss(model, batch):
        raise ValueError("no such column")

    worker = start(loss=loss)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    assert aggregator.receive(Goodbye, allow_ended=True).reason == "ValueError: no such column"
    with pytest.raises(ValueError, match="no such column"):
        worker.join()


def test_a_second_push_after_the_gradient_was_sent_is_an_error(aggregator, start):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        for _ in session:
            batch = session.batch()
            session.push(square(model, batch))
            session.push(model(batch[0]).square().mean())

    worker = start(body=body, model=model)
    aggregator.welcome()
    aggregator.one_iteration(0, 0)
    with pytest.raises(ProgramError, match="add up the losses"):
        worker.join()


def test_an_error_of_push_that_the_program_swallows_still_ends_it(aggregator, start):
    """Else the worker would wait for ever for a ticket that it has not answered."""
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        for _ in session:
            with contextlib.suppress(Exception):
                session.push({"loss": square(model, session.batch())})

    worker = start(body=body, model=model)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError, match="is a dict"):
        worker.join()
