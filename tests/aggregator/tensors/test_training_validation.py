"""The training section of a manifest, checked before anything is started."""

import pytest
from message_facts import mentions

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.tensors.training_spec_checks import (
    check_training,
    training_warnings,
    validate_training,
)

CYCLE = {"name": "OneCycleLR", "max_lr": 1}


def test_a_valid_training_section_has_no_problems(toys):
    training = toys.spec(
        optimizer={
            "name": "AdamW",
            "weight_decay": "1e-2",
            "groups": [{"match": ["*.bias"], "weight_decay": 0}],
        },
        schedule={"name": "CosineAnnealingLR", "T_max": 100},
        warmup={"examples": 100},
    ).training
    assert validate_training(training) == []
    check_training(training, Schema((toys.entry("w", 2, 2), toys.entry("w.bias", 2))))


def test_problems_name_field_value_and_remedy(toys):
    (problem,) = validate_training(toys.spec(optimizer={"name": "RMSProp"}).training)
    assert problem.field == "spec.training.optimizer.name"
    assert problem.value == "'RMSProp'"
    assert "did you mean RMSprop?" in problem.remedy


def test_a_schedule_is_checked_once_the_optimizer_is_valid(toys):
    schedule = {"name": "StepLR"}
    both = toys.spec(optimizer={"momentun": 1}, schedule=schedule).training
    assert [p.field for p in validate_training(both)] == ["spec.training.optimizer.momentun"]
    sound = toys.spec(schedule=schedule).training
    assert [p.field for p in validate_training(sound)] == ["spec.training.schedule.step_size"]


def test_a_check_against_the_model_raises_every_problem_as_one_error(toys):
    training = toys.spec(optimizer={"groups": [{"match": ["a*"]}, {"match": ["b*"]}]}).training
    with pytest.raises(BackupSyncError) as caught:
        check_training(training, Schema((toys.entry("weight", 2),)))
    assert [p.field for p in caught.value.problems] == [
        "spec.training.optimizer.groups.0.match",
        "spec.training.optimizer.groups.1.match",
    ]


def test_a_mistyped_value_is_reported_with_the_right_spelling(toys):
    def found(**training):
        return [
            (p.field.rsplit(".", 1)[-1], p.remedy) for p in validate_training(toys.spec(**training).training)
        ]

    sgd = {"name": "SGD", "lr": 0.1}
    assert found(optimizer=sgd | {"momentum": "0,9"}) == [("momentum", "has a decimal comma: write 0.9")]
    for given, name, spelling in [
        ({"optimizer": {"name": "AdamW", "lr": 0.1, "betas": [0, 9, 0, 95]}}, "betas", "[0.9, 0.95]"),
        ({"optimizer": sgd | {"groups": [{"match": ["*"], "weight_decay": "None"}]}}, "weight_decay", "null"),
        ({"optimizer": sgd | {"maximize": "false"}}, "maximize", "false, without quotes"),
        ({"schedule": {"name": "MultiStepLR", "milestones": "10, 20"}}, "milestones", "[10, 20]"),
    ]:
        ((field, remedy),) = found(**given)
        assert field == name and spelling in remedy
    assert found(schedule={"name": "MultiStepLR", "milestones": [0, 10, 20, 30]}) == []


def test_a_group_may_match_parameters_that_are_unfrozen_later(toys):
    training = toys.spec(optimizer={"groups": [{"match": ["backbone.*"], "lr": 0.01}]}).training
    frozen = toys.entry("backbone.weight", 2, role="frozen")
    check_training(training, Schema((toys.entry("head", 2), frozen)))


def test_a_length_that_does_not_fit_causes_a_warning_before_the_job_starts(toys):
    spec = toys.spec(iterations=100, schedule={"name": "CosineAnnealingLR", "T_max": 300})
    (remark,) = training_warnings(spec)
    assert mentions(remark, "T_max", "300", "100")


@pytest.mark.parametrize(
    ("training", "facts"),
    [
        ({"warmup": {"examples": 9000}}, ["warmup.examples", "9000", "1600"]),
        ({"schedule": {"name": "StepLR", "step_size": 7}}, ["almost zero", "21 of 100"]),
        ({"schedule": {"name": "ExponentialLR", "gamma": 0.8}}, ["in updates, not in epochs"]),
        ({"schedule": {"name": "StepLR", "step_size": 30}}, []),
        ({"optimizer": {"lr": 0.5}, "schedule": CYCLE}, ["optimizer.lr = 0.5 has no effect: OneCycleLR"]),
        ({"optimizer": {"lr": 1, "momentum": 0.5}, "schedule": CYCLE}, ["momentum = 0.5 has no effect"]),
        (
            {"optimizer": {"name": "Adam", "lr": 1, "betas": [0.5, 0.9]}, "schedule": CYCLE},
            ["betas[0] = 0.5"],
        ),
        ({"optimizer": {"lr": 1, "momentum": 0.9}, "schedule": CYCLE}, []),
        ({"optimizer": {"lr": 1, "momentum": 0.5}, "schedule": CYCLE | {"cycle_momentum": False}}, []),
        ({"schedule": {"name": "CosineAnnealingWarmRestarts", "T_0": 10}}, []),
        ({"schedule": {"name": "CosineAnnealingLR"}, "warmup": {"examples": 1600}}, []),
    ],
)
def test_a_rate_that_never_peaks_or_ends_early_causes_a_warning(toys, training, facts):
    remarks = training_warnings(toys.spec(iterations=100, batchSize=8, **training))
    assert bool(remarks) == bool(facts)
    assert not facts or mentions(remarks[0], *facts)
