"""A job has either the manifest's optimizer or the Program's, and ignores no code of the other."""

import pytest
import torch
from message_facts import mentions
from torch import nn, optim

from backupsync.errors import ProgramError
from backupsync.spec import JobSpec
from backupsync_worker.checks.ignored_training_code import install_torch_hooks
from backupsync_worker.checks.program_checks import ProgramChecks

from ..conftest import manifest
from ..line_training import TRAINING
from ..optimizer.own_optimizers import AppliesScale

FIELD = {"optimizer": TRAINING["optimizer"]}


def sgd(self, model):
    self.kept = optim.SGD(model.parameters(), 0.1)
    return self.kept


def halve(self, optimizer, step):
    for group in optimizer.param_groups:
        group["lr"] /= 2


class Worker:
    """Runs a worker's checks of a program with the given `members`."""

    def __init__(self, members, training):
        self.warnings = []
        self.model = nn.Linear(2, 1)
        self.program = type("Mine", (), members)()
        spec = JobSpec.model_validate(manifest(training=TRAINING | {"optimizer": None} | training)["spec"])
        self.checks = ProgramChecks(spec, ".", lambda *parts: self.warnings.append("; ".join(parts)))

    def start(self):
        install_torch_hooks()
        self.optimizer = self.checks.load_optimizer(self.program, self.model)
        self.checks.check_methods(self.program, self.model, [])
        self.checks.on_attach(self.model)
        return self

    def push(self):
        self.checks.on_push(self.model(torch.ones(2)).sum())
        self.checks.between_steps()

    def schedule(self):
        self.optimizer.reset()
        self.program.schedule(self.optimizer.returned, None)
        return self.optimizer.changes()


@pytest.fixture
def started():
    workers = []

    def start(training=(), **members):
        workers.append(Worker(members, dict(training)))
        return workers[-1].start()

    yield start
    for worker in workers:
        worker.checks.close()


def refusal(function, *arguments, **keywords):
    with pytest.raises(ProgramError) as raised:
        function(*arguments, **keywords)
    return str(raised.value)


def test_a_program_may_keep_its_optimizer_and_schedule_it(started):
    worker = started(optimizer=sgd, schedule=halve)
    assert worker.optimizer.description.has_schedule
    for _ in range(2):
        assert worker.schedule() == ({"lr": 0.05},)
        worker.push()
    assert worker.warnings == []


@pytest.mark.parametrize(
    ("training", "members", "facts"),
    [
        ({}, {}, ["spec.training.optimizer", "optimizer(self, model)", "AdamW"]),
        ({}, {"optimizer": lambda self: None}, ["optimizer(self, model)"]),
        (FIELD, {"optimizer": sgd}, ["Mine.optimizer()", "spec.training.optimizer", "remove the field"]),
        (
            FIELD,
            {"schedule": halve},
            ["Mine.schedule()", "spec.training.optimizer", "optimizer(self, model)"],
        ),
        ({}, {"optimizer": sgd, "schedule": lambda self, step: 1}, ["schedule(self, optimizer, step)"]),
        ({}, {"optimizer": sgd, "scheduler": halve}, ["Mine.scheduler()", "schedule(self, optimizer, step)"]),
        (
            {"schedule": {"name": "CosineAnnealingLR"}},
            {"optimizer": sgd, "schedule": halve},
            ["spec.training.schedule = CosineAnnealingLR", "remove"],
        ),
    ],
)
def test_both_or_neither_is_refused(started, training, members, facts):
    assert mentions(refusal(started, training, **members), *facts)


@pytest.mark.parametrize(
    "members",
    [
        {"optimizer": "adam", "schedule": [0.1, 0.2]},
        {"optimizer": property(lambda self: 1 / 0), "schedule": nn.Identity()},
        {"optimizer": sgd, "evaluate": lambda self, model: self.optimizer(nn.Linear(1, 1))},
        {"schedule": halve, "loss": lambda self, model, batch: self.schedule(None, 0)},
        {"schedule": lambda self, time: time},
    ],
)
def test_helpers_of_those_names_work_with_the_field(started, members):
    worker = started(FIELD, **members)
    worker.push()
    assert (worker.optimizer, worker.warnings) == (None, [])


def test_another_kind_of_schedule_is_not_taken_for_the_optimizers(started):
    assert mentions(started(FIELD, schedule=lambda self, time, total: 1).warnings, "Mine.schedule()")
    worker = started(optimizer=sgd, schedule=lambda self, time: 1, loss=lambda self: self.schedule(0))
    assert not worker.optimizer.description.has_schedule


def test_the_method_may_call_configure_optimizers(started):
    worker = started(configure_optimizers=sgd, optimizer=lambda self, model: self.configure_optimizers(model))
    assert worker.optimizer.returned is worker.program.kept


def test_an_optimizer_that_is_not_returned_is_refused(started):
    def optimizer(self, model):
        self.other = optim.Adam([model.bias])
        return optim.SGD([model.weight])

    assert mentions(refusal(started, optimizer=optimizer), "Mine.other", "Adam", "list")


@pytest.mark.parametrize(
    ("code", "facts"),
    [
        (lambda kept: kept.step(), ["SGD.step()", "remove the call"]),
        (lambda kept: kept.param_groups[0].update(momentum=0.5), ["outside schedule()"]),
        (lambda kept: optim.lr_scheduler.StepLR(kept, 1), ["StepLR", "schedule(self, optimizer, step)"]),
        (lambda kept: kept.add_param_group({"params": torch.ones(1)}), ["which parameters"]),
        (lambda kept: nn.utils.clip_grad_norm_(kept.param_groups[0]["params"], 1), ["clipMeanNorm"]),
    ],
)
def test_training_code_in_the_loss_is_refused(started, code, facts):
    worker = started(optimizer=sgd)
    assert mentions(refusal(lambda: (code(worker.program.kept), worker.push())), *facts)


def test_a_parameter_in_no_group_is_reported_once_it_is_trainable(started):
    worker = started(optimizer=lambda self, model: optim.SGD([model.weight]))
    worker.model.bias.requires_grad_(False)
    worker.push()
    assert worker.warnings == []
    worker.model.bias.requires_grad_(True)
    worker.push()
    assert mentions(worker.warnings, "ParametersInNoGroup", "bias", "requires_grad_(False)")


def scaled(kind=optim.SGD, bias_rate=0.1):
    def optimizer(self, model):
        return kind(
            [
                {"params": model.weight, "lr_scale": 1, "lr": 0.1},
                {"params": model.bias, "lr_scale": 0.5, "lr": bias_rate},
            ]
        )

    return optimizer


def test_lr_scale_is_accepted_if_the_class_the_rates_or_the_schedule_apply_it(started):
    def schedule(self, optimizer, step):
        for group in optimizer.param_groups:
            group["lr"] = max(0.2, group["lr"] * group["lr_scale"])

    started(optimizer=scaled(AppliesScale)).push()
    started(optimizer=scaled(bias_rate=0.05)).push()
    assert started(optimizer=scaled(), schedule=schedule).schedule() == ({"lr": 0.2}, {"lr": 0.2})


def test_lr_scale_is_refused_once_a_schedule_that_ignores_it_has_left_zero(started):
    factors = iter([0, 1])

    def schedule(self, optimizer, step):
        factor = next(factors)
        for group in optimizer.param_groups:
            group["lr"] *= factor

    worker = started(optimizer=scaled(), schedule=schedule)
    worker.schedule()
    assert mentions(refusal(worker.schedule), "lr_scale", "nothing applies")


def test_a_warm_up_is_refused_for_an_optimizer_without_a_rate(started):
    members = {"optimizer": lambda self, model: WithoutRate(model.parameters())}
    started(**members).push()
    assert mentions(refusal(started, {"warmup": {"examples": 8}}, **members), "no lr", "spec.training.warmup")


class WithoutRate(optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": None})

    def step(self): ...
