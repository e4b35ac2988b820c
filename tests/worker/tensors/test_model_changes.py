"""Changes that a program makes to its model in `loss` have the same effect as in a plain PyTorch loop."""

import copy
import gc
import itertools
from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from training_cases.one_process_job import Job, spec_of, train_in_plain_pytorch


def points(seed: int, count: int = 4) -> Tensor:
    return torch.randn(count, 4, generator=torch.Generator().manual_seed(seed)) + 1


BATCHES = [points(seed) for seed in range(7)]


def head_and_body(frozen: bool = True) -> nn.Sequential:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    model[0].requires_grad_(not frozen)
    return model


class Student(nn.Module):
    """A network and its averaged teacher."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.student = nn.Linear(4, 2)
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def distance(self, x: Tensor) -> Tensor:
        return (self.student(x) - self.teacher(x)).square().mean() + self.student(x).square().mean()


class Initialised(nn.Module):
    """Shift and scale are set by the first batch, as in Glow."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.line = nn.Linear(4, 1)
        self.shift, self.scale = nn.Parameter(torch.zeros(4)), nn.Parameter(torch.ones(4))
        self.register_buffer("initialised", torch.tensor(0, dtype=torch.uint8))

    def forward(self, x: Tensor) -> Tensor:
        if not self.initialised:
            with torch.no_grad():
                self.shift.copy_(-x.mean(0))
                self.scale.copy_(1 / x.std(0))
                self.initialised.fill_(1)
        return self.line(self.scale * (x + self.shift))


class Words(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(9, 4, max_norm=1.0)
        self.line = nn.Linear(4, 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.line(self.table(x[:, 0].abs().mul(3).long().clamp(max=8)))


class Observed(nn.Module):
    """Extremes that start at infinity and in another shape, as observers of quantisation do."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.line = nn.Linear(4, 1)
        self.register_buffer("low", torch.tensor(torch.inf))
        self.register_buffer("high", torch.tensor([]))

    def forward(self, x: Tensor) -> Tensor:
        self.low.copy_(torch.minimum(self.low, x.detach().min()))
        if not self.high.numel():
            self.high.resize_(4).fill_(-torch.inf)
        self.high.copy_(torch.maximum(self.high, x.detach().amax(0)))
        return self.line(x)


def square(model: nn.Module, x: Tensor) -> Tensor:
    return (model(x) - x.sum(1, keepdim=True)).square().mean()


def unfreezing(after: int) -> Callable[[nn.Module, Tensor], Tensor]:
    calls = 0

    def loss(model: nn.Module, x: Tensor) -> Tensor:
        nonlocal calls
        calls += 1
        if calls > after:
            model[0].requires_grad_(True)
        return square(model, x)

    return loss


def averaged(model: nn.Module, x: Tensor) -> Tensor:
    with torch.no_grad():
        for teacher, student in zip(model.teacher.parameters(), model.student.parameters(), strict=True):
            teacher.lerp_(student, 0.5)
    return model.distance(x)


def averaged_by_data(model: nn.Module, x: Tensor) -> Tensor:
    for teacher, student in zip(model.teacher.parameters(), model.student.parameters(), strict=True):
        teacher.data = teacher.data * 0.5 + student.data * 0.5
    return model.distance(x)


def copied_now_and_then() -> Callable[[nn.Module, Tensor], Tensor]:
    calls = 0

    def loss(model: nn.Module, x: Tensor) -> Tensor:
        nonlocal calls
        calls += 1
        if calls % 3 == 0:
            model.teacher.load_state_dict(model.student.state_dict())
        return model.distance(x)

    return loss


def now_and_then(write: Callable[[nn.Module], None]) -> Callable[[], Callable[[nn.Module, Tensor], Tensor]]:
    """`write` runs in the third and sixth mini-batch, after which only a sample of values is checked."""

    def program() -> Callable[[nn.Module, Tensor], Tensor]:
        seen = itertools.count(1)

        def loss(model: nn.Module, x: Tensor) -> Tensor:
            if next(seen) % 3 == 0:
                write(model)
            return model.distance(x) if isinstance(model, Student) else square(model, x)

        return loss

    return program


def copy_target(model: nn.Module) -> None:
    for teacher, student in zip(model.teacher.parameters(), model.student.parameters(), strict=True):
        teacher.data.copy_(student.data)


def prune(model: nn.Module) -> None:
    weight = model[0].weight
    weight.data[weight.data.abs() < 0.2] = 0.0


def assign_data(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.data = parameter.data * 0.5


def replaced(model: nn.Module, x: Tensor) -> Tensor:
    model.teacher = copy.deepcopy(model.student).requires_grad_(False)
    return model.distance(x)


def clipped(model: nn.Module, x: Tensor) -> Tensor:
    for parameter in model.parameters():
        parameter.data.clamp_(-0.1, 0.1)
    return square(model, x)


PROGRAMS = {
    "unfrozen at once": (head_and_body, lambda: unfreezing(0)),
    "unfrozen later": (head_and_body, lambda: unfreezing(3)),
    "averaged teacher": (Student, lambda: averaged),
    "averaged teacher, by .data": (Student, lambda: averaged_by_data),
    "teacher copied now and then": (Student, copied_now_and_then),
    "teacher replaced by a copy": (Student, lambda: replaced),
    "initialised by the first batch": (Initialised, lambda: square),
    "rows of bounded norm": (Words, lambda: square),
    "clipped weights": (lambda: head_and_body(frozen=False), lambda: clipped),
    "a target copied every third step": (Student, now_and_then(copy_target)),
    "weights pruned every third step": (lambda: head_and_body(frozen=False), now_and_then(prune)),
    "weights shrunk every third step": (lambda: head_and_body(frozen=False), now_and_then(assign_data)),
    "observers": (Observed, lambda: square),
}


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.parametrize("program", PROGRAMS)
def test_one_worker_trains_the_same_model_as_a_plain_loop(program, momentum):
    make, loss = PROGRAMS[program]
    expected = train_in_plain_pytorch(make(), loss(), BATCHES, momentum=momentum).state_dict()
    job = Job([make()], [loss()], spec_of(momentum=momentum))
    for ticket, batch in enumerate(BATCHES):
        job.step([batch], ticket)
    assert job.model.keys() == expected.keys()
    for name, value in expected.items():
        torch.testing.assert_close(job.model[name], value, rtol=1e-5, atol=1e-6, msg=name)


def test_unfreezing_a_parameter_does_not_count_as_writing_it():
    job = Job([head_and_body()], [unfreezing(2)], spec_of())
    for ticket, batch in enumerate(BATCHES):
        job.step([batch], ticket)
    assert {entry.role for entry in job.state.schema.entries} == {"trainable"}


def test_an_earlier_model_can_be_collected_while_torch_runs_its_registration_hooks():
    def collect_earlier_model(*_):
        jobs.clear()
        gc.collect()

    jobs = [Job([head_and_body()], [unfreezing(2)], spec_of())]
    with (
        register_module_parameter_registration_hook(collect_earlier_model),
        register_module_parameter_registration_hook(lambda *_: None),
    ):
        assert len(list(nn.Linear(2, 1).parameters())) == 2
