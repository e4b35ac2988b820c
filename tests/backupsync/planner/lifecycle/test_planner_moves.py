"""Every role and cause of a move against every obstacle, with the default settings."""

import math
from functools import partial
from typing import NamedTuple

import pytest
from simulations.simulated_cluster import CORDON, DdpJob, Node, ProgramJob

from backupsync.planner.lifecycle.types.observed import Placeholder
from backupsync.protocol.control_api import AggregatorTiming

BLOCKED_SECONDS = 2 * 3600
NEVER = "never"
FAILS = "fails"
EARLY = "early"
"""The old pod was deleted while the new one could not exist yet. That is right only if staying fails."""


class Role(NamedTuple):
    job: type
    pod: object


ROLES = {
    "worker": Role(partial(ProgramJob, 5, 0), lambda job: job.worker(3)),
    "shard": Role(partial(ProgramJob, 5, 0), lambda job: job.shard(1)),
    "aggregator": Role(partial(ProgramJob, 5, 0), lambda job: job.epoch),
    "DDP worker": Role(partial(DdpJob, 5, 0), lambda job: job.worker(3)),
    "DDP aggregator": Role(partial(DdpJob, 5, 0), lambda job: job.epoch),
}


def notice(job, pod):
    job.machines[job.replicas[pod].node].notice = CORDON


def slow(job, pod):
    agg = job.aggregator
    if pod.role == "worker":
        job.machines[job.replicas[pod].node].slowdown = 3.0
    elif pod.role == "shard" and (pod.rank, pod.attempt) in agg.shards:
        agg.change_shard(pod.rank, pod.attempt, slow=True, delay_seconds=0.25)
    elif pod.role == "aggregator" and agg is not None:
        agg.timing = AggregatorTiming(
            iteration_seconds=2.4,
            exchange_seconds=2.2,
            usual_exchange_seconds=0.1,
            cause="contention",
            slow_seconds=1000,
            lost_seconds=875,
        )


def slow_by_thresholds(job, pod):
    job.stragglers |= {"rule": "Threshold", "restartFirst": False}
    slow(job, pod)


def crashes(job, pod):
    if job.can_train() and job.status.group.downtime is None:
        job.crash(pod.rank)


def has_no_worker(job, pod):
    """Nothing has to happen, as the pod is alone on its node."""


CAUSES = {
    "notice": notice,
    "slow": slow,
    "threshold": slow_by_thresholds,
    "crashes": crashes,
    "no worker": has_no_worker,
}


def no_obstacle(job, seconds):
    pass


def long_start(job, seconds):
    job.pull_seconds = 360


def no_room(job, seconds):
    job.is_full = seconds < BLOCKED_SECONDS


def full_quota(job, seconds):
    if seconds >= BLOCKED_SECONDS:
        job.pod_limit = None
    elif job.pod_limit is None:
        job.pod_limit = job.pod_count()


def broken_pod(job, seconds):
    """The first new pod is deleted while it starts."""
    if hasattr(job, "has_broken_a_pod"):
        return
    for id_ in job.alive():
        if job.replicas[id_].phase == "Pending" and job.replicas[id_].created < job.status.observed_at:
            job.vanish(id_)
            job.has_broken_a_pod = True
    for number in job.placeholders:
        job.placeholders[number] = Placeholder(number=number, problem="was deleted")
        job.has_broken_a_pod = True


OBSTACLES = (no_obstacle, long_start, no_room, full_quota, broken_pod)
MINUTES = {
    ("worker", "notice"): (2, 7, 125, 125, 2),
    ("worker", "slow"): (7, 12, 129, 122, 17),
    ("worker", "threshold"): (8, NEVER, 368, 368, 18),
    ("shard", "notice"): (1, 6, 123, 123, 2),
    ("shard", "slow"): (1, 6, 127, 127, 11),
    ("shard", "no worker"): (1, 6, NEVER, NEVER, 2),
    ("aggregator", "notice"): (2, 12, 126, 122, 2),
    ("aggregator", "slow"): (2, 12, 128, 130, 3),
    ("DDP worker", "notice"): (1, 6, 125, 122, 2),
    ("DDP worker", "slow"): (6, 11, 128, 128, 16),
    ("DDP worker", "threshold"): (8, 13, 368, 368, 18),
    ("DDP worker", "crashes"): (2, 7, EARLY, EARLY, 2),
    ("DDP aggregator", "notice"): (1, 6, 125, 121, 1),
}
"""When the old pod has gone and the job trains again, for each of the obstacles. A start takes a minute."""


def outcome(role, cause, obstacle):
    job = ROLES[role].job().start(nodes=11, pull_seconds=60)
    job.advance(600)
    pod = ROLES[role].pod(job)
    job.machines["own"] = Node(taken_until=math.inf)
    if cause == "no worker" or (cause == "notice" and pod.role != "worker"):
        job.change(pod, node="own")  # so that no other pod has to move
    began = job.now

    def has_moved():
        obstacle(job, job.now - began)
        if pod not in job.alive():
            return True
        CAUSES[cause](job, pod)
        return False

    seconds = job.advance_until(has_moved)
    if job.status.desired.outcome is not None or not job.status.active:
        return FAILS
    if seconds is None:
        return NEVER
    if obstacle in (no_room, full_quota) and seconds < BLOCKED_SECONDS:
        return EARLY
    job.advance_until(job.can_train)
    return round((job.now - began) / 60)


@pytest.mark.parametrize(("role", "cause"), MINUTES)
def test_a_move_ends_after_these_minutes(role, cause):
    assert tuple(outcome(role, cause, obstacle) for obstacle in OBSTACLES) == MINUTES[role, cause]
