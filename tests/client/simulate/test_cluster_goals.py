"""The operator meets its goals on finite clusters."""

import pytest

from backupsync_client.simulate import FIRST_SEED
from backupsync_client.simulate.cluster.scenarios import BY_NAME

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
