"""With no setting but `mode: Enforce`, jobs leave a slow node: under a full quota, and two at a time."""

from collections.abc import Iterator

import pytest

from support.api import name_of
from support.extended_resources import GPU, set_gpus
from support.job import Job, alive
from support.manifest import LONG, worker_template
from support.namespace import Namespace
from support.trace_invariants import check_rounds
from support.traces import read_traces
from support.warning_events import LOST_WORKER

GPU_WITH_QUOTA = "example.com/rationed-gpu"


@pytest.fixture
def nodes(ns: Namespace) -> Iterator[tuple[str, str]]:
    """A fast and a slow node, which the workers of both jobs fill."""
    fast, slow, *_ = map(name_of, ns.api.list("node"))
    counts = {(fast, GPU): 2, (slow, GPU): 2, (fast, GPU_WITH_QUOTA): 2, (slow, GPU_WITH_QUOTA): 1}
    for (node, resource), count in counts.items():
        set_gpus(ns, node, count, resource)
    yield fast, slow
    for node, resource in counts:
        set_gpus(ns, node, None, resource)


def start(ns: Namespace, name: str, slow_node: str, resource: str, workers: int, backups: int) -> Job:
    """Start a job whose workers each need one of `resource`, and are slow on one node."""
    variables = [
        {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        {"name": "SLOW_NODE", "value": slow_node},
    ]
    return ns.start(
        name,
        program={"entrypoint": "slow_machine:Regression"},
        training={"iterations": LONG},
        aggregation={"workers": workers, "backupWorkers": backups, "wire": None},
        stragglers={"mode": "Enforce"},
        worker={"template": worker_template({}, {"env": variables, "resources": {"limits": {resource: 1}}})},
    )


def count_events(job: Job, reason: str) -> int:
    """Count the job's events with this reason."""
    return sum(event.reason == reason for event in job.events())


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_jobs_leave_a_slow_node(ns: Namespace, nodes: tuple[str, str]) -> None:
    fast, slow = nodes
    ns.set_quota({f"requests.{GPU_WITH_QUOTA}": "3"})
    full_quota = start(ns, "full-quota", slow, GPU_WITH_QUOTA, workers=2, backups=1)
    half = start(ns, "half", slow, GPU, workers=4, backups=0)
    full_quota.wait_until_live(3, timeout=300)
    half.wait_until_live(4, timeout=300)
    set_gpus(ns, fast, 3, GPU_WITH_QUOTA)
    set_gpus(ns, fast, 4)

    half.wait(lambda: count_events(half, "StragglerReplaced") == 2, timeout=600)
    full_quota.wait(lambda: full_quota.has_event("StragglerReplaced"), timeout=600)

    for job, count in ((full_quota, 3), (half, 4)):
        job.wait_for_more()
        print(*(f"{job.name}: {event.reason}: {event.message}" for event in job.events()), sep="\n")
        assert [pod["spec"]["nodeName"] for pod in filter(alive, job.pods("worker"))] == [fast] * count
        assert count_events(job, "StragglerSurged") == 1
        assert check_rounds(read_traces(job)[1]) > 0
    assert (full_quota.has_event("StragglerDeleted"), half.has_event("StragglerDeleted")) == (True, False)
