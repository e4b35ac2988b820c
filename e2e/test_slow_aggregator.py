"""An aggregator that has become slow is reported, and moves only if its node is the cause."""

import json
import time

import pytest

from backupsync.trace import Iteration, Resumed
from support.api import name_of
from support.ddp import message_of
from support.job import Job, uids
from support.manifest import LONG, pod_template
from support.namespace import Namespace
from support.traces import read_directory
from support.warning_events import LOST_WORKER

pytestmark = [pytest.mark.exclusive, pytest.mark.full, pytest.mark.needs_own_cluster]

NOISY_NEIGHBOUR = """
import os, pathlib
if os.fork() == 0:
    for descriptor in range(3):
        os.close(descriptor)
    cpu = {min(os.sched_getaffinity(0))}
    for thread in map(int, (path.name for path in pathlib.Path("/proc").glob("[0-9]*/task/*"))):
        try:
            os.sched_setaffinity(thread, cpu)
            if thread != os.getpid():
                os.setpriority(os.PRIO_PROCESS, thread, 17)
        except OSError:
            pass
    while True:
        pass
"""
"""Takes most of one CPU from the container's other processes, and ends with the container. The test cluster's
nodes share their CPUs, so load on a whole node would slow every pod."""


def start(ns: Namespace, name: str) -> Job:
    """Start a job whose aggregator has 1 MB of parameters, and a limit that it does not reach."""
    resources = {"requests": {"cpu": "500m"}, "limits": {"cpu": "2"}}
    return ns.start_durable(
        name,
        program={"entrypoint": "linear:Wide", "args": {"step_seconds": 0.2}},
        training={"iterations": LONG, "optimizer": {"lr": 0.001}},
        checkpoint={"everyIterations": 50},
        aggregation={"workers": 2, "backupWorkers": 1, "wire": {"heartbeatSeconds": 5, "timeoutSeconds": 60}},
        aggregator={"template": pod_template("aggregator", container={"resources": resources})},
        stragglers={"mode": "Enforce", "replacementSeconds": 5},
        runPolicy={"backoffLimit": 0},
    )


def wait_for_usual_times(job: Job) -> str:
    """Wait until the aggregator knows its usual times, and return its pod's name."""
    job.wait(lambda: (answer := job.answer()) and answer.timing, timeout=300)
    (pod,) = job.pods("aggregator")
    return name_of(pod)


@pytest.mark.allow_warnings(*LOST_WORKER, "AggregatorSlow")
def test_a_starved_aggregator_moves_and_a_throttled_one_stays(ns: Namespace) -> None:
    starved = start(ns, "starved")
    throttled = start(ns, "throttled")
    starved_pod = wait_for_usual_times(starved)
    throttled_pod = wait_for_usual_times(throttled)
    node = starved.status["aggregator"]["node"]
    kept = uids(throttled.pods("aggregator"))

    began = time.monotonic()
    ns.api.kubectl("exec", "-n", ns.name, starved_pod, "--", "python3", "-I", "-S", "-c", NOISY_NEIGHBOUR)
    resources = {"requests": {"cpu": "30m"}, "limits": {"cpu": "30m"}}
    patch = json.dumps({"spec": {"containers": [{"name": "aggregator", "resources": resources}]}})
    ns.api.kubectl("patch", "pod", "-n", ns.name, throttled_pod, "--subresource", "resize", "-p", patch)
    for job, reason in (
        (starved, "AggregatorSlow"),
        (throttled, "AggregatorSlow"),
        (starved, "AggregatorMoving"),
        (starved, "AggregatorMoved"),
    ):
        job.wait(lambda: job.has_event(reason), timeout=300)  # noqa: B023 -- it is called at once
        print(f"{job.name} after {time.monotonic() - began:.0f} s: {reason}: {message_of(job, reason)}")

    starved.wait(lambda: "and took" in starved.condition("SlowAggregator")["message"], timeout=300)
    print(f"after {time.monotonic() - began:.0f} s: {starved.condition('SlowAggregator')['message']}")

    assert "waits for a CPU" in message_of(starved, "AggregatorMoving")
    assert starved.status["aggregator"]["node"] != node
    traces = read_directory(ns.volumes.directory(starved.name))
    (resumed,) = (line for line in traces[2] if isinstance(line, Resumed))
    assert resumed.iteration == sum(isinstance(line, Iteration) for line in traces[1])

    assert throttled.holds("SlowAggregator")
    assert "its pod's limit is 30m" in throttled.condition("SlowAggregator")["message"]
    assert throttled.metric("backupsync_aggregator_throttled_seconds_total") > 0
    assert uids(throttled.pods("aggregator")) == kept
