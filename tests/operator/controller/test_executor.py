"""The plan executor, without a cluster."""

import asyncio
import gc
import warnings
from typing import Any

import pytest
from kubernetes_fakes.pod_rendering import context_of

from backupsync.planner.lifecycle.types.actions import Plan, Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync_operator.controller.executor import Executor, _grace_seconds
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.status.writer import JobRecord


@pytest.mark.parametrize(
    ("role", "planned_seconds", "force", "expected"),
    [
        pytest.param("worker", 20.5, True, 0.0, id="only a forced stop forces the deletion"),
        pytest.param("worker", 0.0, False, 1.0, id="an immediate stop still waits for the kubelet"),
        pytest.param("worker", 20.5, False, 21, id="a script gets the planned time to save"),
        pytest.param("aggregator", 20.5, False, None, id="any other pod keeps its own grace period"),
    ],
)
def test_the_grace_period_of_a_deleted_pod(
    role: Role, planned_seconds: float, force: bool, expected: float | None
) -> None:
    context = context_of({"program": {"module": "a.b", "ddp": True}, "training": {}})
    stop = Stop(replica=ReplicaId(role, 0, 1), reason="", grace_seconds=planned_seconds, force=force)
    assert _grace_seconds(stop, context) == expected


def test_cancellation_leaves_no_coroutine_unawaited() -> None:
    """Steps that are cancelled after planning but before they first run must still be cleaned up."""
    unused: Any = None
    executor = Executor(unused, unused, unused, unused, unused)
    record = JobRecord(Key("default", "digits"), {"metadata": {"uid": "1", "resourceVersion": "1"}})

    async def body() -> None:
        work = asyncio.create_task(executor.execute(record, Plan(actions=(), status=JobStatus()), unused))
        await asyncio.sleep(0)
        work.cancel()
        with pytest.raises(asyncio.CancelledError):
            await work

    with warnings.catch_warnings(record=True) as forgotten:
        warnings.simplefilter("always")
        asyncio.run(body())
        gc.collect()
    assert [str(warning.message) for warning in forgotten] == []
