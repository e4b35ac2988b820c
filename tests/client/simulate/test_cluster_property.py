"""On random clusters, no job fails or repeats a step because of a replacement.

Every job fits on its cluster and meets no fault, so it would finish if the operator never acted.
"""

import math
import random

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis_examples import examples

from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scenarios import ClusterScenario
from backupsync_client.simulate.cluster.scheduler import Cluster, CompetingPod, Node


def random_job(rng):
    step_seconds = rng.choice([4, 15, 60, 120])
    return Job(
        workers=rng.randint(2, 8),
        backups=rng.choice([0, 0, 1, 2]),
        hours=min(6, 600 * step_seconds / 3600),
        step_seconds=step_seconds,
        start_seconds=rng.choice([10, 50, 290, 660]),
        save_seconds=rng.choice([1, 10, 55]),
        is_ddp=rng.random() < 0.5,
    )


def random_slow_node(rng):
    return Node(rng.choice([1.15, 1.4, 2.2, 4]), rng.choice([None, None, (120, 60), (1200, 600)]))


def random_competing_pod(rng):
    return CompetingPod(
        arrival_seconds=rng.choice([0, rng.uniform(0, 3600)]),
        run_seconds=rng.choice([300, 1800, 7200]),
        shares_quota=rng.random() < 0.3,
    )


def random_cluster(rng, pods):
    slots = rng.choice([1, 1, 2, 4])
    needed = math.ceil(pods / slots)
    count = needed + rng.choice([0, 1, 3])
    nodes = [random_slow_node(rng) if rng.random() < 0.15 else Node(1) for _ in range(count)]
    nodes[rng.randrange(needed)] = random_slow_node(rng)
    return Cluster(
        nodes=tuple(nodes),
        slots=slots,
        quota=rng.choice([None, None, pods, pods + 1]),
        competing_pods=tuple(random_competing_pod(rng) for _ in range(rng.choice([0, 1, 4]))),
        add_node_seconds=rng.choice([None, None, 120, 900]),
        pull_seconds=rng.choice([0, 60, 900, 2400]),
    )


def random_scenario(seed):
    rng = random.Random(seed)
    job = random_job(rng)
    return ClusterScenario("random", "", random_cluster(rng, job.pods), job, rng.random() < 0.3)


def check(seed):
    scenario = random_scenario(seed)
    [result] = scenario.simulate(range(seed, seed + 1)).jobs
    story = "\n".join(map(str, (f"seed {seed}", scenario, *result.events)))
    assert (result.failure, result.repeated_steps) == (None, 0), story
    return result


def test_no_job_fails_or_repeats_a_step():
    results = [check(seed) for seed in range(20)]
    assert sum(result.replacements > 0 for result in results) >= 5
    assert any(result.withdrawals for result in results)


@settings(max_examples=examples(20), deadline=None)
@given(seed=st.integers(0, 2**32))
def test_no_job_fails_or_repeats_a_step_on_more_clusters(seed):
    check(seed)


def test_a_ddp_job_survives_if_one_new_pod_waits_for_quota_while_another_pulls():
    competitor = CompetingPod(run_seconds=1800, shares_quota=True)
    nodes = (Node(4),) * 2 + (Node(1),) * 8
    cluster = Cluster(nodes=nodes, quota=6, pull_seconds=2400, competing_pods=(competitor,))
    job = Job(workers=6, step_seconds=30, is_ddp=True)
    [result] = ClusterScenario("", "", cluster, job).simulate(range(1)).jobs
    assert (result.failure, result.repeated_steps) == (None, 0)
