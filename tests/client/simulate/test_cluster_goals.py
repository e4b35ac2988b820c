"""The operator meets its goals on finite clusters."""

import pytest

from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scenarios import BY_NAME, ClusterScenario, steady_nodes
from backupsync_client.simulate.cluster.scheduler import Cluster, Scheduler
from backupsync_client.simulate.comparison import FIRST_SEED

PARAMETER_SERVER = "parameter-server"
DDP = "ddp"


def simulate(name, kind, jobs=1):
    [scenario] = BY_NAME[name]
    job = scenario.job._replace(is_ddp=kind == DDP)
    result = scenario._replace(job=job).simulate(range(FIRST_SEED, FIRST_SEED + jobs))
    assert {(job.failure, job.repeated_steps) for job in result.jobs} == {(None, 0)}
    return result


@pytest.mark.parametrize("kind", [PARAMETER_SERVER, DDP])
@pytest.mark.parametrize(
    ("name", "goal"),
    [
        ("spare-node", 1.02),
        ("8-of-16", 1.04),
        ("8-of-32", 1.04),
        ("intermittent", 1.08),
        ("long-steps", 1.03),
        ("first-spare-slow", 1.10),
        ("autoscaler", 1.04),
    ],
)
def test_a_job_leaves_its_slow_node(name, goal, kind):
    assert simulate(name, kind).time_ratio <= goal


@pytest.mark.parametrize("node_minutes", [4, 7, 9])
def test_after_a_shortage_the_slow_worker_gets_the_first_node_that_is_added(monkeypatch, node_minutes):
    autoscale = Scheduler._autoscale
    nodes = set()

    def autoscale_after_an_hour(scheduler, requests, now):
        nodes.update(scheduler.nodes)
        if now >= scheduler.training_began + 3600:
            autoscale(scheduler, requests, now)

    monkeypatch.setattr(Scheduler, "_autoscale", autoscale_after_an_hour)
    cluster = Cluster(nodes=steady_nodes(1, 1.4, 1, 1), add_node_seconds=60.0 * node_minutes)
    result = ClusterScenario("shortage", "", cluster, Job(step_seconds=8.0, hours=6)).simulate(range(1))
    assert (len(nodes), result.jobs[0].replacements) == (5, 1)
    assert result.time_ratio <= 1.07


def test_a_long_start_costs_little_if_training_continues():
    assert simulate("long-start", PARAMETER_SERVER).time_ratio <= 1.04


def test_a_backup_lets_a_worker_leave_under_a_full_quota():
    result = simulate("full-quota-backup", PARAMETER_SERVER)
    assert result.jobs[0].replacements == 1
    assert result.time_ratio <= 1.02


@pytest.mark.parametrize(("kind", "goal"), [(PARAMETER_SERVER, 1.005), (DDP, 1.015)])
@pytest.mark.parametrize("name", ["all-spares-slow", "full-quota", "competing-pod", "competing-pod-quota"])
def test_without_room_on_a_fast_node_trying_costs_little(name, kind, goal):
    assert simulate(name, kind).time_over_never_acting <= goal


@pytest.mark.parametrize("kind", [PARAMETER_SERVER, DDP])
@pytest.mark.parametrize(("name", "jobs"), [("healthy-nodes", 2), ("healthy-long-steps", 10)])
def test_a_healthy_job_gets_no_new_pod(name, jobs, kind):
    assert {(job.replacements, job.withdrawals) for job in simulate(name, kind, jobs).jobs} == {(0, 0)}
