"""Slow, frozen and stuck workers of torchrun jobs without backup workers, and the logs that they leave."""

import time
from typing import Any

import pytest

from support.api import name_of
from support.cli import Cli
from support.ddp import message_of, resumed_at, training_job
from support.fault_injection import FaultInjector
from support.job import Job, alive, rank_of
from support.manifest import on_node, pod_template
from support.namespace import Namespace
from support.stragglers import RULE, event_ranks
from support.warning_events import LOST_AGGREGATOR, LOST_NODE, SILENT_WORKER, SLOW_WORKER

pytestmark = [pytest.mark.exclusive, pytest.mark.needs_own_cluster]


def faulty_job(ns: Namespace, *argv: str, workers: int = 2, resumes: bool = True, **sections: Any) -> Job:
    """Start programs/faulty_ranks.py, and wait until it trains."""
    program = {"module": "faulty_ranks", "argv": argv, "resumes": resumes}
    aggregation = {"workers": workers, "backupWorkers": 0}
    return training_job(ns, "faulty", program=program, aggregation=aggregation, **sections)


def inject(job: Job, fault: str, rank: int) -> None:
    """Create the file for a fault in a worker's pod."""
    pod = name_of(job.wait(lambda: job.worker(rank)))
    job.api.kubectl("--namespace", job.namespace, "exec", pod, "--", "touch", f"/tmp/{fault}-{rank}")


def wait_for_restart(job: Job, silent: int, capsys: pytest.CaptureFixture[str]) -> None:
    """Wait until a worker that has just become silent is named and replaced, and print how long that took."""
    began, who, old = time.monotonic(), f"worker {silent} on node", set(map(name_of, job.pods("worker")))
    ready = job.wait(lambda: found if (found := job.condition("Ready"))["reason"] == "WorkerSilent" else None)
    assert (ready["status"], who in ready["message"]) == ("False", True)
    job.wait(lambda: any(f"cause: {who}" in event.message for event in job.events()))
    decided = time.monotonic() - began
    job.wait(lambda: set(map(name_of, job.pods("worker"))) - old)
    with capsys.disabled():
        print(f"\nrestart after {decided:.0f} s, new pods after {time.monotonic() - began:.0f} s")


@pytest.mark.full
@pytest.mark.allow_warnings(*SLOW_WORKER, *SILENT_WORKER)
def test_an_fsdp_job_has_its_slow_pod_replaced_and_recovers_from_a_frozen_one(
    ns: Namespace, cli: Cli, faults: FaultInjector, capsys: pytest.CaptureFixture[str]
) -> None:
    rule = RULE | {"slow": {"ratio": 1.8, "floorSeconds": 0.3}, "breaker": {"slowdown": 100}}
    job = faulty_job(ns, "--fsdp", workers=3, stragglers=rule)

    inject(job, "slow", 2)

    assert "replace worker 2" in message_of(job, "WorkersRestarted")
    assert event_ranks(job, "StragglerDetected") == [2]
    step = resumed_at(job, attempt=2, total=3)
    assert step >= 10

    faults.freeze(job.wait(lambda: job.worker(1)))

    wait_for_restart(job, 1, capsys)
    assert resumed_at(job, attempt=3, total=3) > step
    assert [rank.get("losses", 0) for rank in job.status["ranks"]] == [0, 1, 0]
    assert f"rank 1 is resuming from step {step}" in cli("logs", job.name, "--rank", "1", "--previous").out
    assert "rank 0 is resuming from step 0" in cli("logs", job.name, "--rank", "0", "--attempt", "1").out


@pytest.mark.full
@pytest.mark.allow_warnings(*SILENT_WORKER, *LOST_NODE, *LOST_AGGREGATOR)
@pytest.mark.parametrize("with_aggregator", [False, True])
def test_the_workers_restart_before_a_dead_node_is_declared_lost(
    ns: Namespace, faults: FaultInjector, capsys: pytest.CaptureFixture[str], with_aggregator: bool
) -> None:
    victim = faults.victim
    template = pod_template("aggregator", on_node(victim if with_aggregator else faults.safe_node))
    job = faulty_job(ns, aggregator={"template": template}, runPolicy={"nodeLostGraceSeconds": 3600})
    (lost,) = (rank_of(pod) for pod in job.pods("worker") if pod["spec"]["nodeName"] == victim)

    faults.crash(victim, wait=False)

    wait_for_restart(job, lost, capsys)
    job.wait(lambda: sum(map(alive, job.pods("worker"))) == 2)
    faults.start(victim)
    assert resumed_at(job, attempt=2) >= 10


@pytest.mark.full
@pytest.mark.allow_warnings("RankHung")
def test_a_timeout_names_the_stuck_rank_and_keeps_its_log_without_a_volume(ns: Namespace, cli: Cli) -> None:
    job = faulty_job(ns, "--timeout", "30", resumes=False, checkpoint={"volumeClaimTemplate": None})

    inject(job, "hang", 1)

    first_line = job.wait_until_failed()["message"].splitlines()[0]
    assert ("for worker 1" in first_line, "faulty_ranks.py" in first_line) == (True, True)
    assert [rank.get("crashesTotal", 0) for rank in job.status["ranks"]] == [0, 1]
    job.wait(lambda: not any(map(alive, job.pods())), failure=lambda: False)
    for rank in "01":
        assert f"rank {rank} is resuming" in cli("logs", job.name, "--rank", rank).out


@pytest.mark.full
@pytest.mark.allow_warnings("DdpWorkerLost")
def test_the_logs_survive_the_loss_of_a_pod_that_fails_the_job(ns: Namespace, cli: Cli) -> None:
    job = faulty_job(ns, resumes=False)
    inject(job, "hang", 0)  # so that it does not exit by itself

    ns.api.delete("pod", ns.name, "faulty-worker-1-1")

    job.wait_until_failed()
    job.wait(lambda: [p["status"]["phase"] for p in job.pods("worker")] == ["Failed"], failure=lambda: False)
    for rank in "01":
        assert f"rank {rank} is resuming" in cli("logs", job.name, "--rank", rank).out


@pytest.mark.full
def test_a_finished_worker_can_be_deleted_while_rank_0_exports(ns: Namespace, cli: Cli) -> None:
    job = faulty_job(ns, resumes=False)
    inject(job, "finish", 0)
    job.wait(lambda: job.status["workers"].get("succeeded") == 1)

    ns.api.delete("pod", ns.name, "faulty-worker-1-1")

    job.wait(lambda: job.worker(1) is None)
    inject(job, "export", 0)
    job.wait_until_succeeded()
    assert "final" in cli("files", job.name).out
