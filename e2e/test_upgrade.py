"""An operator upgrade while jobs of an earlier version are running, which keep their images."""

import json
from pathlib import Path

import pytest

from backupsync import reasons
from backupsync.spec.retired import UPGRADE_STEP
from support.api import Object, name_of
from support.cli import Cli
from support.ddp import resumed_at, training_job
from support.extended_resources import GPU, set_gpus
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of, uids
from support.manifest import (
    LONG,
    PROGRAMS,
    endless,
    job_manifest,
    merged,
    on_node,
    pod_template,
    worker_template,
)
from support.namespace import Namespace
from support.operator import Operator
from support.previous_version import PreviousVersion
from support.warning_events import LOST_AGGREGATOR, LOST_WORKER

FIRST = "04bab85"
"""The oldest commit that CONTRIBUTING.md promises to support."""
WITHOUT_RESTARTS_IN_PLACE = "e352ede8"
WITH_SEPARATE_MOVES = "e0e37409"
"""The last promised version in which each kind of move had its own time limits."""
WITH_CHIEF = "f588b6e8"


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.timeout(1800)  # builds three images
@pytest.mark.allow_warnings(*LOST_AGGREGATOR, "Unschedulable")
def test_jobs_of_the_first_version_continue_under_the_current_operator(
    ns: Namespace, operator: Operator, tmp_path: Path
) -> None:
    past = PreviousVersion(FIRST, tmp_path)
    values = past.build()
    images = {f"backupsync-{role}:past" for role in ("worker", "aggregator")}
    try:
        operator.install(*values, chart=past.chart)
        operator.wait_until_ready()
        runs = ns.start_durable("runs", **endless(step_seconds=0.02))
        rests = ns.start("rests", runPolicy={"suspend": True})
        ended = ns.start("ended")
        ended.wait_until_succeeded()
        kept = ("state", "progress", "completionTime", "startTime")
        reported = [ended.status[field] for field in kept]
        runs.wait_for_iteration(50)
        pods = uids(runs.pods())

        operator.install()
        operator.wait_until_ready()
        before = runs.wait_for_more(20)
        assert uids(runs.pods()) == pods, "an upgrade replaces no pod"

        lost = runs.worker(0)
        assert lost is not None
        ns.api.delete("pod", ns.name, name_of(lost))
        successor = runs.wait_until_replaced(lost)
        assert image(successor) in images

        head = runs.aggregator()
        assert head is not None
        ns.api.delete("pod", ns.name, name_of(head))
        runs.wait(lambda: (pod := runs.aggregator()) is not None and attempt_of(pod) > attempt_of(head))
        assert runs.wait_for_more(20) > before, "from its checkpoint"

        runs.patch(runPolicy={"suspend": True})
        runs.wait(lambda: runs.state == "Suspended")
        rests.patch(runPolicy={"suspend": False})
        rests.wait_until_succeeded()
        assert [ended.status[field] for field in kept] == reported
    finally:
        operator.restore()


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.timeout(1800)
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted")
def test_a_ddp_job_whose_image_cannot_restart_in_place_keeps_running(
    ns: Namespace, operator: Operator, tmp_path: Path
) -> None:
    past = PreviousVersion(WITHOUT_RESTARTS_IN_PLACE, tmp_path)
    values = past.build()
    try:
        operator.install(*values, chart=past.chart)
        operator.wait_until_ready()
        job = training_job(ns, "old")
        pods = uids(job.pods())

        operator.install()
        operator.wait_until_ready()
        job.wait_for_more(20)
        assert uids(job.pods()) == pods, "an upgrade replaces no pod"

        ns.api.delete("pod", ns.name, "old-worker-1-1")
        assert resumed_at(job, attempt=2) >= 10
        assert [rank["pod"] for rank in job.status["ranks"]] == ["old-worker-0-2", "old-worker-1-2"]
    finally:
        operator.restore()


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.timeout(1800)
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted", "Unschedulable")
def test_moves_that_an_earlier_operator_has_begun_are_completed(
    ns: Namespace, operator: Operator, faults: FaultInjector, tmp_path: Path
) -> None:
    past = PreviousVersion(WITH_SEPARATE_MOVES, tmp_path)
    values = past.build()
    staying = faults.safe_node
    leaving = faults.victim
    set_gpus(ns, leaving, 4)
    worker = {"template": worker_template({}, {"resources": {"limits": {GPU: 1}}})}
    sections = {
        "aggregation": {"workers": 2, "backupWorkers": 0},
        "aggregator": {"template": pod_template("aggregator", on_node(staying))},
        "worker": worker,
    }
    try:
        operator.install(*values, chart=past.chart)
        operator.wait_until_ready()
        program = ns.start("program", **merged(endless(), sections))
        loop = {"module": "stopped_loop", "argv": [], "savesOnSigterm": True}
        ddp = training_job(ns, "ddp", program=loop, **sections)
        program.wait_until_live(2)
        with faults.tainted(leaving, "karpenter.sh/disrupted"):
            ddp.wait(lambda: [len(job.pods("worker")) for job in (program, ddp)] == [4, 4])

            operator.install()
            operator.wait_until_ready()
            set_gpus(ns, staying, 4)

            ddp.wait(lambda: nodes_of_workers(program) + nodes_of_workers(ddp) == [staying] * 4, timeout=300)
            for job in (program, ddp):
                job.wait_for_more(20)
                assert not job.has_event("MoveCancelled")
    finally:
        operator.restore()
        set_gpus(ns, staying, None)
        set_gpus(ns, leaving, None)


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.timeout(1800)
@pytest.mark.allow_warnings(reasons.UNSUPPORTED_JOB, "ChiefBottleneck")
def test_a_job_with_a_chief_keeps_its_pods_and_what_it_has_stored(
    ns: Namespace, operator: Operator, cli: Cli, tmp_path_factory: pytest.TempPathFactory
) -> None:
    past = PreviousVersion(WITH_CHIEF, tmp_path_factory.mktemp("past"))
    values = past.build()
    script = (past.folder / "examples" / "own_optimizer.py").read_text()
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"train.py": script}})
    try:
        operator.install(*values, chart=past.chart)
        operator.wait_until_ready()
        ended = start_with_chief(ns, "ended", steps=40)
        ended.wait_until_succeeded(timeout=300)
        runs = start_with_chief(ns, "runs", steps=LONG)
        runs.wait(lambda: runs.status.get("progress", {}).get("iteration", 0) > 20, timeout=300)
        pods = uids(runs.pods())
        last_status = ended.status

        operator.install()
        operator.wait_until_ready()

        (condition,) = runs.wait(
            lambda: [c for c in runs.status["conditions"] if c["reason"] == reasons.UNSUPPORTED_JOB]
        )
        assert UPGRADE_STEP in condition["message"]
        runs.patch(runPolicy={"suspend": True})
        ns.start("other").wait_until_succeeded()
        runs.wait_for_more(20)
        assert uids(filter(alive, runs.pods())) == pods
        assert runs.status["chief"]["pod"] == "runs-chief-1"
        assert ended.status == last_status
        for job, file in ((ended, "model.pt"), (runs, "checkpoint.pt")):
            assert cli("status", job.name).code == 0
            assert file in cli("files", job.name).out
        (fetched,) = cli("get-files", ended.name, "*.json", "-o", "json").json
        assert json.loads((cli.folder / ended.name / fetched["path"]).read_text())["steps"] == 40

        ns.api.patch("job", ns.name, runs.name, {"status": {"message": "still writable"}}, "status")
        for job in (ended, runs):
            assert cli("delete", job.name, "--wait").code == 0
        runs.wait(lambda: not runs.pods())
    finally:
        operator.restore()


def start_with_chief(ns: Namespace, name: str, steps: int) -> Job:
    """Start the script train.py as a job with a chief, which only an earlier chart accepts."""
    argv = ["--steps", str(steps), "--save-every", "10"]
    manifest = job_manifest(
        name,
        program={"entrypoint": None, "script": "train.py", "chief": True, "argv": argv},
        training=None,
        aggregation={"workers": 1, "wire": {"timeoutSeconds": 15}},
        checkpoint={"everyIterations": None, "volumeClaimTemplate": ns.volumes.template(name)},
    )
    return ns.start(name, manifest)


def nodes_of_workers(job: Job) -> list[str | None]:
    """The node of each worker's pod that has not ended."""
    return [pod["spec"].get("nodeName") for pod in filter(alive, job.pods("worker"))]


def image(pod: Object) -> str:
    """Name and tag of a pod's first image, without its registry."""
    return str(pod["spec"]["containers"][0]["image"]).rpartition("/")[2]
