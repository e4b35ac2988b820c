"""Which running pods make a Workload PodsReady while its job does not train."""

from datetime import datetime
from typing import Any

import pytest
from kubernetes_fakes.pod_rendering import context_of
from msgspec import structs

from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync_operator.kueue.admission import needed_pods_run

from ..fake_kueue import TIME

AGGREGATION = {"workers": 3, "backupWorkers": 1}
PLAIN = {"aggregation": AGGREGATION}
SHARDED = {"aggregation": AGGREGATION | {"shards": 2}}
DDP = PLAIN | {"program": {"script": "train.py", "ddp": True}, "training": {}}


def running(**counts: int) -> list[Replica]:
    roles: tuple[Role, ...] = ("aggregator", "worker", "shard")
    ids = [ReplicaId(role, rank, 1) for role in roles for rank in range(counts.get(role, 0))]
    return [Replica(id=id_, phase="Running") for id_ in ids]


def is_ready(
    spec: dict[str, Any], pods: list[Replica], *, admitted: int = 4, seconds: float = 0.0, **reported: Any
) -> bool:
    """Decide `seconds` after Kueue has admitted that many workers."""
    workload = {
        "spec": {"podSets": [{"name": "worker", "count": admitted}]},
        "status": {"conditions": [{"type": "Admitted", "status": "True", "lastTransitionTime": TIME}]},
    }
    now = datetime.fromisoformat(TIME).timestamp() + seconds
    progress = AggregatorStatus(job="digits", uid="u-1", epoch=1, phase="Joining", **reported)
    return needed_pods_run(context_of(spec, status=JobStatus(progress=progress)), workload, pods, now)


@pytest.mark.parametrize(
    ("spec", "needed"),
    [
        (PLAIN, running(aggregator=1, worker=3)),
        (SHARDED, running(aggregator=1, worker=3, shard=2)),
        (DDP, running(worker=4)),
    ],
    ids=["plain", "sharded", "ddp"],
)
def test_exactly_the_pods_that_training_needs_must_run(spec: dict[str, Any], needed: list[Replica]) -> None:
    assert is_ready(spec, needed)
    for missing in needed:
        assert not is_ready(spec, [pod for pod in needed if pod != missing], seconds=3600), missing.id


@pytest.mark.parametrize(
    "change",
    [
        {"phase": "Pending"},
        {"phase": "Exited"},
        {"stopping": True},
        {"node_ready": False},
        {"id": ReplicaId("worker", 0, 2)},
    ],
    ids=["pending", "exited", "terminating", "on a lost node", "another worker's replacement"],
)
def test_a_pod_that_cannot_fill_its_place_does_not_count(change: dict[str, Any]) -> None:
    *others, last = running(aggregator=1, worker=3)
    assert not is_ready(PLAIN, [*others, structs.replace(last, **change)])


@pytest.mark.parametrize("policy", ["Redistribute", "Shrink"])
def test_the_minimum_suffices_once_the_job_has_trained_or_waited_for_all_workers(policy: str) -> None:
    below_quorum = {"policy": policy, "minimum": 2, "deadlineSeconds": 100}
    spec = {"aggregation": AGGREGATION | {"belowQuorum": below_quorum}}
    assert not is_ready(spec, running(aggregator=1, worker=2), seconds=99)
    assert is_ready(spec, running(aggregator=1, worker=2), seconds=100)
    assert is_ready(spec, running(aggregator=1, worker=2), iteration=1)
    assert not is_ready(spec, running(aggregator=1, worker=1), seconds=100)


def test_a_job_that_cannot_redistribute_needs_all_its_workers() -> None:
    spec = {"aggregation": AGGREGATION | {"belowQuorum": {"policy": "Redistribute"}}}
    assert not is_ready(spec, running(aggregator=1, worker=2), iteration=1, cannot_redistribute=True)


def test_a_job_that_was_scaled_beyond_its_quota_needs_only_the_admitted_workers() -> None:
    assert is_ready(PLAIN, running(aggregator=1, worker=2), admitted=2)
