"""Training code left over from plain PyTorch is refused, or does not affect the result."""

from contextlib import suppress

import pytest
import torch
from torch import nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Noticed, Ready
from backupsync.runtime.exit_codes import Exit
from backupsync_worker.tensors.model_checks import name_of

from ..line_training import TRAINING, finish, line_data, square


@pytest.fixture
def gradient_of(aggregator, start):
    """Run two iterations of a loop; return the last gradient and the warnings."""

    def run(loop, training=None, **more):
        torch.manual_seed(0)
        model = nn.Linear(2, 1)

        def body(session):
            session.attach(model, line_data())
            loop(session, model)

        worker = start({"training": TRAINING | (training or {}), **more}, model=model, body=body)
        aggregator.welcome()
        aggregator.received.clear()
        aggregator.one_iteration(0, 0)
        gradient = aggregator.one_iteration(1, 1)[1]
        finish(aggregator, worker)
        return gradient, [m.reason for m in aggregator.received if isinstance(m, Noticed)]

    return run


def clean(session, model):
    for _ in session:
        session.push(square(model, session.batch()))


def old(session, model):
    """A loop that keeps all the usual PyTorch training calls."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.1)
    scaler = torch.amp.GradScaler("cpu")
    for _ in session:
        optimizer.zero_grad()
        with torch.autocast("cpu", enabled=False):
            loss = square(model, session.batch())
        session.push(scaler.scale(loss))
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()


@pytest.mark.parametrize("accumulate", [1, 4])
def test_an_unconverted_loop_that_equals_the_manifest_gives_the_same_gradient(gradient_of, accumulate):
    training = {
        "accumulate": accumulate,
        "optimizer": {"lr": 0.1, "momentum": 0.9},
        "schedule": {"name": "StepLR", "step_size": 2},
        "clipMeanNorm": 1.0,
    }
    expected, warnings = gradient_of(clean, training)
    assert warnings == []
    found, warnings = gradient_of(old, training)
    assert found == expected
    assert warnings == []


def test_a_refusal_that_the_loop_catches_still_ends_it(aggregator, start):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        for _ in session:
            with suppress(Exception):
                session.push(square(model, session.batch()))
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)

    worker = start(model=model, body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError, match="clipMeanNorm"):
        worker.join()


def test_a_loss_divided_for_accumulation_is_reported(gradient_of):
    def loop(session, model):
        for _ in session:
            session.push(square(model, session.batch()) / 4)

    assert gradient_of(loop, {"accumulate": 4})[1] == ["LossDividedTwice"]
    assert gradient_of(loop, {"accumulate": 2})[1] == []


def test_a_tensor_outside_the_model_that_gets_a_gradient_is_reported(gradient_of):
    prompt = torch.zeros(4, 1, requires_grad=True)

    def loop(session, model):
        for _ in session:
            session.push(square(model, session.batch()) + prompt.sum())

    assert gradient_of(loop)[1] == ["TensorNotTrained"]


class Wrapper(nn.Module):
    def __getattr__(self, name):
        return getattr(self.wrapped, name)


@pytest.mark.parametrize("kind", [nn.Linear, Wrapper])
def test_a_tensor_is_named_although_the_process_has_an_uninitialized_module(kind):
    head = nn.Sequential(nn.Linear(2, 1))
    _left_by_a_failed_deepcopy = kind.__new__(kind)
    assert name_of(head[0].bias) == "parameter '0.bias'"


def test_an_optimizer_of_another_model_is_not_reported(gradient_of):
    critic = nn.Linear(2, 1)
    before = critic.weight.detach().clone()

    def loop(session, model):
        optimizer = torch.optim.SGD(critic.parameters(), lr=0.1)
        for _ in session:
            batch = session.batch()
            square(critic, batch).backward()
            nn.utils.clip_grad_norm_(critic.parameters(), 1.0)
            optimizer.step()
            session.push(square(model, batch))

    assert gradient_of(loop)[1] == []
    assert not torch.equal(critic.weight, before)


def with_closure(session, model):
    optimizer = torch.optim.LBFGS(model.parameters())
    for _ in session:
        optimizer.step(lambda: square(model, session.batch()))


def with_own_backward(session, model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in session:
        square(model, session.batch()).backward()
        optimizer.step()


@pytest.mark.parametrize("loop", [with_closure, with_own_backward])
def test_a_step_that_would_change_one_worker_alone_is_refused(aggregator, start, loop):
    model = nn.Linear(2, 1)

    def body(session):
        session.attach(model, line_data())
        loop(session, model)

    worker = start(model=model, body=body)
    aggregator.welcome()
    aggregator.receive(Ready)
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError, match=r"step\(\): would change the model's parameters"):
        worker.join()


@pytest.mark.parametrize("line", ["d.init_process_group('gloo')", "os.environ['LOCAL_RANK']"])
def test_a_program_that_expects_torchrun_is_told_its_options(spawn, tmp_path, line):
    text = f"import os, torch.distributed as d, backupsync_worker\n{line}\n"
    (tmp_path / "group.py").write_text(text)
    worker = spawn({"program": {"script": "group.py"}})
    assert worker.wait() == Exit.BAD_INPUT
    assert "remove init_process_group()" in worker.output
    assert "spec.program.ddp: true" in worker.output
    assert "group.py, line 2" in worker.output
