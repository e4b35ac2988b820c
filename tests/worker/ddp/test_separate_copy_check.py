"""Which uses of autograd count as training, and when a rank without a process group is found."""

from itertools import count

import pytest
import torch
from torch import nn

from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.hooks import Hooks
from backupsync_worker.ddp.measurement.host_times import HostTimes
from backupsync_worker.ddp.reporter import Reporter
from backupsync_worker.ddp.separate_copies import SeparateCopyCheck


class FoundError(BaseException):
    pass


def found(_has_ended):
    raise FoundError


@pytest.fixture
def hooks():
    torch.manual_seed(0)
    made = Hooks(Reporter(Connection(has_backups=False), lambda _: None, lambda _: None, HostTimes()))
    made.separate_copy = SeparateCopyCheck(found)
    made.install()
    yield made
    made.remove()


def loss_of(model):
    return model(torch.randn(8, 4)).square().mean()


def with_optimizer(passes=1):
    model = nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    while True:
        optimizer.zero_grad()
        for _ in range(passes):
            loss_of(model).backward()
        yield optimizer.step()


def through_data():
    model = nn.Linear(4, 1)
    while True:
        model.zero_grad()
        loss_of(model).backward()
        yield model.weight.data.sub_(0.01 * model.weight.grad)


def with_autograd_grad():
    weight = torch.randn(4, requires_grad=True)
    while True:
        (gradient,) = torch.autograd.grad(loss_of(lambda x: x @ weight), [weight])
        yield weight.detach().sub_(0.01 * gradient)


def with_new_tensors():
    weight = torch.randn(4, requires_grad=True)
    while True:
        (gradient,) = torch.autograd.grad(loss_of(weight.__rmatmul__), [weight])
        weight = (weight - 0.01 * gradient).detach().requires_grad_()
        yield


def with_torch_func():
    weight = torch.randn(4)
    while True:
        weight = weight - 0.01 * torch.func.grad(lambda w: loss_of(w.__rmatmul__))(weight)
        yield


def without_backward():
    weight = nn.Parameter(torch.zeros(4))
    optimizer = torch.optim.SGD([weight], 0.01)
    while True:
        weight.grad = torch.randn(4)
        yield optimizer.step()


def saliency(*, frozen):
    model = nn.Linear(64, 1).requires_grad_(not frozen)
    while True:
        yield model(torch.randn(64, requires_grad=True)).square().sum().backward()


def on_the_meta_device():
    model = nn.Linear(4, 1, device="meta")
    while True:
        yield model(torch.ones(4, device="meta")).sum().backward()


def take(steps, number):
    for _ in range(number):
        next(steps)


IN_PLACE = [with_optimizer, through_data, with_autograd_grad]
OTHERS = [with_new_tensors, with_torch_func, without_backward]


@pytest.mark.parametrize("training", [*IN_PLACE, *OTHERS])
def test_a_short_script_is_found_at_its_end(hooks, training):
    take(training(), 1 if training in IN_PLACE else 2)
    with pytest.raises(FoundError):
        hooks.separate_copy.after_script()


@pytest.mark.usefixtures("hooks")
@pytest.mark.parametrize("training", [*IN_PLACE, *OTHERS, lambda: with_optimizer(passes=4)])
def test_a_long_script_is_found_after_a_warm_up(training):
    steps = training()
    take(steps, 150)
    with pytest.raises(FoundError):
        take(steps, 1)


def test_slow_steps_are_found_ten_minutes_after_the_tenth(hooks):
    steps = with_optimizer()
    hooks.separate_copy = SeparateCopyCheck(found, clock=lambda: 100.0 * step)
    with pytest.raises(FoundError):
        for step in count(1):  # noqa: B007
            next(steps)
    assert step == 17


@pytest.mark.parametrize(
    "steps", [lambda: saliency(frozen=False), lambda: saliency(frozen=True), on_the_meta_device]
)
def test_gradients_without_an_update_are_not_training(hooks, steps):
    take(steps(), 400)
    hooks.separate_copy.after_script()


def test_a_step_that_only_creates_the_optimizers_state_is_not_training(hooks):
    take(without_backward(), 1)
    hooks.separate_copy.after_script()
