"""A schedule's arguments mean what they seem to mean, or the manifest is refused."""

from pathlib import Path

import pytest
import torch
from message_facts import mentions
from torch.optim import lr_scheduler

from backupsync.protocol.wire.optimizer_description import (
    DescribedGroup,
    DescribedOptimizer,
    OptimizerDescription,
)
from backupsync.spec import TrainingSpec
from backupsync_aggregator.tensors.lr_schedulers import WARMUP_SCHEDULES
from backupsync_aggregator.tensors.schedule_checks import learning_rate_warning
from backupsync_aggregator.tensors.shadow_schedule import Schedule
from backupsync_aggregator.tensors.training_spec_checks import validate_training

STEPS = 10
LAYERS = {"lr": 0.1, "groups": [{"match": ["stem"], "lr": 0.001}, {"match": ["body"], "lr": 0.01}]}
RATES = [0.1, 0.001, 0.01]
CONSTANT = {"name": "ConstantLR", "factor": 1.0}
DECAY = {"name": "LinearLR", "start_factor": 1.0, "end_factor": 0.0}
WSD = {"name": "get_wsd_schedule", "num_warmup_steps": 0, "num_decay_steps": 2}
ONE_CYCLE = {"name": "OneCycleLR", "max_lr": 0.1}
CYCLIC = {"name": "CyclicLR", "base_lr": 0.001, "max_lr": 0.1}


def training(schedule: dict, optimizer: dict | None = None) -> TrainingSpec:
    fields = {"iterations": STEPS, "batchSize": 8, "optimizer": optimizer or {"lr": 0.02}}
    return TrainingSpec.model_validate(fields | {"schedule": schedule})


def later(part: dict) -> dict:
    """A schedule that reaches `part` only after the steps that the validation tries."""
    return {"name": "SequentialLR", "milestones": [8], "schedulers": [CONSTANT, part]}


def rates_by_group(spec: TrainingSpec) -> list[list[float]]:
    assert validate_training(spec) == []
    schedule = Schedule(spec.optimizer, spec.schedule)
    rows = []
    for step in range(STEPS):
        schedule.advance(step, STEPS)
        rows.append([group["lr"] for group in schedule.groups()])
    return [list(column) for column in zip(*rows, strict=True)]


def test_a_milestone_that_is_a_fraction_of_the_job_is_refused():
    (problem,) = validate_training(training(later(DECAY) | {"milestones": [0.8]}))
    assert mentions(str(problem), "spec.training.schedule.milestones", "[0.8]", "whole", "get_wsd_schedule")


@pytest.mark.parametrize(
    "schedule",
    [
        later(DECAY),
        later(DECAY) | {"milestones": ["8e0"]},
        WSD | {"num_decay_steps": 0.2, "decay_type": "linear"},
    ],
)
def test_both_remedies_keep_the_rate_for_four_fifths_of_the_job(schedule):
    assert rates_by_group(training(schedule)) == [pytest.approx([0.02] * 9 + [0.01])]


@pytest.mark.parametrize(
    ("schedule", "name", "value"),
    [
        ({"name": "StepLR"}, "step_size", 0.3),
        ({"name": "StepLR"}, "step_size", "3e-1"),
        ({"name": "StepLR"}, "step_size", 2.5),
        ({"name": "MultiStepLR"}, "milestones", [3, 0.9]),
        (CONSTANT, "total_iters", 0.1),
        (DECAY, "total_iters", 0.1),
        ({"name": "PolynomialLR"}, "total_iters", 0.9),
        ({"name": "CosineAnnealingLR"}, "T_max", 0.9),
        ({"name": "CosineAnnealingWarmRestarts"}, "T_0", 0.25),
        ({"name": "CosineAnnealingWarmRestarts", "T_0": 2}, "T_mult", 1.5),
        (CYCLIC, "step_size_up", 0.25),
        (CYCLIC, "step_size_down", 0.25),
        (ONE_CYCLE, "total_steps", 0.9),
        (ONE_CYCLE | {"steps_per_epoch": 4}, "epochs", 2.5),
        (ONE_CYCLE | {"epochs": 4}, "steps_per_epoch", 2.5),
        ({"name": "get_inverse_sqrt_schedule", "num_warmup_steps": 1}, "timescale", 0.1),
        ({"name": "get_linear_schedule_with_warmup", "num_warmup_steps": 1}, "num_training_steps", 0.9),
        (WSD, "num_stable_steps", 0.8),
        (WSD, "num_warmup_steps", 1.5),
        (WSD, "num_decay_steps", 1.5),
    ],
)
def test_a_fraction_in_place_of_a_whole_number_is_refused_at_any_depth(schedule, name, value):
    part = schedule | {name: value}
    nested = {"name": "ChainedScheduler", "schedulers": [later(part)]}
    for given, path in ((part, ""), (nested, ".schedulers.0.schedulers.1")):
        (problem,) = validate_training(training(given))
        assert (problem.field, problem.value) == (f"spec.training.schedule{path}.{name}", repr(value))
        assert "whole number" in problem.remedy


@pytest.mark.parametrize("milestones", [[6, 3], [3], [-1, 3], 3])
def test_milestones_must_rise_and_separate_the_parts(milestones):
    schedule = {"name": "SequentialLR", "milestones": milestones, "schedulers": [CONSTANT, CONSTANT, DECAY]}
    (problem,) = validate_training(training(schedule))
    assert mentions(str(problem), "schedule.milestones", repr(milestones), "rising order")


@pytest.mark.parametrize(
    ("schedule", "name", "values"),
    [
        (ONE_CYCLE, "max_lr", [0.001, 0.01, 0.1]),
        (ONE_CYCLE, "max_lr", [0.001, 0.01]),
        (ONE_CYCLE, "max_lr", [0.1, 0.1]),
        (ONE_CYCLE, "base_momentum", [0.8, 0.85, 0.9]),
        (ONE_CYCLE, "max_momentum", [0.9, 0.95, 0.99]),
        (CYCLIC, "base_lr", [0.0001, 0.001, 0.01]),
        (CYCLIC, "max_momentum", [0.9, 0.95, 0.99]),
    ],
)
def test_a_list_whose_groups_are_ambiguous_is_refused_at_any_depth(schedule, name, values):
    part = schedule | {name: values}
    for given, path in ((part, ""), (later(part), ".schedulers.1")):
        (problem,) = validate_training(training(given, LAYERS))
        assert (problem.field, problem.value) == (f"spec.training.schedule{path}.{name}", repr(values))
        assert mentions(problem.remedy, "3 entries", "match no group")
        assert (repr(RATES) in problem.remedy) == name.endswith("_lr")


def test_the_list_that_the_refusal_gives_moves_each_layer_as_in_a_plain_loop():
    arguments = {"max_lr": RATES, "cycle_momentum": False}
    spec = training(ONE_CYCLE | arguments, LAYERS)
    weights = [torch.zeros(1, dtype=torch.float64) for _ in RATES]
    optimizer = torch.optim.SGD([{"params": [weight]} for weight in weights])
    scheduler = lr_scheduler.OneCycleLR(optimizer, total_steps=STEPS, **arguments)
    for weight in weights:
        weight.grad = -torch.ones_like(weight)
    for _ in range(STEPS):
        optimizer.step()
        scheduler.step()
    head, stem, body = map(sum, rates_by_group(spec))
    assert [head, stem, body] == pytest.approx([weight.item() for weight in weights])
    assert [stem, body, head] == pytest.approx([0.0046, 0.046, 0.46], rel=0.01)
    assert learning_rate_warning(spec, STEPS, 1) is None


@pytest.mark.parametrize(
    ("schedule", "optimizer"),
    [
        (ONE_CYCLE | {"max_lr": [0.1] * 3}, LAYERS),
        (ONE_CYCLE | {"max_lr": [0.1]}, {"lr": 0.1}),
        (ONE_CYCLE | {"max_lr": RATES, "max_momentum": [0.9, 0.95, 0.99]}, LAYERS),
        (CYCLIC | {"base_lr": ["1e-1", "1e-3", "1e-2"], "max_lr": [1, 0.01, 0.1]}, LAYERS),
        (
            ONE_CYCLE | {"max_momentum": [0.9, 0.99]},
            {
                "name": "Adam",
                "lr": 0.1,
                "betas": [0.9, 0.9],
                "groups": [{"match": ["a"], "betas": [0.99, 0.9]}],
            },
        ),
    ],
)
def test_a_list_whose_order_is_certain_or_irrelevant_is_accepted(schedule, optimizer):
    assert validate_training(training(schedule, optimizer)) == []


@pytest.mark.parametrize(
    ("schedule", "name"),
    [
        ({"name": "CosineAnnealingLR"}, "eta_min"),
        ({"name": "ExponentialLR"}, "gamma"),
        ({"name": "get_cosine_with_min_lr_schedule_with_warmup", "num_warmup_steps": 0}, "min_lr"),
    ],
)
def test_a_list_in_place_of_one_value_is_refused_before_its_part_is_reached(schedule, name):
    (problem,) = validate_training(training(later(schedule | {name: RATES}), LAYERS))
    assert mentions(str(problem), f"schedulers.1.{name}", "single value")


@pytest.mark.parametrize(
    ("schedule", "optimizer", "facts"),
    [
        (ONE_CYCLE, LAYERS, ["groups.0.lr = 0.001 has no effect", "schedule.max_lr", repr(RATES)]),
        (later(ONE_CYCLE), LAYERS, ["groups.0.lr = 0.001", "schedulers.1.max_lr"]),
        (ONE_CYCLE, {"lr": 0.1, "groups": [{"match": ["a"], "momentum": 0.5}]}, ["groups.0.momentum = 0.5"]),
        (
            WSD | {"num_warmup_steps": 0.5, "num_decay_steps": 8},
            None,
            ["13 steps", "takes 10", "num_decay_steps"],
        ),
        (WSD | {"num_stable_steps": 4}, None, ["6 steps", "takes 10", "num_stable_steps"]),
        (WSD | {"num_stable_steps": 8}, None, []),
        (WSD, None, []),
    ],
)
def test_a_setting_that_does_not_take_effect_causes_a_warning(schedule, optimizer, facts):
    warning = learning_rate_warning(training(schedule, optimizer), STEPS, 1)
    assert bool(warning) == bool(facts)
    assert not facts or mentions(warning.message, *facts)


@pytest.mark.parametrize(
    ("schedule", "facts"),
    [
        (WSD | {"decay_type": "sqrt"}, ["decay_type", "'sqrt'", "1-sqrt"]),
        ({"name": "warmup_stable_decay"}, ["get_wsd_schedule"]),
        ({"name": "get_cosine_with_min_lr_schedule_with_warmup", "num_warmup_steps": 0}, ["min_lr_rate"]),
    ],
)
def test_a_wrong_argument_of_a_transformers_schedule_is_refused(schedule, facts):
    (problem,) = validate_training(training(schedule))
    assert mentions(str(problem), *facts)


def test_the_manual_lists_every_schedule_of_transformers():
    manual = (Path(__file__).parents[3] / "docs/reference/manifest.md").read_text(encoding="utf-8")
    assert [name for name in WARMUP_SCHEDULES if f"`{name}`" not in manual] == []


@pytest.mark.parametrize(("max_lr", "warns"), [(0.1, True), ([0.001, 0.1], False)])
def test_a_cyclic_schedule_that_overrides_a_programs_rates_causes_a_warning(max_lr, warns):
    groups = tuple(DescribedGroup(0, (str(rate),), {"lr": rate, "momentum": 0}) for rate in (0.001, 0.1))
    description = OptimizerDescription((DescribedOptimizer("torch.optim", "SGD", {}),), groups)
    spec = training(ONE_CYCLE | {"max_lr": max_lr}).model_copy(update={"optimizer": None})
    assert validate_training(spec) == []
    warning = learning_rate_warning(spec, STEPS, 1, description)
    assert bool(warning) == warns
    assert not warns or mentions(warning.message, "param_groups[0]", "0.001", "max_lr", "[0.001, 0.1]")


@pytest.mark.parametrize("name", ["SequentialLR", "ChainedScheduler"])
def test_a_cyclic_part_of_a_combined_schedule_cycles_the_momentum_as_in_torch(name):
    milestones = {"milestones": [3]} if name == "SequentialLR" else {}
    config = {"name": name, "schedulers": [CONSTANT, CYCLIC | {"step_size_up": 4}], **milestones}
    spec = training(config, {"name": "SGD", "lr": 0.001, "momentum": 0.9})
    schedule = Schedule(spec.optimizer, spec.schedule)
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.001, momentum=0.9)
    parts = [lr_scheduler.ConstantLR(optimizer, 1.0), lr_scheduler.CyclicLR(optimizer, 0.001, 0.1, 4)]
    scheduler = getattr(lr_scheduler, name)(optimizer=optimizer, schedulers=parts, **milestones)
    for step in range(STEPS):
        schedule.advance(step, STEPS)
        assert schedule.groups() == [{key: optimizer.param_groups[0][key] for key in ("lr", "momentum")}]
        optimizer.step()
        scheduler.step()
