"""The advice on N and b, based on step times and gradient noise."""

import pytest
from msgspec import structs

from backupsync.analysis.backup_advisor import advise
from backupsync.analysis.gradient_noise import NoiseSample, mean_noise_scale
from backupsync.report.advisor_inputs import StepStats
from backupsync.spec import TrainingSpec


def training(name="SGD"):
    given = {"iterations": 10, "batchSize": 8, "optimizer": {"name": name, "lr": 0.1}}
    return TrainingSpec.model_validate(given)


def measured(*steps, workers=None, beside=0.0):
    """Ranks that each take the same time in every step."""
    arrivals = sorted(steps)[: workers or len(steps)]
    times = {rank: [seconds] * 10 for rank, seconds in enumerate(steps)}
    return StepStats(times=times, iteration_seconds=arrivals[-1] + beside, arrivals=arrivals)


def test_a_slow_machine_is_dropped_if_waiting_costs_more_than_its_gradient_is_worth():
    for noise in (0.1, 1000):
        advice = advise(measured(1, 1, 1, 3), 4, noise, training(), 4)
        assert (advice.best.workers, advice.best.backup_workers) == (3, 1)
    assert advise(measured(1, 1, 1, 1.1), 4, 1000, training(), 4).best.workers == 4


def test_speed_is_that_of_pollux_goodput():
    advice = advise(measured(1, 1, 1, 3, beside=0.5), 4, 6, training(), 4)
    assert [split.workers for split in advice.divisions] == [4, 3, 2]
    assert [split.iteration_seconds for split in advice.divisions] == pytest.approx([3.5, 1.5, 1.5])
    assert advice.of(3).speed == pytest.approx(3.5 * (1 + 6 / 4) / (1.5 * (1 + 6 / 3)))


@pytest.mark.parametrize(
    ("optimizer", "noise", "expected"),
    [("SGD", 1e9, 0.05), ("SGD", 0, 0.1), ("SGD", 4, 0.1 * 2 * 8 / (4 * 6)), ("AdamW", 4, 0.1 * 0.5**0.5)],
)
def test_the_learning_rate_follows_the_value_of_a_gradient(optimizer, noise, expected):
    advice = advise(measured(1, 1, 1, 1), 4, noise, training(optimizer), 4)
    assert advice.of(2).learning_rate == pytest.approx(expected)
    assert advice.of(4).learning_rate == pytest.approx(0.1)


def test_a_slowdown_of_all_workers_affects_every_iteration():
    """Steps of 1 and 9 seconds that all workers take together: waiting for fewer of them saves nothing."""
    times = {rank: [1.0, 9.0] * 10 for rank in range(4)}
    advice = advise(StepStats(times=times, iteration_seconds=5, arrivals=[5.0] * 4), 4, 4, training(), 4)
    assert advice.best.workers == 4
    assert advice.of(2).iteration_seconds == pytest.approx(5)


def test_additional_machines_are_modelled_on_the_measured_ones():
    advice = advise(measured(1, 3), 8, 1, training(), 2)
    assert advice.best.workers == 4
    assert advice.of(5).iteration_seconds == pytest.approx(3)


def test_a_backup_that_finishes_late_batches_is_absent_from_the_next_iterations():
    """One step in ten takes ten times as long: a single backup is mostly still busy when it is needed."""
    times = {rank: [1.0] * 9 + [10.0] for rank in range(4)}
    at_once = StepStats(times=times, iteration_seconds=4.1, arrivals=[1.0, 1.03, 1.47, 4.1])
    never = structs.replace(at_once, finishing=1.0)
    assert advise(at_once, 4, 4, training(), 4).of(3).iteration_seconds == pytest.approx(1.47)
    assert 2.2 < advise(never, 4, 4, training(), 4).of(3).iteration_seconds < 3.2


def test_the_noise_scale_of_a_run_is_the_mean_by_progress():
    """With 4 gradients, 8 updates at n = 4 make as much progress as 16 at n = 12."""
    samples = [(4, NoiseSample(400.0, 100.0))] * 8 + [(4, NoiseSample(12.0, 1.0))] * 16
    assert mean_noise_scale(samples) == pytest.approx(8)
    assert mean_noise_scale([]) is None
