"""A DDP job keeps its pods, and so its GPUs, through crashes, evictions and replacements."""

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from support.api import name_of
from support.cli import Cli
from support.ddp import ddp_manifest, message_of, training_job
from support.extended_resources import GPU, set_gpus
from support.job import Job, alive, uids
from support.manifest import worker_template
from support.namespace import Namespace
from support.stragglers import RULE
from support.warning_events import LOST_WORKER, SLOW_WORKER

pytestmark = [pytest.mark.exclusive, pytest.mark.full, pytest.mark.needs_own_cluster]

LOOP: dict[str, Any] = {
    "program": {"module": "stopped_loop", "argv": ["--keep-buckets"], "savesOnSigterm": True},
    "aggregation": {"workers": 3, "backupWorkers": 0},
}
REPLACES_QUICKLY = RULE | {"slow": {"ratio": 1.8, "floorSeconds": 0.3}, "breaker": {"slowdown": 100}}


@pytest.fixture
def gpu_workers(ns: Namespace) -> Iterator[dict[str, Any]]:
    """The section `worker` of a job whose three workers need every GPU of the cluster."""
    first, second, *_ = map(name_of, ns.api.list("node"))
    set_gpus(ns, first, 2)
    set_gpus(ns, second, 1)
    node_name = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
    yield {"template": worker_template({}, {"resources": {"limits": {GPU: 1}}, "env": [node_name]})}
    set_gpus(ns, first, None)
    set_gpus(ns, second, None)


def file_of(ns: Namespace, job: Job, name: str) -> Path:
    """Return the path of a file in the job's working directory."""
    (log,) = ns.volumes.directory(job.name).glob("**/steps-0")
    return log.with_name(name)


def count_restarts(job: Job) -> int:
    """Count the restarts that the job has announced."""
    return sum(event.reason == "WorkersRestarted" for event in job.events())


def crash(ns: Namespace, job: Job, rank: int) -> None:
    """Make a rank raise once."""
    file_of(ns, job, f"crash-{rank}").touch()


def slow_down(job: Job, rank: int) -> None:
    """Make a worker slow for as long as it has its pod."""
    pod = job.status["ranks"][rank]["pod"]
    job.api.kubectl("--namespace", job.namespace, "exec", pod, "--", "touch", f"/tmp/slow-{rank}")


def wait_for_attempt(job: Job, attempt: int) -> None:
    """Wait until the operator has seen this attempt train."""
    job.wait(lambda: any(f"until attempt {attempt};" in event.message for event in job.events()), timeout=300)


@pytest.mark.allow_warnings(*SLOW_WORKER, "WorkersRestarted", "Unschedulable", "SurgeCancelled")
def test_on_a_full_cluster_neither_a_crash_nor_a_straggler_gives_a_gpu_away(
    ns: Namespace, cli: Cli, gpu_workers: dict[str, Any]
) -> None:
    rule = REPLACES_QUICKLY | {"surge": {"pendingSeconds": 20}}
    job = training_job(ns, "holder", worker=gpu_workers, stragglers=rule, **LOOP)
    pods = uids(job.pods("worker"))
    rival = ns.start("rival", ddp_manifest(ns, "rival", worker=gpu_workers, **LOOP))
    rival.wait(lambda: rival.has_event("Unschedulable"))

    crash(ns, job, 1)

    wait_for_attempt(job, 2)
    assert uids(job.pods("worker")) == pods
    assert [rank["attempt"] for rank in job.status["ranks"]] == [2, 2, 2]
    assert [rank["crashesTotal"] for rank in job.status["ranks"]] == [0, 1, 0]
    assert f"on node {job.status['ranks'][1]['node']}" in message_of(job, "WorkersRestarted")
    print(message_of(job, "TrainingResumed"))
    for selection in (("--rank", "1"), ("--all",)):
        assert "a passing error" in cli("logs", job.name, *selection, "--previous").out
        assert "a passing error" not in cli("logs", job.name, *selection).out

    slow_down(job, 0)

    job.wait(lambda: any("no other node had room" in event.message for event in job.events()), timeout=300)
    assert job.live() == {(0, 2), (1, 2), (2, 2)}
    assert not any(pod["spec"].get("nodeName") for pod in rival.pods("worker"))


@pytest.mark.allow_warnings(*SLOW_WORKER, "SurgeCancelled", "Forbidden", "WorkersRestarted", "Unschedulable")
def test_under_a_full_quota_a_job_keeps_its_slow_pod_until_one_more_fits(
    ns: Namespace, gpu_workers: dict[str, Any]
) -> None:
    ns.set_quota({f"requests.{GPU}": "3"})
    rule = REPLACES_QUICKLY | {"budget": {"perRank": 100, "perJob": 100}}  # each try counts under this rule
    job = training_job(ns, "rationed", worker=gpu_workers, stragglers=rule, **LOOP)
    pods = uids(job.pods("worker"))

    slow_down(job, 0)

    job.wait(lambda: any("quota for one more worker" in event.message for event in job.events()), timeout=300)
    job.wait_for_more(10)
    assert (uids(job.pods("worker")), count_restarts(job)) == (pods, 0)

    for node in map(name_of, ns.api.list("node")):
        set_gpus(ns, node, 3)
    ns.set_quota({f"requests.{GPU}": "4"})
    wait_for_attempt(job, 2)
    assert len(uids(filter(alive, job.pods("worker"))) & pods) == 2


@pytest.mark.allow_warnings("WorkersRestarted", "Unschedulable")
def test_an_outage_of_three_restarts_gives_no_gpu_away(ns: Namespace, gpu_workers: dict[str, Any]) -> None:
    job = training_job(ns, "reader", worker=gpu_workers, **LOOP)
    pods = uids(job.pods("worker"))
    rival = ns.start("rival", ddp_manifest(ns, "rival", worker=gpu_workers, **LOOP))
    rival.wait(lambda: rival.has_event("Unschedulable"))

    file_of(ns, job, "outage").touch()
    job.wait(lambda: count_restarts(job) == 3, timeout=300)
    assert "OSError" in job.condition("Ready")["message"]
    file_of(ns, job, "outage").unlink()

    wait_for_attempt(job, 4)
    assert uids(job.pods("worker")) == pods
    assert not any(pod["spec"].get("nodeName") for pod in rival.pods("worker"))


@pytest.mark.allow_warnings("WorkersRestarted", "PodsReplaced", "Forbidden", "Unschedulable")
def test_under_a_full_quota_a_worker_leaves_the_node_on_which_it_crashes(
    ns: Namespace, gpu_workers: dict[str, Any]
) -> None:
    good, bad, *_ = map(name_of, ns.api.list("node"))
    ns.set_quota({f"requests.{GPU}": "3"})
    # A spread in the template could outweigh the new pod's preference for other nodes.
    gpu_workers["template"]["spec"]["topologySpreadConstraints"] = None
    job = training_job(ns, "unlucky", worker=gpu_workers, runPolicy={"backoffLimit": 4}, **LOOP)
    set_gpus(ns, good, 3)

    file_of(ns, job, f"bad-{bad}").touch()

    assert "no quota for one more worker" in message_of(job, "MoveCancelled")
    assert "restarts are running out" in message_of(job, "PodsReplaced")
    job.wait(lambda: [rank.get("node") for rank in job.status["ranks"]] == [good] * 3, timeout=300)
    job.wait_for_more(40, timeout=300)
    assert count_restarts(job) == 3


@pytest.mark.timeout(1200)
@pytest.mark.allow_warnings(
    *LOST_WORKER,
    *SLOW_WORKER,
    "WorkersRestarted",
    "StragglerFollowsRank",
    "SettingHasNoEffect",  # the faults use up backoffLimit, so Enforce can no longer act
)
def test_ten_crashes_evictions_and_replacements_leave_the_weights_of_an_undisturbed_run(
    ns: Namespace,
) -> None:
    faults = [(kind, rank) for kind in ("crash", "crash", "eviction", "eviction", "slow") for rank in (0, 1)]
    random.Random(0).shuffle(faults)
    job = training_job(ns, "disturbed", stragglers=REPLACES_QUICKLY, runPolicy={"backoffLimit": 6}, **LOOP)

    for attempt, (kind, rank) in enumerate(faults, start=2):
        other_pod = job.status["ranks"][1 - rank]["pod"]
        if kind == "crash":
            crash(ns, job, rank)
        elif kind == "eviction":
            ns.api.delete("pod", ns.name, job.status["ranks"][rank]["pod"])
        else:
            slow_down(job, rank)
        wait_for_attempt(job, attempt)
        assert other_pod in map(name_of, filter(alive, job.pods("worker"))), (attempt, kind, rank)
    print(*(event.message for event in job.events() if event.reason == "TrainingResumed"), sep="\n")

    (log,) = ns.volumes.directory(job.name).glob("**/steps-0")
    last_step = str(int(log.read_text().split()[-1]) + 100)
    log.with_name("last-step").write_text(last_step)
    job.wait_until_succeeded()
    undisturbed = ns.start("undisturbed", ddp_manifest(ns, "undisturbed", **LOOP))
    (other_log,) = undisturbed.wait(lambda: list(ns.volumes.directory("undisturbed").glob("**/steps-0")))
    other_log.with_name("last-step").write_text(last_step)
    undisturbed.wait_until_succeeded(timeout=300)
    results = [torch.load(each.with_name("checkpoint.pt"))[:2] for each in (log, other_log)]
    torch.testing.assert_close(*results, rtol=0, atol=0)
