"""Jobs with a chief: the example and its files, a lost chief or aggregator, suspension, shards, `submit`."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from support.api import Object, name_of
from support.chief import EXAMPLE, chief_manifest
from support.cli import Cli
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of, ending_without_error, uids
from support.manifest import LONG, PROGRAMS, pod_template, prefer_node
from support.namespace import Namespace
from support.warning_events import LOST_CHIEF, LOST_NODE, LOST_SHARD

SCRIPT_WITH_FILES = """
import json, pathlib, sys
import own_optimizer

sys.argv[1:] = [*json.loads(pathlib.Path("configs/short.json").read_text()), *sys.argv[1:]]
pathlib.Path("configs/used.json").write_text(json.dumps(sys.argv[1:]))
own_optimizer.main()
"""
"""Imports a sibling module, reads a file by a relative path, and writes one in every pod."""
SCRIPT_WITHOUT_A_LOADER = """
import time, torch, backupsync
torch.zeros(80 << 20, dtype=torch.uint8).share_memory_()
model = backupsync.prepare(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(1_000_000):
    time.sleep(0.05)
    optimizer.zero_grad()
    backupsync.backward(lambda: model(torch.rand(4, 64)).square().mean(), step=step)
    optimizer.step()
"""
"""Needs more than the default /dev/shm. Its workers send notes, with which their inputs are compared."""


def training_job(ns: Namespace, name: str, save_every: int = LONG, **sections: Any) -> Job:
    """Start the example without an end, and wait until it trains."""
    job = ns.start(name, chief_manifest(ns, name, LONG, save_every, **sections))
    job.wait_for_iteration(30, timeout=300)
    return job


def chief_of(job: Job) -> Object:
    """Return the pod of the latest chief."""
    return max(job.pods("chief"), key=attempt_of)


def resumed_at(job: Job, attempt: int) -> int:
    """Wait until the chief with this attempt trains, and return the step from which its script resumed."""

    def trains() -> bool:
        chief = answer.chief if (answer := job.answer()) and answer.phase == "Training" else None
        return chief is not None and chief.attempt == attempt

    job.wait(trains, timeout=300)
    log = job.api.kubectl("--namespace", job.namespace, "logs", f"{job.name}-chief-{attempt}")
    found = re.search(r"resuming from step (\d+)", log)
    assert found is not None, log
    job.wait_for_iteration(int(found[1]) + 10)
    return int(found[1])


def test_the_example_succeeds_and_its_files_are_fetched(ns: Namespace, cli: Cli) -> None:
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", str(EXAMPLE.with_suffix(".yaml")))
    job = ns.job("own-optimizer")

    job.wait_until_succeeded()

    assert job.status["progress"]["iteration"] == 300
    assert job.status["chief"]["node"] == job.status["aggregator"]["node"]
    fetched = cli("get-files", job.name, "-o", "json").json
    assert [Path(file["path"]).name for file in fetched] == ["metrics.json", "model.pt"]
    metrics = json.loads((cli.folder / job.name / fetched[0]["path"]).read_text())
    assert metrics["steps"] == 300
    assert metrics["accuracy"] > 0.9
    assert "step 300: loss" in cli("logs", job.name, "--chief").out


@pytest.mark.full
def test_a_job_with_shards_trains_without_a_warning_and_has_shared_memory(ns: Namespace) -> None:
    manifest = chief_manifest(ns, "sharded", LONG, LONG, aggregation={"shards": 2})
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {EXAMPLE.name: SCRIPT_WITHOUT_A_LOADER}})
    job = ns.start("sharded", manifest)

    job.wait_for_iteration(30, timeout=300)

    assert not job.wait(job.answer).refusals


@pytest.mark.allow_warnings(*LOST_CHIEF)
def test_a_deleted_chief_saves_and_its_replacement_resumes(ns: Namespace, cli: Cli) -> None:
    job = training_job(ns, "deleted")
    before, workers = job.iteration(), uids(job.pods("worker"))

    ns.api.delete("pod", ns.name, "deleted-chief-1")

    assert resumed_at(job, attempt=2) >= before
    assert uids(filter(alive, job.pods("worker"))) == workers
    assert cli("files", job.name).out.split()[-1] == "out/own-optimizer/checkpoint.pt"
    job.wait(lambda: job.status["chief"].get("state") == "Live")
    assert (job.status["chief"]["losses"], job.status["chief"]["crashesTotal"]) == (1, 0)


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_CHIEF)
def test_a_killed_chief_resumes_from_the_scripts_last_checkpoint(
    ns: Namespace, faults: FaultInjector, cli: Cli
) -> None:
    job = training_job(ns, "killed", save_every=25)

    faults.kill(chief_of(job), "chief")

    step = resumed_at(job, attempt=2)
    assert (step >= 25, step % 25) == (True, 0)
    job.wait(lambda: job.status["chief"]["crashesTotal"] == 1)
    assert "the chief (now pod killed-chief-2): 1 crash" in cli("explain", job.name).out
    assert re.search(r"chief +killed-chief-2", cli("status", job.name).out)


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_CHIEF, *LOST_NODE)
def test_a_chief_on_a_drained_node_resumes_on_another(ns: Namespace, faults: FaultInjector) -> None:
    victim = faults.victim
    # Either pod may be scheduled first, and would draw the other to its node.
    both = {role: {"template": pod_template(role, prefer_node(victim))} for role in ("chief", "aggregator")}
    job = training_job(ns, "drained", LONG, **both)
    assert {pod["spec"]["nodeName"] for pod in (chief_of(job), *job.pods("aggregator"))} == {victim}
    before = job.iteration()

    try:
        ours = f"--pod-selector=backupsync.dev/job={job.name}"
        ns.api.kubectl("drain", victim, ours, "--delete-emptydir-data", "--timeout=180s")
        assert resumed_at(job, attempt=2) >= before
    finally:
        ns.api.kubectl("uncordon", victim)

    assert chief_of(job)["spec"]["nodeName"] != victim
    assert job.status["chief"]["crashesTotal"] == 0


@pytest.mark.full
def test_a_suspended_job_resumes_with_another_n(ns: Namespace, cli: Cli) -> None:
    job = training_job(ns, "suspended")
    before = job.iteration()

    with ending_without_error(job):
        job.patch(runPolicy={"suspend": True})
        job.wait(lambda: job.state == "Suspended" and not job.pods())
    assert "checkpoint.pt" in cli("files", job.name).out
    job.patch(aggregation={"workers": 1}, runPolicy={"suspend": False})

    assert resumed_at(job, attempt=2) >= before
    assert len(job.pods("worker")) == 1


@pytest.mark.full
@pytest.mark.parametrize(("shards", "pod"), [(1, "aggregator-1"), (2, "shard-0-1")])
@pytest.mark.allow_warnings(*LOST_SHARD)
def test_the_chief_outlives_a_lost_aggregator_or_shard(ns: Namespace, shards: int, pod: str) -> None:
    job = training_job(ns, "outlives", aggregation={"shards": shards})
    before = job.iteration()

    ns.api.delete("pod", ns.name, f"outlives-{pod}", grace=0 if shards > 1 else None)

    job.wait(lambda: f"outlives-{pod}" not in map(name_of, job.pods()))
    first = job.wait(lambda: answer if (answer := job.answer()) and answer.phase == "Training" else None)
    assert first.iteration >= before
    job.wait_for_more(20)
    assert [name_of(one) for one in job.pods("chief")] == ["outlives-chief-1"]
    assert job.wait(job.answer).epoch == (1 if shards > 1 else 2), "the other shard takes over"


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_CHIEF, "NoCheckpoint")
def test_a_job_without_a_volume_warns_and_fails_instead_of_starting_over(ns: Namespace) -> None:
    job = training_job(ns, "forgetful", save_every=10, checkpoint={"volumeClaimTemplate": None})
    assert job.has_event("ModelNotKept")
    job.wait(lambda: job.status["progress"]["iteration"] > 0)

    ns.api.delete("pod", ns.name, "forgetful-chief-1")

    assert job.wait_until_failed(timeout=300)["reason"] == "NoCheckpoint"


@pytest.mark.full
def test_a_submitted_script_finds_its_files_and_its_results_outlive_the_job(ns: Namespace, cli: Cli) -> None:
    (cli.folder / "configs").mkdir()
    (cli.folder / "configs" / "short.json").write_text('["--steps", "40"]')
    (cli.folder / EXAMPLE.name).write_text(EXAMPLE.read_text())
    (cli.folder / "train.py").write_text(SCRIPT_WITH_FILES)
    job = ns.job("train")

    options = ("--workers", "1", "--backup-workers", "1", "--program", ".", "--storage", "1Gi")
    submitted = cli("submit", *options, script=("train.py", "--out", "results"))

    assert submitted.code == 0, submitted.err
    job.wait_until_succeeded()
    image = job.status["images"]["aggregator"]
    assert cli("delete", job.name, "--wait").code == 0
    fetched = cli("get-files", job.name, "*.json", "--image", image, "-o", "json").json
    assert [file["path"] for file in fetched] == ["configs/used.json", "results/metrics.json"]
    assert json.loads((cli.folder / "train" / "results" / "metrics.json").read_text())["steps"] == 40
