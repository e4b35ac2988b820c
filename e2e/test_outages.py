"""A cloud's everyday faults discard no model that is still in memory."""

import random
import time

import pytest
import torch
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.trace import Iteration, Resumed
from support.api import Object, name_of
from support.fault_injection import FaultInjector
from support.job import Job, alive, uids
from support.manifest import LONG, endless, on_node, pod_template, prefer_node, worker_template
from support.namespace import Namespace
from support.traces import read_traces
from support.warning_events import LOST_NODE, LOST_SHARD

pytestmark = [
    pytest.mark.full,
    pytest.mark.needs_own_cluster,
    pytest.mark.allow_warnings(*LOST_NODE, *LOST_SHARD),
]

DEFAULT_TIMEOUTS = {"heartbeatSeconds": None, "timeoutSeconds": None}
AS_IN_A_CLOUD = {"nodeLostGraceSeconds": 74, "backoffLimit": 0}
"""This cluster marks a node as unreachable after 6 s instead of 50 s."""
SPOT_NOTICE = "aws-node-termination-handler/spot-itn"


def start(
    ns: Namespace, name: str, aggregator: Object, shards: Object, workers: Object, **spec: Object
) -> Job:
    """Start a job with two workers and two mirrored shards, which are placed by these pod fields."""
    sections: Object = {
        **endless(),
        "checkpoint": {"everyIterations": LONG},
        "aggregation": {"workers": 2, "shards": 2, "mirrorShards": True, "wire": DEFAULT_TIMEOUTS},
        "aggregator": {"template": pod_template("aggregator", aggregator)},
        "shard": {"template": pod_template("shard", shards)},
        "worker": {"template": worker_template(workers)},
    }
    job = ns.start_durable(name, **sections | spec)
    job.wait_for_iteration(20)
    return job


def resumed_at(job: Job) -> int:
    """Wait until the second aggregator trains, and return the iteration of its checkpoint."""
    job.wait(lambda: (answer := job.answer()) and answer.epoch == 2 and answer.phase == "Training")
    resumed = job.wait(lambda: [line for line in read_traces(job).get(2, ()) if isinstance(line, Resumed)])
    return resumed[0].iteration


def test_a_job_that_is_cut_off_from_its_aggregator_trains_the_model_of_an_undisturbed_run(
    ns: Namespace, faults: FaultInjector
) -> None:
    victim = faults.victim
    safe = on_node(faults.safe_node)
    training = {"iterations": 600, "optimizer": {"name": "SGD", "lr": 0.001}}
    job = start(ns, "cut", on_node(victim), safe, safe, training=training, runPolicy=AS_IN_A_CLOUD)
    pods = uids(job.pods())

    for seconds in (15, 25):
        reached = job.wait_for_more(random.randrange(5, 30))
        faults.cut(victim, wait=False)
        time.sleep(seconds)
        faults.mend(victim)
        job.wait_for_iteration(reached + 20)
        updates = [line for line in read_traces(job)[1] if isinstance(line, Iteration)]
        longest = max(line.seconds for line in updates[reached - 1 :])
        print(f"training continued {longest - seconds:.1f} s after an outage of {seconds} s had ended")
        assert uids(filter(alive, job.pods())) == pods

    job.wait_until_succeeded()
    assert any(victim in event.message for event in job.events() if event.reason == "ShardRestored")
    undisturbed = ns.start_durable("undisturbed", aggregation={"workers": 2}, training=training)
    undisturbed.wait_until_succeeded()
    models = [load_file(next(ns.volumes.directory(one.name).rglob(MODEL))) for one in (job, undisturbed)]
    torch.testing.assert_close(models[0], models[1], atol=1e-5, rtol=0)


def test_an_aggregator_whose_kubelet_is_silent_trains_on_and_saves_when_it_is_evicted(
    ns: Namespace, faults: FaultInjector
) -> None:
    safe = on_node(faults.safe_node)
    job = start(ns, "silent", prefer_node(faults.victim), safe, safe, runPolicy={"nodeLostGraceSeconds": 3})
    pod = job.aggregator()
    assert pod is not None
    assert pod["spec"]["nodeName"] == faults.victim
    reached = job.iteration()

    faults.stop_kubelet(faults.victim)

    job.wait(lambda: (answer := job.answer()) and (answer.checkpoint_iteration or 0) >= reached)
    reached = job.wait_for_more(200)  # past the grace period
    assert not job.has_event("AggregatorReplaced")
    ns.api.kubectl("delete", "pod", name_of(pod), "-n", job.namespace, "--wait=false")  # as after 300 s
    assert resumed_at(job) >= reached


def test_a_notice_for_all_shards_causes_checkpoints_although_they_cannot_move(
    ns: Namespace, faults: FaultInjector
) -> None:
    victim = faults.victim
    safe = on_node(faults.safe_node)
    job = start(ns, "notice", safe, on_node(victim), safe)
    reached = job.iteration()

    with faults.tainted(victim, SPOT_NOTICE):
        job.wait(lambda: (answer := job.answer()) and (answer.checkpoint_iteration or 0) >= reached)
        for pod in list(filter(alive, job.pods("shard"))):
            faults.kill(pod, "shard")

    assert resumed_at(job) >= reached


def test_the_pods_of_a_deleted_node_are_replaced_at_once_and_count_as_no_crash(
    ns: Namespace, faults: FaultInjector
) -> None:
    safe = on_node(faults.safe_node)
    policy = {"nodeLostGraceSeconds": 3600, "backoffLimit": 0}
    with faults.extra_node() as node:
        job = start(ns, "deleted", safe, safe, prefer_node(node), runPolicy=policy)
        lost = [pod for pod in job.pods("worker") if pod["spec"]["nodeName"] == node]
        assert lost

    for pod in lost:
        job.wait_until_replaced(pod)
    job.wait_for_more()
    replaced = [event.message for event in job.events() if event.reason == "WorkerReplaced"]
    assert len(replaced) == len(lost)
    assert all(f"node {node} was removed" in message for message in replaced)
    assert not job.has_event("WorkerHung")
