"""A worker calls a program's `before_iteration` and `schedule`, and refuses what cannot work."""

import math
from functools import partial

import pytest
import torch
from message_facts import mentions
from torch import nn

from backupsync import ProgramError, current_iteration
from backupsync.protocol.wire.messages import Assign, Commit
from backupsync_worker.main import train
from backupsync_worker.optimizer.description import record_arguments
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.session import _sessions
from backupsync_worker.training.iteration import Iteration, Step
from backupsync_worker.training.iteration_methods import ProgramSchedule

from .line_training import TRAINING, finish, line_data, square


class Line:
    def model(self):
        model = nn.Linear(2, 1)
        model.register_buffer("moved", torch.zeros(1))
        return model

    def dataset(self):
        return line_data()

    def loss(self, model, batch):
        return square(model, batch)


class Scheduled(Line):
    def optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.5)

    def schedule(self, optimizer, step):
        optimizer.param_groups[0]["lr"] *= 1 - step.progress


def run(program, session):
    _sessions.append(session)
    train(session, program)


def compute(aggregator, iteration, ticket):
    """Return the COMMIT message of this ticket, and the sent value of the buffer."""
    aggregator.parameters(iteration)
    aggregator.send(Assign(aggregator.epoch, iteration, ticket, (), to_the_end=False, progress=iteration / 4))
    commit = aggregator.receive(Commit)
    return commit, torch.frombuffer(bytearray(aggregator.payload), dtype=torch.float32)[0].item()


def test_each_gradient_of_an_iteration_has_the_writes_of_one_call(aggregator, start):
    calls = []

    class Moving(Line):
        def before_iteration(self, model, step):
            calls.append(
                (step.iteration, step.progress, current_iteration().progress, torch.is_grad_enabled())
            )
            model.moved += 1 + torch.rand(1)

        def loss(self, model, batch):
            model.moved += 10
            return super().loss(model, batch)

    worker = start(body=partial(run, Moving()))
    aggregator.welcome()
    first, again, following = (compute(aggregator, *ticket)[1] for ticket in ((1, 0), (1, 5), (2, 6)))
    finish(aggregator, worker)
    assert calls == [(1, 0.25, 0.25, False), (2, 0.5, 0.5, False)]
    assert 11 <= first == again < 12
    assert following != first


class WithoutStep(Line):
    def before_iteration(self, model):
        model.moved += 1


def test_a_before_iteration_with_other_arguments_is_refused(start):
    with pytest.raises(ProgramError) as refusal:
        start(body=partial(run, WithoutStep())).join()
    assert mentions(str(refusal.value), "WithoutStep.before_iteration", "(self, model, step)")


class CallingWithoutStep(WithoutStep):
    def loss(self, model, batch):
        self.before_iteration(model)
        return super().loss(model, batch)


class CallingWithStep(Line):
    def before_iteration(self, model, step):
        model.moved += 1

    def loss(self, model, batch):
        self.before_iteration(model, None)
        return super().loss(model, batch)


@pytest.mark.parametrize("program", [CallingWithoutStep, CallingWithStep])
def test_a_before_iteration_that_loss_calls_is_left_to_the_program(aggregator, start, program):
    worker = start(body=partial(run, program()))
    aggregator.welcome()
    assert compute(aggregator, 1, 0)[1] == 1
    finish(aggregator, worker)


def test_the_methods_random_numbers_do_not_change_those_of_loss(aggregator, start):
    drawn = []

    class Drawing(Line):
        def before_iteration(self, model, step):
            torch.rand(step.iteration)

        def loss(self, model, batch):
            drawn.append(torch.rand(()).item())
            return super().loss(model, batch)

    worker = start(body=partial(run, Drawing()))
    aggregator.welcome()
    for iteration, ticket in ((1, 7), (2, 7), (3, 8)):
        compute(aggregator, iteration, ticket)
    finish(aggregator, worker)
    assert drawn[0] == drawn[1] != drawn[2]


def test_a_gradient_carries_the_values_that_the_schedule_has_changed(aggregator, start):
    worker = start({"training": TRAINING | {"optimizer": None}}, body=partial(run, Scheduled()))
    aggregator.welcome()
    sent = [compute(aggregator, iteration, iteration)[0].scheduled for iteration in range(3)]
    finish(aggregator, worker)
    assert sent == [(), ({"lr": 0.375},), ({"lr": 0.25},)]


class Clamping(Line):
    def before_iteration(self, model, step):
        model.bias.clamp_(max=1)


@pytest.mark.parametrize(
    ("program", "optimizer", "method"),
    [(Clamping, TRAINING["optimizer"], "before_iteration()"), (Scheduled, None, "schedule()")],
)
def test_mode_async_is_refused(start, program, optimizer, method):
    spec = {"aggregation": {"workers": 2, "mode": "Async"}, "training": TRAINING | {"optimizer": optimizer}}
    with pytest.raises(ProgramError) as refusal:
        start(spec, body=partial(run, program())).join()
    assert mentions(str(refusal.value), "spec.aggregation.mode", "Async", method, "remove")


def test_local_steps_refuse_a_write_to_a_trained_parameter(aggregator, start):
    worker = start({"aggregation": {"workers": 2, "localSteps": 2}}, body=partial(run, Clamping()))
    aggregator.welcome()
    aggregator.parameters(0)
    aggregator.assign(0, 0)
    with pytest.raises(ProgramError) as refusal:
        worker.join()
    assert mentions(str(refusal.value), "'bias'", "before_iteration()", "localSteps", "loss()")


@pytest.mark.parametrize("step", [Step(3, None), Iteration(3, 0)])
def test_the_progress_of_a_job_without_a_length_is_refused(step):
    with pytest.raises(ProgramError) as refusal:
        _ = step.progress
    assert mentions(str(refusal.value), "progress", "length is unknown", "spec.training.iterations")


@pytest.fixture
def adam():
    record_arguments()
    model = nn.Linear(2, 1)
    groups = [{"params": [model.weight]}, {"params": [model.bias]}]
    return ProgramOptimizer(torch.optim.AdamW(groups, lr=0.5), model, has_schedule=True)


def setting(**values):
    return lambda optimizer, _: optimizer.param_groups[1].update(values)


def test_a_schedule_may_set_tensors_and_tuples(adam):
    schedule = ProgramSchedule(setting(lr=torch.tensor(0.25), betas=(0.5, 0.75), weight_decay=0), adam)
    assert schedule.values(Step(1, 0.5)) == ({}, {"lr": 0.25, "betas": [0.5, 0.75], "weight_decay": 0})


@pytest.mark.parametrize(
    ("method", "facts"),
    [
        (setting(lr=-0.1), ["lr", "-0.1", "at least 0"]),
        (setting(lr=math.nan), ["lr", "nan", "finite"]),
        (setting(weight_decay=-1), ["weight_decay", "group 1", "-1", "iteration 7", "at least 0"]),
        (setting(weight_decay=math.inf), ["weight_decay", "inf", "finite"]),
        (setting(weight_decay="0.1"), ["weight_decay", "'0.1'", "0.01"]),
        (setting(betas=(math.nan, 0.9)), ["betas", "nan", "finite"]),
        (setting(betas=0.9), ["betas", "(0.9, 0.999)"]),
        (setting(eps=torch.ones(2)), ["eps", "Tensor"]),
        (lambda optimizer, step: step.epoch, ["schedule", "AttributeError", "iteration 7", "progress"]),
        (lambda optimizer, step: 1 / 0, ["schedule", "ZeroDivisionError", "iteration 7"]),
    ],
)
def test_a_schedule_that_fails_or_sets_an_unusable_value_is_refused(adam, method, facts):
    with pytest.raises(ProgramError) as refusal:
        ProgramSchedule(method, adam).values(Step(7, 0.5))
    assert mentions(str(refusal.value), *facts)


@pytest.mark.parametrize("change", [list.pop, lambda groups: groups.append(dict(groups[0]))])
def test_a_schedule_that_adds_or_removes_a_group_is_refused(adam, change):
    with pytest.raises(ProgramError, match="which parameters its optimizer has"):
        ProgramSchedule(lambda optimizer, _: change(optimizer.param_groups), adam).values(Step(0, 0))


def test_a_schedule_that_only_returns_its_factor_is_refused_once_that_changes(adam):
    schedule = ProgramSchedule(lambda _, step: min(1, 2 - 2 * step.progress), adam)
    assert schedule.values(Step(0, 0)) == schedule.values(Step(1, 0.25)) == ()
    with pytest.raises(ProgramError) as refusal:
        schedule.values(Step(3, 0.75))
    assert mentions(str(refusal.value), "schedule()", "0.5", "ignored", 'group["lr"]')
