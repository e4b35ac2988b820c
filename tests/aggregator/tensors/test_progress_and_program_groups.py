"""The job's progress, and the rates of the groups of a program's optimizer."""

from types import SimpleNamespace

import pytest
import torch
from message_facts import mentions
from torch.optim import lr_scheduler

from backupsync.optim.plain_values import from_plain_settings
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import (
    DescribedGroup,
    DescribedOptimizer,
    OptimizerDescription,
)
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec, ManifestError
from backupsync_aggregator.store.lr_schedule_position import SchedulePosition
from backupsync_aggregator.tensors.learning_rate import LearningRate, pace_of
from backupsync_aggregator.tensors.update_plan import plan_update

BATCH = 8
SGD = {"name": "SGD", "lr": 1}
TO_ZERO = {"name": "LinearLR", "start_factor": 1.0, "end_factor": 0.0}
MIXED = OptimizerDescription(
    (DescribedOptimizer("torch.optim", "SGD", {"lr": 0.4}), DescribedOptimizer("torch.optim", "AdamW", {})),
    (
        DescribedGroup(0, ("stem",), {"lr": 0.4, "momentum": 0.9}),
        DescribedGroup(1, ("head",), {"lr": 0.1, "betas": [0.9, 0.99]}),
    ),
)


def job(steps=1, **training) -> JobSpec:
    aggregation = {"workers": 2} | ({"localSteps": steps} if steps > 1 else {})
    spec = {"program": {"entrypoint": "a:B"}, "aggregation": aggregation}
    return JobSpec.model_validate(spec | {"training": {"batchSize": BATCH} | training})


def rate_of(spec, optimizer=None, per_epoch=None) -> LearningRate:
    rate = LearningRate(spec.training, spec.reference_workers, spec.aggregation.steps, optimizer)
    rate.follow([(0, pace_of(spec, 2, per_epoch))])
    return rate


def configured(position: SchedulePosition, spec: JobSpec) -> LearningRate:
    store = SimpleNamespace(spec=spec, rate=rate_of(spec), parameters=SimpleNamespace(updates=0))
    position.configure(store, 5)
    return store.rate


@pytest.mark.parametrize("schedule", [None, {"name": "StepLR", "step_size": 2}])
@pytest.mark.parametrize(
    "length",
    [
        {"iterations": 6},
        {"iterations": 6, "referenceWorkers": 3},
        {"epochs": 3},
        {"examples": 100, "scaling": "Adaptive"},
    ],
    ids=str,
)
def test_progress_follows_a_schedule_that_ends_with_the_job(length, schedule):
    ours = rate_of(job(optimizer=SGD, schedule=schedule, **length), per_epoch=5)
    manifests = rate_of(job(optimizer=SGD, schedule=TO_ZERO, **length), per_epoch=5)
    assert ours.progress() == ours.share_done() == 0
    for sizes in ([8, 8], [8, 8, 8], [8, 4], [8, 8], [8, 8, 8], [8]):
        assert ours.progress() == pytest.approx(1 - manifests.at(0, manifests._reference).base)
        for rate in (ours, manifests):
            rate.applied(len(sizes), sizes, extra=max(0, len(sizes) - 2))
            rate.leave_out(2 if "epochs" in length and 4 in sizes else 0)
    assert ours.share_done() == 1


def test_progress_counts_an_epochs_short_last_ticket_of_local_steps_in_full():
    rate = rate_of(job(steps=4, optimizer=SGD, epochs=2), per_epoch=2)
    rate.applied(2, [4 * BATCH, 1])
    assert rate.progress() == 0.5


def test_a_cool_down_that_a_branch_adds_counts_the_mini_batches_that_its_source_has_skipped():
    spec = job(optimizer=SGD, epochs=2)
    source = SchedulePosition(spec, {}, None)
    rate = configured(source, spec)
    rate.applied(2, [BATCH] * 2)
    rate.leave_out(4)
    spec = job(optimizer=SGD, epochs=2, schedule=TO_ZERO)
    branch = configured(SchedulePosition(spec, {"schedule": source.state()}, None), spec)
    assert branch.at(0, 2).base == pytest.approx(1 - 6 / 10)


def test_progress_is_unknown_for_epochs_of_a_stream():
    rate = rate_of(job(optimizer=SGD, epochs=2))
    assert rate.progress() is rate.share_done() is None


@pytest.mark.parametrize(
    ("schedule", "make"),
    [
        ({"name": "CosineAnnealingLR"}, lambda one, _: lr_scheduler.CosineAnnealingLR(one, 10)),
        (
            {"name": "OneCycleLR", "max_lr": [1, 2]},
            lambda one, index: lr_scheduler.OneCycleLR(one, max_lr=index + 1, total_steps=10),
        ),
    ],
)
def test_the_manifests_schedule_applies_to_each_optimizer_of_the_program(schedule, make):
    rate = rate_of(job(iterations=10, schedule=schedule), MIXED)
    optimizers = [
        torch.optim.SGD([torch.zeros(1)], lr=0.4, momentum=0.9),
        torch.optim.AdamW([torch.zeros(1)], lr=0.1, betas=(0.9, 0.99)),
    ]
    schedulers = [make(optimizer, index) for index, optimizer in enumerate(optimizers)]
    for _ in range(9):
        for group, values, scheduler in zip(MIXED.groups, rate.at(0, 2).groups, schedulers, strict=True):
            expected = scheduler.optimizer.param_groups[0]
            assert from_plain_settings(group.settings | values) == {
                key: expected[key] for key in group.settings
            }
            scheduler.optimizer.step()
            scheduler.step()
        rate.applied(2)


def test_a_list_of_rates_must_fit_the_programs_groups():
    with pytest.raises(ManifestError) as refusal:
        rate_of(job(iterations=10, schedule={"name": "OneCycleLR", "max_lr": [1, 2, 3]}), MIXED)
    assert mentions(str(refusal.value), "spec.training.schedule", "max_lr", "2 parameter groups")


def test_warmup_and_scaling_multiply_the_rates_of_the_programs_schedule():
    spec = job(iterations=10, warmup={"examples": 64, "startFactor": 0}, scaling="Linear", referenceWorkers=4)
    groups = rate_of(spec, MIXED).at(16, 2, ({"lr": 0.8, "momentum": 0.5}, {})).groups
    assert groups == ({"lr": 0.8 / 4 / 2, "momentum": 0.5}, {"lr": 0.1 / 4 / 2})


@pytest.mark.parametrize(("name", "like"), [("Lion", "Adam"), ("FusedAdam", "Adam"), ("SGDW", "SGD")])
def test_adaptive_scaling_treats_another_packages_class_like_its_relative_in_torch(name, like):
    settings = {"iterations": 10, "scaling": "Adaptive"}
    group = DescribedGroup(0, ("stem",), {"lr": 1})
    ours = rate_of(job(**settings), OptimizerDescription((DescribedOptimizer("other", name, {}),), (group,)))
    assert ours.at(0, 8).base == rate_of(job(optimizer={"name": like, "lr": 1}, **settings)).at(0, 8).base


@pytest.mark.parametrize("kind", ["manifest", "local steps", "program"])
@pytest.mark.parametrize(("stem", "expected"), [("trainable", 0.4), ("frozen", 0.1)])
def test_the_reported_rate_is_that_of_the_first_group_that_trains(kind, stem, expected):
    groups = [{"match": ["stem"], "lr": 0.4}, {"match": ["head"], "lr": 0.1}]
    optimizer = None if kind == "program" else SGD | {"groups": groups}
    spec = job(steps=2 if kind == "local steps" else 1, iterations=10, optimizer=optimizer)
    schema = Schema(
        (TensorEntry("stem", "float32", (1,), stem), TensorEntry("head", "float32", (1,), "trainable"))
    )
    rate = rate_of(spec, None if optimizer else MIXED)
    assert plan_update(spec, rate, schema, [BATCH] * 2, 0, None).learning_rate == expected
