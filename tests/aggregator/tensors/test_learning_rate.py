"""The learning rate: schedule × warm-up × scaling."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from message_facts import mentions

from backupsync.analysis.gradient_noise import NoiseSample
from backupsync.spec import OptimizerSpec, ScheduleSpec, TrainingSpec
from backupsync.trace import Pace
from backupsync_aggregator.tensors.learning_rate import LearningRate, Rates
from backupsync_aggregator.tensors.schedule_checks import schedule_problems

REFERENCE, BATCH = 4, 8
ITERATION = REFERENCE * BATCH


def training(optimizer: dict | None = None, **more) -> TrainingSpec:
    return TrainingSpec.model_validate(
        {"iterations": 10, "batchSize": BATCH, "optimizer": {"name": "SGD", "lr": 0.4} | (optimizer or {})}
        | more
    )


def rates(spec: TrainingSpec, iterations: int) -> list[float]:
    rate = LearningRate(spec, REFERENCE)
    return [after(rate, step).base for step in range(iterations)]


def after(rate: LearningRate, step: int, accepted: int = REFERENCE) -> Rates:
    """The rates of the update that follows `step` full updates."""
    rate.follow([(0, Pace(steps=10, gradients=REFERENCE))], step, step * REFERENCE)
    return rate.at(step * ITERATION, accepted)


SCHEDULES = [
    {"name": "StepLR", "step_size": 3, "gamma": 0.5},
    {"name": "MultiStepLR", "milestones": [2, 5]},
    {"name": "CosineAnnealingLR", "T_max": 12, "eta_min": 0.01},
    {"name": "CosineAnnealingWarmRestarts", "T_0": 4},
    {"name": "ExponentialLR", "gamma": 0.9},
    {"name": "LinearLR", "total_iters": 6},
    {"name": "ConstantLR", "total_iters": 4},
    {"name": "PolynomialLR", "total_iters": 8, "power": 2.0},
    {"name": "OneCycleLR", "max_lr": 1.0, "total_steps": 20},
    {"name": "CyclicLR", "base_lr": 0.1, "max_lr": 1.0, "step_size_up": 4},
]


@pytest.mark.parametrize("schedule", SCHEDULES, ids=lambda s: s["name"])
def test_one_schedule_step_is_one_torch_scheduler_step(schedule):
    parameter = torch.zeros(1)
    optimizer = torch.optim.SGD([parameter], lr=0.4, momentum=0.9)
    keywords = {key: value for key, value in schedule.items() if key != "name"}
    scheduler = getattr(torch.optim.lr_scheduler, schedule["name"])(optimizer, **keywords)
    expected = []
    for _ in range(16):
        expected.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    assert rates(training({"momentum": 0.9}, schedule=schedule), 16) == expected


@pytest.mark.parametrize("schedule", SCHEDULES, ids=lambda s: s["name"])
def test_a_rate_depends_on_the_updates_alone_however_often_it_was_asked_for(schedule):
    spec = training({"momentum": 0.9}, schedule=schedule)
    steady = rates(spec, 16)
    jumping = LearningRate(spec, REFERENCE)
    for step in (0, 15, 3, 3, 9, 1):
        assert after(jumping, step).base == steady[step]


def test_a_step_of_the_schedule_takes_as_many_gradients_as_the_reference_has_workers():
    spec = training(schedule={"name": "ExponentialLR", "gamma": 0.5}, iterations=None, examples=10**6)
    rate, found = LearningRate(spec, REFERENCE), []
    for accepted in (3, 1, 2, 2, 8):
        found.append(rate.at(0, accepted).base)
        rate.applied(accepted)
    assert found == [0.4, 0.4, 0.2, 0.2, 0.1]


def test_a_schedule_of_bounded_length_keeps_its_last_rate():
    schedule = {"name": "OneCycleLR", "max_lr": 1.0, "total_steps": 5}
    found = rates(training({"momentum": 0.9}, schedule=schedule), 9)
    assert len(set(found[4:])) == 1
    assert found[4] < found[3]


def test_a_schedule_that_cycles_momentum_moves_it_too():
    schedule = {"name": "OneCycleLR", "max_lr": 1.0, "total_steps": 20}
    rate = LearningRate(training({"momentum": 0.9}, schedule=schedule), REFERENCE)
    momenta = [after(rate, step).groups[0]["momentum"] for step in range(8)]
    assert momenta[0] == pytest.approx(0.95)
    assert min(momenta) == pytest.approx(0.85)
    rate = LearningRate(training({"name": "AdamW"}, schedule=schedule), REFERENCE)
    assert rate.at(0, REFERENCE).groups[0]["betas"] == (pytest.approx(0.95), 0.999)


def test_groups_keep_their_own_rate_under_a_schedule():
    optimizer = {"groups": [{"match": ["head.*"], "lr": 4.0}]}
    rate = LearningRate(training(optimizer, schedule={"name": "ExponentialLR", "gamma": 0.5}), REFERENCE)
    assert [group["lr"] for group in after(rate, 2).groups] == [0.1, 1.0]


@settings(max_examples=50, deadline=None)
@given(examples=st.integers(0, 5000), start=st.floats(0, 0.99), length=st.integers(1, 2000))
def test_warm_up_rises_linearly_in_applied_examples(examples, start, length):
    spec = training(warmup={"examples": length, "startFactor": start})
    expected = 0.4 * (start + (1 - start) * min(1.0, examples / length))
    assert LearningRate(spec, REFERENCE).at(examples, REFERENCE).base == pytest.approx(expected, rel=1e-9)


@pytest.mark.parametrize(
    ("scaling", "factor"),
    [
        ("None", lambda k: 1.0),
        ("Linear", lambda k: k / REFERENCE),
        ("Sqrt", lambda k: math.sqrt(k / REFERENCE)),
    ],
)
@pytest.mark.parametrize("accepted", [1, 3, 4, 9])
def test_the_rate_follows_the_accepted_gradients_of_the_update(scaling, factor, accepted):
    rate = LearningRate(training(scaling=scaling), REFERENCE)
    assert rate.at(0, accepted).base == pytest.approx(0.4 * factor(accepted))


def test_schedule_warm_up_and_scaling_multiply():
    spec = training(
        schedule={"name": "ExponentialLR", "gamma": 0.5},
        warmup={"examples": 4 * ITERATION, "startFactor": 0.5},
        scaling="Linear",
    )
    assert after(LearningRate(spec, REFERENCE), 2, accepted=2).base == pytest.approx(0.4 * 0.25 * 0.75 * 0.5)


def refusal(optimizer: dict | None = None, **schedule) -> str:
    chosen = OptimizerSpec.model_validate({"name": "SGD", "lr": 0.1} | (optimizer or {}))
    return "\n".join(map(str, schedule_problems(chosen, ScheduleSpec.model_validate(schedule))))


@pytest.mark.parametrize(
    ("schedule", "facts"),
    [
        (
            {"name": "CosineAnealingLR", "T_max": 3},
            ["schedule.name = 'CosineAnealingLR'", "CosineAnnealingLR?"],
        ),
        ({"name": "ReduceLROnPlateau"}, ["depends on a validation loss", "loses", "DDP mode"]),
        ({"name": "MyOwnDecay"}, ["loses", "DDP mode"]),
        ({"name": "LambdaLR", "lr_lambda": "x"}, ["Python function"]),
        ({"name": "MultiplicativeLR"}, ["needs a Python function"]),
        ({"name": "SequentialLR"}, ["spec.training.schedule.schedulers: is required by SequentialLR"]),
        (
            {"name": "SequentialLR", "schedulers": {"name": "StepLR"}, "milestones": [3]},
            ["schedulers = {'name': 'StepLR'}", "a list"],
        ),
        (
            {"name": "ChainedScheduler", "schedulers": [{"name": "StepLR", "step_sise": 3}]},
            ["schedule.schedulers.0.step_sise = 3", "not an argument", "StepLR"],
        ),
        ({"name": "ChainedScheduler", "schedulers": ["StepLR"]}, ["mapping", "name"]),
        ({"name": "linear"}, ["get_linear_schedule_with_warmup"]),
        ({"name": "LRScheduler"}, ["is not a supported class of torch.optim.lr_scheduler"]),
        ({"name": "StepLR"}, ["spec.training.schedule.step_size: is required by StepLR"]),
        ({"name": "StepLR", "step_size": 3, "gama": 0.1}, ["schedule.gama = 0.1", "gamma?"]),
        ({"name": "StepLR", "step_size": 0}, ["is rejected by StepLR"]),
        (
            {"name": "StepLR", "step_size": 3, "last_epoch": 4},
            ["schedule.last_epoch = 4", "set by BackupSync"],
        ),
        ({"name": "ExponentialLR", "gamma": -1}, ["learning rate", "1", "-0.1"]),
        ({"name": "ExponentialLR", "gamma": "slow"}, ["is rejected by ExponentialLR"]),
        ({"name": "MultiStepLR", "milestones": 5}, ["is rejected by MultiStepLR"]),
        ({"name": "CyclicLR", "base_lr": 0.1, "max_lr": 1, "scale_fn": "x"}, ["scale_fn = 'x'", "function"]),
        ({"name": "OneCycleLR", "max_lr": 0.1, "epochs": 3}, ["is rejected by OneCycleLR"]),
    ],
)
def test_a_schedule_that_cannot_run_is_refused_with_field_value_and_remedy(schedule, facts):
    assert mentions(refusal(**schedule), *facts)


def test_a_schedule_of_momentum_needs_an_optimizer_that_has_some():
    assert "momentum" in refusal({"name": "Adagrad"}, name="OneCycleLR", max_lr=0.1, total_steps=9)


def test_numbers_that_yaml_reads_as_text_are_numbers():
    schedule = {"name": "CosineAnnealingLR", "T_max": 10, "eta_min": "1e-3"}
    assert refusal(**schedule) == ""
    assert rates(training(schedule=schedule), 11)[-1] == pytest.approx(1e-3)


def adaptive(updates: int, **more) -> list[Rates]:
    """The rates of updates of 16 gradients, each worth 2.5 of four: the noise scale is 16."""
    rate, made = LearningRate(training(scaling="Adaptive", **more), REFERENCE), []
    rate.noise.add(NoiseSample(32.0, 2.0))
    for _ in range(updates):
        made.append(rate.at(0, 16))
        rate.applied(16)
    return made


def test_an_adaptive_rate_follows_adascales_gain_and_the_root_in_a_group_of_adam():
    (made,) = adaptive(1, optimizer={"groups": [{"match": ["*.bias"], "name": "AdamW"}]})
    assert [group["lr"] for group in made.groups] == pytest.approx([0.4 * 2.5, 0.4 * 2])


def test_a_schedule_with_an_explicit_length_advances_by_the_gain():
    made = adaptive(5, schedule={"name": "StepLR", "step_size": 5, "gamma": 0.5})
    assert [each.base for each in made] == pytest.approx([1, 1, 0.5, 0.5, 0.25])


def test_an_adaptive_schedule_that_takes_the_jobs_length_still_ends_with_it():
    made = adaptive(10, schedule={"name": "PolynomialLR"})
    assert [each.base for each in made] == pytest.approx([1 - step / 10 for step in range(10)])
