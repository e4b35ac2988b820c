"""Jobs on simulated spot machines: what a loss costs, and how much of the paid time trains."""

import random
from statistics import fmean

import pytest

from backupsync.analysis.mirrors import choose_mirrors
from backupsync.spec import RunPolicy
from backupsync_client.simulate.cluster.scheduler import NODE_DELETION_SECONDS
from backupsync_client.simulate.cluster.spot_scenarios import REDISTRIBUTING_JOB, SPOT_BY_NAME, WAITING_JOB
from backupsync_client.simulate.cluster.spot_simulation import (
    COPY_SECONDS,
    G4DN,
    P3,
    MachineChange,
    simulate_spot_job,
    takes_both_copies,
)
from backupsync_client.simulate.comparison import FIRST_SEED

HOUR = 3600
MACHINES = tuple("abcdefgh")
PULL_SECONDS = 100
JOB = REDISTRIBUTING_JOB._replace(
    hours=1.0, checkpoint_seconds=600.0, save_seconds=0.0, background_save_seconds=0.0
)


def simulate(*changes, job=JOB):
    return simulate_spot_job(job, [MachineChange(0, MACHINES), *changes], PULL_SECONDS, random.Random(0))


def wasted_seconds(result):
    return result.paid_seconds - result.trained_seconds


@pytest.mark.parametrize("name", ["spot-p3", "spot-g4dn"])
def test_a_job_that_redistributes_uses_most_of_what_it_pays_for(name):
    waiting, redistributing = (one.simulate(range(FIRST_SEED, FIRST_SEED + 2)) for one in SPOT_BY_NAME[name])
    assert waiting.trained_share < 0.65
    assert redistributing.trained_share >= 0.85
    assert [job.failure for job in redistributing.jobs] == [None, None]
    assert [job.paid_seconds for job in waiting.jobs] == [job.paid_seconds for job in redistributing.jobs]


@pytest.mark.parametrize(("market", "running_share"), [(P3, 0.75), (G4DN, 0.53)])
def test_as_many_machines_run_as_in_the_trace(market, running_share):
    seconds = 1000 * HOUR
    changes = market.draw(8, seconds, random.Random(0))
    machine_seconds = sum((len(one.added) - len(one.lost)) * (seconds - one.seconds) for one in changes)
    assert machine_seconds / (8 * seconds) == pytest.approx(running_share, abs=0.08)


def test_the_start_and_the_checkpoints_are_paid_for():
    start_seconds = PULL_SECONDS + JOB.start_seconds
    assert wasted_seconds(simulate()) == pytest.approx(8 * start_seconds, abs=8 * 10)
    with_checkpoints = simulate(job=JOB._replace(save_seconds=100.0, background_save_seconds=10.0))
    assert wasted_seconds(with_checkpoints) - wasted_seconds(simulate()) == 8 * 5 * 10


@pytest.mark.parametrize(("first_loss", "is_cancelled"), [(650, True), (705, False)])
def test_a_loss_cancels_the_running_write(first_loss, is_cancelled):
    changes = (MachineChange(first_loss, lost=MACHINES[:1]), MachineChange(790, lost=MACHINES[1:6]))
    result = simulate(*changes, job=JOB._replace(hours=0.23, save_seconds=100.0))
    assert result.returns_to_checkpoint == 1
    assert (result.trained_seconds == 0) == is_cancelled


def test_training_waits_for_a_checkpoint_only_if_the_copies_stay_incomplete():
    def waited_seconds(count):
        changes = losses(MACHINES[:count], 590, COPY_SECONDS)
        slow, fast = (
            simulate(*changes, job=JOB._replace(hours=0.3, save_seconds=one)) for one in (50.0, 0.0)
        )
        assert slow.returns_to_checkpoint == 0
        return (fast.trained_seconds - slow.trained_seconds) / (8 - count)

    assert (waited_seconds(1), waited_seconds(3)) == (0, pytest.approx(50))


def test_a_replacement_waits_for_the_old_pods_deletion_and_for_its_own_start():
    result = simulate(MachineChange(1000, added=("new",), lost=("a",)))
    idle_seconds = NODE_DELETION_SECONDS + PULL_SECONDS + JOB.start_seconds
    pause_seconds = 2 + JOB.step_seconds * 8 / 7
    expected = wasted_seconds(simulate()) + idle_seconds + 7 * pause_seconds
    assert wasted_seconds(result) == pytest.approx(expected, abs=10)


def test_with_a_fixed_time_per_pass_seven_machines_are_as_fast_as_four():
    seven = simulate(MachineChange(1000, lost=MACHINES[:1]))
    four = simulate(MachineChange(1000, lost=MACHINES[:1]), *losses(MACHINES[1:4], 1100, COPY_SECONDS + 5))
    assert four.trained_seconds_fixed_pass == pytest.approx(seven.trained_seconds_fixed_pass, rel=0.01)
    assert four.trained_seconds < 0.8 * seven.trained_seconds


def losses(machines, first, interval):
    return [MachineChange(first + index * interval, lost=(name,)) for index, name in enumerate(machines)]


@pytest.mark.parametrize(("interval", "returns"), [(COPY_SECONDS + 5, False), (COPY_SECONDS, True)])
def test_only_losses_in_quick_succession_take_both_copies(interval, returns):
    assert bool(simulate(*losses(MACHINES[:7], 1000, interval)).returns_to_checkpoint) == returns


def test_a_return_to_the_checkpoint_loses_the_steps_since_then():
    early, late = (simulate(MachineChange(at, lost=MACHINES[:5])) for at in (1300, 1700))
    assert (early.returns_to_checkpoint, late.returns_to_checkpoint) == (1, 1)
    assert wasted_seconds(late) - wasted_seconds(early) == 8 * 400


def test_a_job_that_loses_a_machine_before_it_trains_begins_after_its_deadline():
    result = simulate(MachineChange(10, lost=("a",)))
    assert result.longest_standstill_seconds == pytest.approx(JOB.quorum_deadline_seconds, abs=10)


def test_with_the_default_deadline_only_the_job_that_waits_fails():
    jobs = (job._replace(hours=2.0, run_policy=RunPolicy()) for job in (WAITING_JOB, REDISTRIBUTING_JOB))
    failures = [simulate(*losses("ab", 1000, 100), job=job).failure for job in jobs]
    assert failures == ["PendingDeadlineExceeded", None]


@pytest.mark.parametrize("count", [1, 2, 3])
def test_both_copies_are_lost_as_often_as_with_the_aggregators_placement(count):
    choose = random.Random(0)
    mirrors = choose_mirrors(MACHINES)
    draws = [set(choose.sample(range(8), count)) for _ in range(1000)]
    expected = fmean(any(mirrors[index] in lost for index in lost) for lost in draws)
    simulated = fmean(takes_both_copies(MACHINES[:count], MACHINES, 8, choose) for _ in draws)
    assert simulated == pytest.approx(expected, abs=0.06)
