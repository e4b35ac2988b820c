"""A custom loop may write to its model after `push`, as it would after `optimizer.step()`."""

import copy

import pytest
import torch
from torch import nn
from training_cases.one_process_job import Job, spec_of

from backupsync.errors import ProgramError


def pair() -> nn.ModuleDict:
    torch.manual_seed(0)
    student = nn.Linear(2, 1)
    model = nn.ModuleDict({"student": student, "teacher": copy.deepcopy(student).requires_grad_(False)})
    model.register_buffer("steps", torch.zeros(()))
    return model


def distance(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return (model["student"](x) - model["teacher"](x) - 1).square().mean()


def follow(model: nn.Module) -> None:
    model.steps += 1
    for teacher, student in zip(model["teacher"].parameters(), model["student"].parameters(), strict=True):
        teacher.data.mul_(0.5).add_(student.data, alpha=0.5)


def test_tensors_that_only_the_program_changes_are_kept():
    job, plain = Job([pair()], [distance], spec_of()), pair()
    job.workers[0].flat.changes.custom_loop = True
    optimizer = torch.optim.SGD(plain["student"].parameters(), lr=0.1)
    for ticket in range(6):
        x = torch.randn(4, 2, generator=torch.Generator().manual_seed(ticket))
        job.step([x], ticket)
        follow(job.workers[0].flat.model)
        job.workers[0].flat.changes.check_after_push()
        optimizer.zero_grad()
        distance(plain, x).backward()
        if ticket < 5:
            follow(plain)  # the model's parameters are still those of the mini-batch
        optimizer.step()
    for name, value in plain.state_dict().items():
        torch.testing.assert_close(job.model[name], value, msg=name)


def test_a_trainable_parameter_is_refused_by_name_and_one_that_was_put_back_is_not():
    job = Job([pair()], [distance], spec_of())
    flat = job.workers[0].flat
    flat.changes.custom_loop = True
    weight = flat.model["student"].weight
    job.step([torch.ones(4, 2)])
    kept = weight.detach().clone()
    weight.data.zero_()
    weight.data.copy_(kept)
    flat.changes.check_after_push()
    job.step([torch.ones(4, 2)], 1)
    weight.data.clamp_(-0.01, 0.01)
    with pytest.raises(ProgramError, match=r"'student.weight'.*after push\(\).*before.*loss"):
        flat.changes.check_after_push()


def test_a_parameter_that_is_written_now_and_then_is_refused_the_first_time():
    job = Job([pair()], [distance], spec_of())
    flat = job.workers[0].flat
    flat.changes.custom_loop = True
    for ticket in range(6):  # the sixth is not followed by a full comparison
        job.step([torch.ones(4, 2)], ticket)
        if ticket < 5:
            flat.changes.check_after_push()
    with torch.no_grad():
        flat.model["student"].bias.clamp_(-0.01, 0.01)
    with pytest.raises(ProgramError, match=r"'student.bias': was written after push\(\)"):
        flat.changes.check_after_push()


def test_a_mini_batch_may_be_abandoned_after_a_write_before_its_loss():
    """A write within a pass does not count as a write after push, even if its gradient was not sent."""
    job = Job([pair()], [distance], spec_of())
    flat = job.workers[0].flat
    flat.changes.custom_loop = True
    job.step([torch.ones(4, 2)])
    flat.changes.check_after_push()
    flat.load("moving", bytes(job.state.published()))
    flat.model["student"].weight.data.zero_()
    flat.changes.check_after_push()


def decay(model: nn.Module) -> None:
    model.steps += 3


def assign(model: nn.Module) -> None:
    model.steps = model.steps.detach() + 3


def lengthen(model: nn.Module) -> None:
    model.steps = torch.full((2, 3), 5.0)


def average(model: nn.Module) -> None:
    with torch.no_grad():
        for teacher, student in zip(
            model["teacher"].parameters(), model["student"].parameters(), strict=True
        ):
            teacher.lerp_(student, 0.5)


@pytest.mark.parametrize("write", [decay, assign, lengthen, average, follow])
@pytest.mark.parametrize("written", [{2, 5}, {4}, set(range(7))], ids=["two", "one", "all"])
def test_no_write_between_the_full_checks_is_lost(write, written):
    job, plain = Job([pair()], [distance], spec_of()), pair()
    flat = job.workers[0].flat
    flat.changes.custom_loop = True
    optimizer = torch.optim.SGD(plain["student"].parameters(), lr=0.1)
    for ticket in range(8):
        x = torch.randn(4, 2, generator=torch.Generator().manual_seed(ticket))
        job.step([x], ticket)
        optimizer.zero_grad()
        distance(plain, x).backward()
        if ticket in written:
            write(flat.model)
            write(plain)
        flat.changes.check_after_push()
        optimizer.step()
    for name, value in plain.state_dict().items():
        torch.testing.assert_close(job.model[name], value, msg=name)
