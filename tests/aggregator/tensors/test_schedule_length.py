"""A schedule ends with the job, whatever the job counts and however it is scaled."""

import pytest
import torch
from message_facts import mentions
from torch.optim import lr_scheduler

from backupsync.spec import JobSpec, ScheduleSpec
from backupsync.trace import Header, Pace, Resumed
from backupsync_aggregator.tensors.learning_rate import LearningRate, pace_of, paces_of
from backupsync_aggregator.tensors.schedule_checks import (
    length_mismatch,
    length_problems,
    schedule_problems,
)

BATCH = 8
COSINE = {"name": "CosineAnnealingLR"}


def transformers():
    return pytest.importorskip("transformers")


def job(schedule: dict, workers: int = 2, mode: str = "Sync", **training) -> JobSpec:
    given = {"batchSize": BATCH, "optimizer": {"name": "SGD", "lr": 0.4}, "schedule": schedule} | training
    return JobSpec.model_validate({
        "program": {"entrypoint": "a:B"},
        "aggregation": {"workers": workers, "mode": mode},
        "training": given,
    })  # fmt: skip


def rates(spec: JobSpec, accepted: list[int], batches: int | None = None) -> list[float]:
    """The rate of every update, given the number of gradients in each."""
    rate = LearningRate(spec.training, spec.reference_workers)
    rate.follow([(0, pace_of(spec, spec.aggregation.workers, batches))])
    found = []
    for gradients in accepted:
        found.append(rate.at(0, gradients).base)
        rate.applied(gradients, [BATCH] * gradients)
    return found


def reference_rates(steps: int, make) -> list[float]:
    """The rates of a plain PyTorch loop: one scheduler step after each optimizer step."""
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.4)
    scheduler = make(optimizer)
    found = []
    for _ in range(steps):
        found.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return found


@pytest.mark.parametrize(
    ("schedule", "make"),
    [
        (COSINE, lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=30)),
        ({"name": "PolynomialLR"}, lambda o: lr_scheduler.PolynomialLR(o, total_iters=30)),
        (
            {"name": "LinearLR", "start_factor": 1, "end_factor": 0.1},
            lambda o: lr_scheduler.LinearLR(o, start_factor=1, end_factor=0.1, total_iters=30),
        ),
        ({"name": "LinearLR"}, lr_scheduler.LinearLR),
        (
            {"name": "OneCycleLR", "max_lr": 1.0, "cycle_momentum": False},
            lambda o: lr_scheduler.OneCycleLR(o, max_lr=1.0, total_steps=30, cycle_momentum=False),
        ),
        (
            {
                "name": "SequentialLR",
                "schedulers": [{"name": "LinearLR", "start_factor": 0.1, "total_iters": 6}, COSINE],
                "milestones": [6],
            },
            lambda o: lr_scheduler.SequentialLR(
                o,
                [
                    lr_scheduler.LinearLR(o, start_factor=0.1, total_iters=6),
                    lr_scheduler.CosineAnnealingLR(o, T_max=24),
                ],
                milestones=[6],
            ),
        ),
        (
            {"name": "ChainedScheduler", "schedulers": [{"name": "ExponentialLR", "gamma": 0.9}, COSINE]},
            lambda o: lr_scheduler.ChainedScheduler(
                [lr_scheduler.ExponentialLR(o, gamma=0.9), lr_scheduler.CosineAnnealingLR(o, T_max=30)]
            ),
        ),
        (
            {"name": "get_constant_schedule_with_warmup", "num_warmup_steps": 5},
            lambda o: transformers().get_constant_schedule_with_warmup(o, 5),
        ),
        (
            {"name": "get_linear_schedule_with_warmup", "num_warmup_steps": 5},
            lambda o: transformers().get_linear_schedule_with_warmup(o, 5, 30),
        ),
        (
            {"name": "get_linear_schedule_with_warmup", "num_warmup_steps": 0.1},
            lambda o: transformers().get_linear_schedule_with_warmup(o, 3, 30),
        ),
        (
            {"name": "get_cosine_schedule_with_warmup", "num_warmup_steps": 5},
            lambda o: transformers().get_cosine_schedule_with_warmup(o, 5, 30),
        ),
        (
            {
                "name": "get_cosine_with_hard_restarts_schedule_with_warmup",
                "num_warmup_steps": 5,
                "num_cycles": 3,
            },
            lambda o: transformers().get_cosine_with_hard_restarts_schedule_with_warmup(o, 5, 30, 3),
        ),
        (
            {"name": "get_polynomial_decay_schedule_with_warmup", "num_warmup_steps": 5, "power": 2},
            lambda o: transformers().get_polynomial_decay_schedule_with_warmup(o, 5, 30, power=2),
        ),
        (
            {"name": "get_inverse_sqrt_schedule", "num_warmup_steps": 5},
            lambda o: transformers().get_inverse_sqrt_schedule(o, 5),
        ),
        (
            {"name": "get_wsd_schedule", "num_warmup_steps": "1e-1", "num_decay_steps": 0.2},
            lambda o: transformers().get_wsd_schedule(o, 3, 6, 30),
        ),
        (
            {"name": "get_wsd_schedule", "num_warmup_steps": 0, "num_decay_steps": 30},
            lambda o: transformers().get_wsd_schedule(o, 0, 30, 30),
        ),
        (
            {"name": "get_cosine_with_min_lr_schedule_with_warmup", "num_warmup_steps": 5, "min_lr": 0.1},
            lambda o: transformers().get_cosine_with_min_lr_schedule_with_warmup(o, 5, 30, min_lr=0.1),
        ),
        (
            {
                "name": "get_cosine_with_min_lr_schedule_with_warmup",
                "num_warmup_steps": 5,
                "min_lr_rate": 0.1,
            },
            lambda o: transformers().get_cosine_with_min_lr_schedule_with_warmup(o, 5, 30, min_lr_rate=0.1),
        ),
    ],
    ids=lambda value: value["name"] if isinstance(value, dict) else "",
)
@pytest.mark.filterwarnings("ignore:The epoch parameter")  # torch 2.6's SequentialLR passes it itself
def test_a_schedule_without_a_length_equals_that_of_an_equally_long_loop(schedule, make):
    expected = reference_rates(30, make)
    spec = job(schedule, iterations=30)
    assert schedule_problems(spec.training.optimizer, spec.training.schedule) == []
    assert rates(spec, [2] * 30) == expected
    assert rates(job(schedule, epochs=5), [2] * 30, batches=12) == expected
    assert rates(job(schedule, examples=60 * BATCH), [2] * 30) == expected


@pytest.mark.parametrize("warmup_type", ["linear", "cosine", "1-sqrt"])
@pytest.mark.parametrize("decay_type", ["linear", "cosine", "1-sqrt"])
def test_warmup_stable_decay_has_the_shapes_of_transformers(warmup_type, decay_type):
    arguments = {"num_warmup_steps": 7, "num_stable_steps": 5, "num_decay_steps": 11, "min_lr_ratio": 0.1}
    arguments |= {"warmup_type": warmup_type, "decay_type": decay_type, "num_cycles": 0.4}
    expected = reference_rates(30, lambda o: transformers().get_wsd_schedule(o, **arguments))
    spec = job({"name": "get_wsd_schedule"} | arguments, epochs=1)  # a stream, of unknown length
    assert length_problems(spec.training.schedule, None) == []
    assert rates(spec, [2] * 30) == expected


@pytest.mark.parametrize("later", [1, 4])
def test_a_job_that_is_scaled_ends_its_schedule_with_its_end(later):
    steady = rates(job(COSINE, iterations=40), [2] * 40)
    assert rates(job(COSINE, iterations=40), [2] * 20 + [later] * 20) == steady
    by_epochs = rates(job(COSINE, epochs=4), [2] * 20 + [later] * (40 // later), batches=20)
    assert by_epochs[:20] == steady[:20]
    assert by_epochs[20:] == (steady[20::2] if later == 4 else [rate for rate in steady[20:] for _ in "12"])


def test_a_length_that_was_given_is_not_overrun_by_a_job_that_is_scaled():
    found = rates(job(COSINE | {"T_max": 40}, iterations=40), [2] * 20 + [8] * 20)
    assert found == sorted(found, reverse=True)


def test_async_takes_one_gradient_for_an_update():
    spec = job(COSINE, workers=4, mode="Async", iterations=40)
    assert pace_of(spec, 4, None) == Pace(steps=10, gradients=1)
    assert rates(spec, [1] * 40)[::4] == reference_rates(
        10, lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=10)
    )


def test_short_mini_batches_do_not_hold_a_schedule_up():
    steps = {"name": "StepLR", "step_size": 1, "gamma": 0.5}
    spec = job(steps, workers=1, epochs=3)
    rate = LearningRate(spec.training, 1)
    rate.follow([(0, pace_of(spec, 1, 2))])
    found, examples = [], 0
    for size in (8, 1) * 3:  # the second of each pass has one example left
        found.append(rate.at(examples, 1).base)
        rate.applied(1)
        examples += size
    assert found == [0.4 * 0.5**step for step in range(6)]


def rates_by_size(
    spec: JobSpec, sizes: list[int], pace: Pace | None = None, weight: float = 1
) -> list[float]:
    """The rate of every update of one worker, given the examples in each."""
    rate = LearningRate(spec.training, 1)
    rate.follow([(0, pace or pace_of(spec, 1, None))])
    rate.batch_weight = lambda: weight
    found = []
    for size in sizes:
        found.append(rate.at(rate.examples, 1).base)
        rate.applied(1, [size])
    return found


def test_a_schedule_follows_the_examples_of_a_job_that_counts_them():
    sizes = [BATCH, 2] * 16
    expected = reference_rates(20, lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=20))
    found = rates_by_size(job(COSINE, workers=1, examples=sum(sizes)), sizes)
    assert found == [expected[sum(sizes[:update]) // BATCH] for update in range(len(sizes))]


def test_a_trace_that_counted_short_mini_batches_in_full_keeps_its_rates():
    found = rates_by_size(job(COSINE, workers=1, examples=20 * BATCH), [BATCH, 2] * 10, Pace(steps=20))
    assert found == reference_rates(20, lambda o: lr_scheduler.CosineAnnealingLR(o, T_max=20))


@pytest.mark.parametrize(
    ("end", "size", "weight", "updates_per_step"),
    [
        ({"examples": 800}, BATCH, 0.5, 2),
        ({"epochs": 3}, BATCH, 0.5, 2),
        ({"iterations": 90}, BATCH, 0.5, 1),
        ({"examples": 800}, BATCH // 4, 1, 4),
    ],
)
def test_an_adaptive_schedule_weighs_mini_batches_as_any_other(end, size, weight, updates_per_step):
    halving = {"name": "StepLR", "step_size": 1, "gamma": 0.5}
    found = rates_by_size(job(halving, workers=1, scaling="Adaptive", **end), [size] * 8, weight=weight)
    assert found == [0.4 * 0.5 ** (update // updates_per_step) for update in range(8)]


def test_a_job_whose_length_changed_stretches_its_schedule():
    spec = job(COSINE, iterations=20)
    rate = LearningRate(spec.training, 2)
    rate.follow([(0, Pace(steps=20, gradients=2)), (20, Pace(steps=40, gradients=2))], updates=19)
    short, long = rates(spec, [2] * 20), rates(job(COSINE, iterations=40), [2] * 40)
    assert rate.at(0, 2).base == short[19]
    rate.applied(2)
    assert rate.at(0, 2).base == long[20]


def test_a_trace_records_the_pace_of_each_segment():
    def resumed(iteration, pace):
        return Resumed(at=0, epoch=2, iteration=iteration, next_ticket=0, pace=pace)

    header = Header(job="a", uid="u", manifest={}, started=0, initial_digest="", threads=1)
    one, other = Pace(steps=1), Pace(steps=2)
    assert paces_of([header, resumed(8, one), resumed(4, other)]) == [(0, Pace(by_examples=True)), (4, other)]


def test_a_trace_of_version_1_counts_the_steps_in_examples():
    spec = job({"name": "ExponentialLR", "gamma": 0.5}, iterations=9)
    header = Header(job="a", uid="u", manifest={}, started=0, initial_digest="", threads=1)
    ((_, pace),) = paces_of([header])
    assert rates_by_size(spec, [BATCH // 2] * 3, pace) == [0.4, 0.4, 0.2]


@pytest.mark.parametrize(
    ("schedule", "facts"),
    [
        (COSINE | {"T_max": 115}, ["T_max", "115", "78", "stops", "67 %"]),
        (COSINE | {"T_max": 40}, ["T_max", "40", "78", "38 steps"]),
        (
            {"name": "OneCycleLR", "max_lr": 1, "epochs": 5, "steps_per_epoch": 10},
            ["is 50, but the job takes 78"],
        ),
        (
            {"name": "SequentialLR", "schedulers": [COSINE, COSINE | {"T_max": 20}], "milestones": [10]},
            ["schedulers.1.T_max", "30", "78"],
        ),
    ],
)
def test_a_length_that_does_not_fit_the_job_is_reported_with_both_numbers(schedule, facts):
    warning = length_mismatch(ScheduleSpec.model_validate(schedule), 78)
    assert mentions(warning.fact, *facts)
    assert "end with the job" in warning.remedy


@pytest.mark.parametrize(
    "schedule", [COSINE, COSINE | {"T_max": 78}, {"name": "StepLR", "step_size": 5}, {"name": "LinearLR"}]
)
def test_a_schedule_that_fits_or_has_no_end_causes_no_warning(schedule):
    assert length_mismatch(ScheduleSpec.model_validate(schedule), 78) is None


def test_a_length_is_required_when_the_jobs_length_is_unknown():
    (problem,) = length_problems(ScheduleSpec.model_validate(COSINE), None)
    assert problem.field == "spec.training.schedule.T_max"
    assert "the dataset has no length" in problem.remedy
    assert length_problems(ScheduleSpec.model_validate(COSINE | {"T_max": 9}), None) == []
