"""DDP jobs: the example and its files, failing ranks, lost and slow pods, a lost aggregator, suspension."""

import pytest

from backupsync.trace import Ended, read_trace
from backupsync_client.cluster import Client
from support.cli import Cli
from support.ddp import EXAMPLE, message_of, resumed_at, training_job
from support.fault_injection import FaultInjector
from support.job import alive, ending_without_error, uids
from support.namespace import Namespace
from support.stragglers import BACKUPS, REQUIRED, RULE, event_ranks, wait_until_healthy
from support.warning_events import LOSSY_SUSPENSION, LOST_AGGREGATOR, LOST_WORKER, SLOW_WORKER

FAILING = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
for step in range(100):
    if step == 5 and dist.get_rank() == 3:
        raise ValueError("a corrupt example")
    model(torch.ones(2)).sum().backward()
"""
WITHOUT_A_GROUP = """
import torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while True:
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
"""
REFUSED = {WITHOUT_A_GROUP: "process group", "import backupsync; backupsync.join()": "spec.training"}
"""Scripts that DDP mode refuses, each with a part of its error."""


def test_the_submitted_example_succeeds_and_its_files_are_fetched(ns: Namespace, cli: Cli) -> None:
    (cli.folder / EXAMPLE.name).write_text(EXAMPLE.read_text())
    job = ns.job("ddp-digits")

    options = ("--workers", "1", "--backup-workers", "1", "--storage", "1Gi")
    submitted = cli("submit", *options, script=(EXAMPLE.name, "--steps", "100"))

    assert submitted.code == 0, submitted.err
    job.wait_until_succeeded()
    assert job.status["progress"]["iteration"] > 0
    assert [file["path"] for file in cli("get-files", job.name, "-o", "json").json] == ["out/model.pt"]
    assert "saved out/model.pt with accuracy 0.9" in cli("logs", job.name, "--rank", "0").out


@pytest.mark.full
@pytest.mark.needs_own_cluster
def test_the_examples_manifest_succeeds_and_keeps_its_trace(ns: Namespace, cli: Cli) -> None:
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", str(EXAMPLE.with_suffix(".yaml")))
    job = ns.job("ddp-digits")

    job.wait_until_succeeded()

    job.wait(lambda: [pod["status"]["phase"] for pod in job.pods()] == ["Succeeded"] * 4)
    with Client(namespace=ns.name) as client:
        client.get_trace(job.name, cli.folder / "trace.jsonl")
    assert isinstance(list(read_trace(cli.folder / "trace.jsonl"))[-1], Ended)
    assert "get-files" in cli("get-model", job.name).err


@pytest.mark.full
@pytest.mark.allow_warnings("ScriptFailed", "ProgramRefused", "DdpNotUsed")
@pytest.mark.parametrize("script", REFUSED, ids=["no-process-group", "join"])
def test_a_script_that_is_not_for_ddp_mode_fails_without_a_restart(
    ns: Namespace, cli: Cli, script: str
) -> None:
    (cli.folder / "train.py").write_text(script)
    job = ns.job("train")

    submitted = cli("submit", "--workers", "2", "--script-resumes", "--storage", "1Gi", script=("train.py",))

    assert submitted.code == 0, submitted.err
    assert REFUSED[script] in job.wait_until_failed(timeout=300)["message"]
    assert not job.has_event("WorkersRestarted")


@pytest.mark.full
@pytest.mark.allow_warnings("ScriptFailed")
def test_a_failure_names_the_first_rank_with_its_traceback(ns: Namespace, cli: Cli) -> None:
    (cli.folder / "failing.py").write_text(FAILING)

    submitted = cli(
        "submit", "--ddp", "--workers", "2", "--set", "worker.processes=2", script=("failing.py",)
    )

    assert submitted.code == 0, submitted.err
    failed = ns.job("failing").wait_until_failed(timeout=300)
    assert failed["reason"] == "ScriptFailed"
    for part in ("worker 1", "rank 3", 'failing.py", line 8', "ValueError: a corrupt example"):
        assert part in failed["message"]


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted", "BackoffLimitExceeded")
def test_a_lost_pod_restarts_all_workers_and_only_a_crash_counts(
    ns: Namespace, faults: FaultInjector
) -> None:
    job = training_job(ns, "lost", runPolicy={"backoffLimit": 0})

    ns.api.delete("pod", ns.name, "lost-worker-0-1", grace=0)

    assert resumed_at(job, attempt=2) >= 10
    assert "cause: worker 0" in message_of(job, "WorkersRestarted")
    faults.kill(job.wait(lambda: job.worker(1)), "worker")
    failed = job.wait_until_failed()
    assert (failed["reason"], "worker 1" in failed["message"]) == ("BackoffLimitExceeded", True)


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_AGGREGATOR, "DdpWorkerLost")
def test_without_resumes_a_job_survives_its_aggregator_but_not_a_worker(ns: Namespace) -> None:
    job = training_job(ns, "fragile", program={"resumes": None}, checkpoint={"volumeClaimTemplate": None})
    before, workers = job.iteration(), uids(job.pods("worker"))

    ns.api.delete("pod", ns.name, "fragile-aggregator-1")

    first = job.wait(lambda: answer if (answer := job.answer()) and answer.epoch == 2 else None)
    assert first.iteration >= before
    job.wait_for_more()
    assert uids(filter(alive, job.pods("worker"))) == workers

    ns.api.delete("pod", ns.name, "fragile-worker-1-1")

    failed = job.wait_until_failed()
    assert (failed["reason"], "worker 1" in failed["message"]) == ("DdpWorkerLost", True)
    job.wait(lambda: not any(map(alive, job.pods())), failure=lambda: False)


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*SLOW_WORKER, "WorkersRestarted")
def test_a_slow_pod_is_reported_and_under_enforce_replaced(ns: Namespace) -> None:
    job = training_job(
        ns,
        "slow",
        aggregation={"workers": REQUIRED, "backupWorkers": BACKUPS},
        # Other load on the machine must neither make a worker a straggler nor pause the remediation.
        stragglers=RULE
        | {"mode": "Observe", "slow": {"ratio": 1.8, "floorSeconds": 0.3}, "breaker": {"slowdown": 100}},
        worker={"template": {"spec": {"topologySpreadConstraints": None}}},
    )
    wait_until_healthy(job)
    slow = job.wait(lambda: job.worker(2))

    ns.api.kubectl("--namespace", ns.name, "exec", "slow-worker-2-1", "--", "touch", "/tmp/slow")

    assert job.wait(lambda: event_ranks(job, "StragglerDetected"), timeout=300) == [2]
    job.wait(lambda: job.status["ranks"][2]["skippedRatio"] > 0)
    assert not job.has_event("WorkersRestarted")
    job.patch(stragglers={"mode": "Enforce"})
    assert "replace worker 2" in message_of(job, "WorkersRestarted")
    assert resumed_at(job, attempt=2, total=REQUIRED + BACKUPS) >= 10
    ranks = job.status["ranks"]
    assert ranks[2]["node"] != slow["spec"]["nodeName"]
    assert [rank["rank"] for rank in ranks if not rank["pod"].endswith("-1")] == [2]
    job.wait(lambda: job.has_event("StragglerReplaced") and job.has_event("StragglerRecovered"))


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOSSY_SUSPENSION)
def test_a_job_changes_its_size_only_while_it_is_suspended(ns: Namespace, cli: Cli) -> None:
    job = training_job(ns, "suspended")
    assert "process group" in cli("scale", job.name, "--workers", "2").err
    assert "out/checkpoint.pt" in cli("files", job.name).out

    with ending_without_error(job):
        job.patch(runPolicy={"suspend": True})
        job.wait(lambda: job.state == "Suspended" and not job.pods())
    job.patch(aggregation={"workers": 2}, runPolicy={"suspend": False})

    assert resumed_at(job, attempt=2, total=3) >= 10
    assert "checkpoint are lost" in message_of(job, "Suspending")
