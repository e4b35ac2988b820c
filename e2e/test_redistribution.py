"""A job without a backup worker loses a node, trains on the other one, and ends with the same model."""

from collections import Counter
from collections.abc import Iterator

import pytest
import torch
from safetensors.torch import load_file

from backupsync.planner.lifecycle.types.observed import Role
from support.api import name_of
from support.extended_resources import GPU, set_gpus
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of
from support.manifest import LONG, on_node, pod_template, worker_template
from support.namespace import Namespace
from support.warning_events import LOST_NODE

pytestmark = pytest.mark.needs_own_cluster

TRAINING = {"iterations": 300, "optimizer": {"name": "SGD", "lr": 0.001}}
"""The model is still far from its optimum at the end, so that one wrong mini-batch would show in it."""
RELEASE_FILE = "/tmp/released"
START_SECONDS = 600.0
"""Up to nine processes import torch at once."""


@pytest.fixture
def nodes(ns: Namespace, faults: FaultInjector) -> Iterator[tuple[str, str]]:
    """The node that stays and the one that is lost. Each has room for two workers."""
    both = (faults.safe_node, faults.victim)
    for node in both:
        set_gpus(ns, node, 2)
    yield both
    for node in both:
        set_gpus(ns, node, None)


def pods_per_node(job: Job, role: Role) -> Counter[str]:
    return Counter(pod["spec"]["nodeName"] for pod in job.pods(role) if alive(pod))


def final_weights(ns: Namespace, job: Job) -> dict[str, torch.Tensor]:
    job.wait_until_succeeded(START_SECONDS)
    return load_file(ns.volumes.directory(job.name) / job.uid / "model.safetensors")


@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.allow_warnings(*LOST_NODE)
def test_a_job_trains_the_same_model_while_half_of_its_workers_are_pending(
    ns: Namespace, faults: FaultInjector, nodes: tuple[str, str]
) -> None:
    safe, victim = nodes
    undisturbed = ns.start_durable(
        "undisturbed", aggregation={"workers": 4}, training=TRAINING, checkpoint={"everyIterations": LONG}
    )
    expected = final_weights(ns, undisturbed)
    job = ns.start_durable(
        "spot",
        program={"entrypoint": "linear:SlowUntilReleased", "args": {"release_file": RELEASE_FILE}},
        aggregation={
            "workers": 4,
            "shards": "Auto",
            "belowQuorum": {"policy": "Redistribute"},
            "wire": {"heartbeatSeconds": 1, "timeoutSeconds": 15},
        },
        training=TRAINING,
        checkpoint={"everyIterations": LONG},
        worker={"template": worker_template(container={"resources": {"limits": {GPU: 1}}})},
        aggregator={"template": pod_template("aggregator", on_node(safe))},
        runPolicy={"nodeLostGraceSeconds": 3},
    )
    job.wait_until_live(4, START_SECONDS)
    job.wait(lambda: job.holds("ShardsRedundant", "Redundant"))
    assert pods_per_node(job, "worker") == pods_per_node(job, "shard") == {safe: 2, victim: 2}

    faults.crash(victim)

    job.wait(lambda: job.holds("Ready", "Redistributed") and job.status["workers"]["pending"] == 2)
    job.wait(lambda: f"Insufficient {GPU}" in job.condition("Ready")["message"])
    job.wait(lambda: pods_per_node(job, "shard") == {safe: 4}, timeout=START_SECONDS)
    job.wait_for_more(5)
    assert len(job.live()) == 2

    faults.start(victim)
    set_gpus(ns, victim, 2)  # a kubelet that starts resets them

    job.wait_until_live(4, START_SECONDS)
    job.wait(lambda: pods_per_node(job, "shard") == {safe: 2, victim: 2}, timeout=START_SECONDS)
    job.wait(lambda: job.holds("Ready", "Training") and job.holds("ShardsRedundant", "Redundant"))
    assert [attempt_of(pod) for pod in job.pods("aggregator")] == [1], "it never returned to a checkpoint"
    for pod in filter(alive, job.pods("worker")):
        ns.api.kubectl("--namespace", ns.name, "exec", name_of(pod), "--", "touch", RELEASE_FILE)
    torch.testing.assert_close(final_weights(ns, job), expected, rtol=0, atol=1e-5)
