"""The chart is upgraded from f588b6e8, under jobs that run, are suspended or have ended.

One test has all cases, because building and installing that commit takes minutes.
"""

import json
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.protocol.control_api import CheckpointIntervals
from backupsync.spec.retired import UPGRADE_STEP
from support.api import Object, name_of
from support.cli import Cli
from support.ddp import EXAMPLE, training_job
from support.job import Job, alive, uids
from support.manifest import LONG, PROGRAMS, job_manifest, merged
from support.namespace import Namespace
from support.operator import Operator
from support.previous_version import TAG, PreviousVersion
from support.warning_events import LOST_WORKER

START_SECONDS = 400
"""Up to twelve pods share two cores."""
RELEASE_FILE = "/tmp/released"
AGGREGATION = {"shards": None, "wire": {"heartbeatSeconds": 1, "timeoutSeconds": 30}}
HELD: dict[str, Any] = {
    "program": {"entrypoint": "linear:SlowUntilReleased", "args": {"release_file": RELEASE_FILE}},
    "aggregation": AGGREGATION,
    # The rate is so low that the final weights still depend on every mini-batch, and on the momentum.
    "training": {"iterations": 1000, "optimizer": {"lr": 0.0001, "momentum": 0.9}},
    "checkpoint": {"everyIterations": None},
    "stragglers": None,
    "aggregator": None,
}
"""A job with N = 2 and b = 0 that leaves room for today's defaults, and ends only after `release`."""
FORMER_DEFAULTS = {"aggregation.belowQuorum.policy": "Wait", "stragglers.mode": "Observe"}


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.timeout(2400)  # builds three images
@pytest.mark.allow_warnings(*LOST_WORKER, reasons.WORKERS_RESTARTED, reasons.UNSUPPORTED_JOB)
@pytest.mark.allow_warnings("ChiefBottleneck", "ModelNotKept")  # from f588b6e8
def test_the_jobs_of_f588b6e8_continue_after_an_upgrade(
    ns: Namespace, operator: Operator, cli: Cli, tmp_path_factory: pytest.TempPathFactory
) -> None:
    past = PreviousVersion("f588b6e8", tmp_path_factory.mktemp("past"))
    values = past.build()
    # Before any job starts, so that none finds its program edited.
    script = (past.folder / "examples" / "own_optimizer.py").read_text()
    files = {"train.py": script, EXAMPLE.name: EXAMPLE.read_text()}
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": files})
    try:
        operator.install(*values, chart=past.chart)
        operator.wait_until_ready()
        expected = uninterrupted_weights(ns)
        suspended = suspend_midway(ns)
        ended_chief = start_with_chief(ns, "ended", steps=40)
        ended_chief.wait_until_succeeded(START_SECONDS)
        program = ns.start("program", **HELD)
        program.wait_until_live(2, START_SECONDS)
        ddp = start_ddp(ns)
        running_chief = start_with_chief(ns, "runs", steps=LONG)
        running_chief.wait(lambda: reported_iteration(running_chief) > 20, timeout=START_SECONDS)
        pods = {job: uids(job.pods()) for job in (program, ddp, running_chief)}
        last_status = ended_chief.status

        upgrade(ns, operator)

        running_chief.wait(lambda: running_chief.condition("Accepted")["reason"] == reasons.UNSUPPORTED_JOB)
        running_chief.patch(runPolicy={"suspend": True})  # which must have no effect
        for job in (program, ddp):
            job.wait_until_written_again()
        for job, before in pods.items():
            job.wait_for_more(3)
            assert uids(filter(alive, job.pods())) == before, f"{job.name} has not kept its pods"
        assert ended_chief.status == last_status
        check_jobs_with_a_chief(cli, ended_chief, running_chief)
        check_ddp_job(ns, ddp)
        check_program_job(ns, program)
        torch.testing.assert_close(resumed_weights(ns, suspended), expected, rtol=1e-4, atol=1e-5)
    finally:
        operator.restore()


def upgrade(ns: Namespace, operator: Operator) -> None:
    """Install today's chart, which must update the CRD in place."""
    command = ("get", "crd", f"{names.PLURAL}.{names.GROUP}", "-o", "json")
    before = json.loads(ns.api.kubectl(*command))
    operator.install()
    operator.wait_until_ready()
    after = json.loads(ns.api.kubectl(*command))
    assert after["metadata"]["uid"] == before["metadata"]["uid"]
    assert after["spec"]["versions"] != before["spec"]["versions"]


# ---- a running Program


def check_program_job(ns: Namespace, job: Job) -> None:
    """A deleted worker is replaced as it was started, and the job succeeds without today's defaults."""
    lost = job.worker(0)
    assert lost is not None
    staying = uids(job.pods()) - uids([lost])
    ns.api.delete("pod", ns.name, name_of(lost))
    successor = job.wait_until_replaced(lost, START_SECONDS)
    job.wait_for_more(2)
    assert uids(filter(alive, job.pods())) == staying | uids([successor])
    assert has_past_image(successor)

    aggregation = job.launch(successor)["manifest"]["spec"]["aggregation"]
    assert not aggregation.get("overlapForward")
    assert job.status.get("defaults", {}).items() <= FORMER_DEFAULTS.items()
    assert ns.api.find("claim", ns.name, names.claim_name(job.name)) is None
    settings = job.wait(job.answer).settings
    assert settings is not None
    assert settings.checkpoint_intervals == CheckpointIntervals(iterations=100)

    release(job)
    job.wait_until_succeeded(START_SECONDS)


def release(job: Job) -> None:
    """Let the workers of a job with the sections `HELD` train at full speed."""
    for pod in filter(alive, job.pods("worker")):
        job.api.kubectl("--namespace", job.namespace, "exec", name_of(pod), "--", "touch", RELEASE_FILE)


# ---- a running DDP job


def start_ddp(ns: Namespace) -> Job:
    """Start a script that trains until the file `last-step` tells it where to end."""
    program = {"module": "stopped_loop", "argv": [], "savesOnSigterm": True}
    aggregation = AGGREGATION | {"workers": 2, "backupWorkers": 0}
    return training_job(ns, "ddp", program=program, aggregation=aggregation)


def check_ddp_job(ns: Namespace, job: Job) -> None:
    """Only the deleted worker gets a new pod, and the job succeeds."""
    lost = job.worker(1)
    assert lost is not None
    staying = uids(job.pods()) - uids([lost])
    ns.api.delete("pod", ns.name, name_of(lost))
    job.wait(lambda: job.live() == {(0, 2), (1, 2)}, timeout=START_SECONDS)
    job.wait_for_more()
    successor = job.worker(1)
    assert successor is not None
    assert uids(filter(alive, job.pods())) == staying | uids([successor])
    assert has_past_image(successor)

    (log,) = ns.volumes.directory(job.name).glob("**/steps-0")
    last_step = int(log.read_text().split()[-1]) + 100
    unfinished = log.with_name("last-step.tmp")
    unfinished.write_text(str(last_step))
    unfinished.replace(log.with_name("last-step"))
    job.wait_until_succeeded(START_SECONDS)


# ---- a suspended Program


def uninterrupted_weights(ns: Namespace) -> dict[str, torch.Tensor]:
    """Train the job of `suspend_midway` without a pause."""
    at_full_speed = merged(HELD, {"program": {"args": {"release_file": "/"}}})
    return final_weights(ns, ns.start_durable("uninterrupted", **at_full_speed))


def suspend_midway(ns: Namespace) -> Job:
    """Return a job that has been suspended after a few iterations."""
    job = ns.start_durable("suspended", **HELD)
    job.wait_for_iteration(3, START_SECONDS)
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended" and not any(map(alive, job.pods())))
    assert job.status["progress"]["checkpointIteration"] >= 3
    return job


def resumed_weights(ns: Namespace, job: Job) -> dict[str, torch.Tensor]:
    """Resume the job, which must get today's images and defaults."""
    saved_iteration = job.status["progress"]["checkpointIteration"]
    job.patch(runPolicy={"suspend": False})
    job.wait_until_live(2, START_SECONDS)
    assert job.iteration() >= saved_iteration
    assert not any(map(has_past_image, filter(alive, job.pods())))
    assert job.status["defaults"].keys() - FORMER_DEFAULTS.keys()
    release(job)
    return final_weights(ns, job)


def final_weights(ns: Namespace, job: Job) -> dict[str, torch.Tensor]:
    job.wait_until_succeeded(START_SECONDS)
    return load_file(ns.volumes.directory(job.name) / job.uid / "model.safetensors")


# ---- jobs with a chief


def start_with_chief(ns: Namespace, name: str, steps: int) -> Job:
    """Start the script train.py as a job with a chief, which only the earlier chart accepts."""
    argv = ["--steps", str(steps), "--save-every", "10"]
    manifest = job_manifest(
        name,
        program={"entrypoint": None, "script": "train.py", "chief": True, "argv": argv},
        training=None,
        aggregation=AGGREGATION | {"workers": 1},
        checkpoint={"everyIterations": None, "volumeClaimTemplate": ns.volumes.template(name)},
    )
    return ns.start(name, manifest)


def check_jobs_with_a_chief(cli: Cli, ended: Job, runs: Job) -> None:
    """They are marked, what they have stored opens, and they can be deleted."""
    assert UPGRADE_STEP in runs.condition("Accepted")["message"]
    assert runs.status["chief"]["pod"] == "runs-chief-1"
    for job, file in ((ended, "model.pt"), (runs, "checkpoint.pt")):
        assert cli("status", job.name).code == 0
        assert file in cli("files", job.name).out
    (fetched,) = cli("get-files", ended.name, "*.json", "-o", "json").json
    assert json.loads((cli.folder / ended.name / fetched["path"]).read_text())["steps"] == 40

    runs.api.patch("job", runs.namespace, runs.name, {"status": {"message": "still writable"}}, "status")
    for job in (ended, runs):
        assert cli("delete", job.name, "--wait").code == 0
    runs.wait(lambda: not runs.pods())


def reported_iteration(job: Job) -> int:
    return int(job.status.get("progress", {}).get("iteration", 0))


def has_past_image(pod: Object) -> bool:
    return str(pod["spec"]["containers"][0]["image"]).endswith(f":{TAG}")
