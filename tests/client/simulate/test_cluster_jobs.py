"""Jobs on a simulated cluster take the right time, and fail or repeat steps when a real one would."""

import pytest
from msgspec import structs

from backupsync.inject import Profile
from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.types.actions import Start, Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.spec import RunPolicy, StragglerSpec
from backupsync_client.simulate.cluster import backend, simulation
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scenarios import steady_nodes
from backupsync_client.simulate.cluster.scheduler import Cluster, CompetingPod

SHORT = Job(hours=0.25, step_seconds=10, run_policy=RunPolicy(pendingDeadlineSeconds=900))
DDP = SHORT._replace(is_ddp=True)
ONE_SPARE = Cluster(nodes=steady_nodes(1, 2, 1, 1, 1))
HEALTHY = Cluster(nodes=steady_nodes(1, 1, 1, 1))
CONTESTED = structs.replace(HEALTHY, competing_pods=(CompetingPod(),))
both_kinds = pytest.mark.parametrize("job", [SHORT, DDP], ids=["parameter-server", "ddp"])


def run(job, cluster):
    [result] = simulation.simulate_jobs(job, cluster, [Profile()])
    return result


def reasons_of(result):
    return [event.reason for event in result.events]


@pytest.fixture
def delete_worker(monkeypatch):
    """Make the planner delete worker 1 during step 26, without looking for room first."""

    def arrange(grace_seconds=60, *, recreates=True):
        def careless_plan(job, observed, status, now):
            planned = plan(job, observed, status, now)
            if observed.aggregator is None or observed.aggregator.iteration < 25:
                return structs.replace(planned, requeue_after=1)
            actions = [action for action in planned.actions if recreates or not isinstance(action, Start)]
            stop = Stop(ReplicaId("worker", 1, 1), "", grace_seconds)
            return structs.replace(planned, actions=(*actions, stop))

        monkeypatch.setattr(backend, "plan", careless_plan)

    return arrange


@both_kinds
def test_without_room_a_job_takes_as_long_as_if_nothing_were_done(job):
    result = run(job, Cluster(nodes=steady_nodes(1, 2, 1, 1)))
    assert (result.seconds, result.seconds_without, result.seconds_healthy) == (1800, 1800, 900)
    assert result.replacements == 0
    assert result.withdrawals == reasons_of(result).count("SurgeCancelled") > 0


def test_a_parameter_server_job_trains_until_the_new_pod_takes_over():
    result = run(SHORT, ONE_SPARE)
    times = {event.reason: event.seconds for event in result.events}
    assert (result.replacements, result.withdrawals) == (1, 0)
    assert times["StragglerReplaced"] >= times["StragglerSurged"] + SHORT.start_seconds
    assert result.seconds == 900 + times["StragglerReplaced"] / 2


def test_a_ddp_job_keeps_its_other_pods_and_stops_only_to_save_and_start():
    result = run(DDP, structs.replace(ONE_SPARE, pull_seconds=200))
    times = {event.reason: event.seconds for event in result.events}
    assert (result.replacements, result.withdrawals, result.repeated_steps) == (1, 0, 0)
    assert times["WorkersRestarted"] >= times["StragglerSurged"] + 200
    stopped_seconds = result.seconds - 900 - times["WorkersRestarted"] / 2
    assert stopped_seconds == pytest.approx(DDP.save_seconds + DDP.start_seconds, abs=simulation.TICK_SECONDS)


def test_the_threshold_rule_restarts_a_worker_before_it_replaces_it():
    job = Job(backups=2, hours=1, stragglers=StragglerSpec(rule="Threshold"))
    result = run(job, Cluster(nodes=steady_nodes(1, 2, 1, 1, 1, 1, 1)))
    assert reasons_of(result).index("StragglerRestarted") < reasons_of(result).index("StragglerReplaced")
    assert (result.replacements, result.failure) == (1, None)


@both_kinds
def test_a_job_fails_if_a_competing_pod_takes_a_slot_that_it_needs(job, delete_worker):
    delete_worker()
    assert run(job, CONTESTED).failure == "PendingDeadlineExceeded"
    assert run(job, HEALTHY).failure is None


def test_a_backup_covers_a_missing_pod_only_with_a_parameter_server(delete_worker):
    delete_worker()
    result = run(SHORT._replace(workers=3, backups=1), CONTESTED)
    assert (result.failure, result.seconds) == (None, 900)
    assert run(DDP._replace(workers=3, backups=1), CONTESTED).failure == "PendingDeadlineExceeded"


@pytest.mark.parametrize(("job", "failure"), [(SHORT, "BelowQuorum"), (DDP, "NoProgress")])
def test_a_job_fails_if_a_pod_is_never_created_again(job, failure, delete_worker, monkeypatch):
    monkeypatch.setattr(simulation, "_NO_PROGRESS_SECONDS", 1000)
    delete_worker(recreates=False)
    assert run(job, HEALTHY).failure == failure


@pytest.mark.parametrize(
    ("grace_seconds", "saves", "repeated"),
    [(60, True, 0), (60, False, 6), (15, True, 6), (1, True, 5)],
    ids=["saves", "does-not-save", "killed-while-saving", "killed-in-the-step"],
)
def test_a_stop_without_a_save_repeats_the_steps_since_the_checkpoint(
    grace_seconds, saves, repeated, delete_worker
):
    delete_worker(grace_seconds)
    result = run(DDP._replace(saves_on_sigterm=saves, checkpoint_seconds=200), HEALTHY)
    assert (result.repeated_steps, result.failure) == (repeated, None)
    assert result.seconds >= 900 + DDP.start_seconds + repeated * DDP.step_seconds


def test_a_replacement_repeats_steps_if_the_save_outlasts_the_grace_period():
    result = run(DDP._replace(save_seconds=100), ONE_SPARE)
    assert result.repeated_steps > 0
    assert "SaveFailed" in reasons_of(result)


def test_jobs_that_are_simulated_together_do_not_affect_each_other():
    noisy = Profile.model_validate({"rules": [{"kind": "LogNormal", "sigma": 0.3}]})
    job = DDP._replace(save_seconds=100)
    assert simulation.simulate_jobs(job, ONE_SPARE, [noisy, Profile()])[1] == run(job, ONE_SPARE)
