"""With kubectl alone, a job goes back to a chosen checkpoint, and no crash sends it back again."""

import json

import pytest

from backupsync.trace import Iteration, Resumed
from support.api import Object, name_of
from support.cli import Cli
from support.fault_injection import FaultInjector
from support.job import Job
from support.manifest import LONG, endless, job_manifest, merged
from support.namespace import Namespace
from support.traces import read_traces
from support.warning_events import LOST_AGGREGATOR

LOWER_RATE = 0.01


def training_from(job: Job, attempt: int) -> tuple[int, float | None]:
    """Wait until this attempt of the aggregator trains; return its first iteration and learning rate."""

    def first_update() -> list[tuple[int, float | None]]:
        answer = job.answer()
        if answer is None or (answer.epoch, answer.phase) != (attempt, "Training"):
            return []
        traces = read_traces(job)
        lines = traces[max(traces)]
        resumes = [line for line in lines if isinstance(line, Resumed) and line.epoch == attempt]
        updates = [line for line in lines if isinstance(line, Iteration)]
        return [(resumes[-1].iteration, updates[-1].learning_rate)] if resumes and updates else []

    return job.wait(first_update, timeout=300)[0]


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_AGGREGATOR, "ProgramRefused", "StillThere")
def test_a_job_goes_back_two_checkpoints_once(ns: Namespace, faults: FaultInjector, cli: Cli) -> None:
    def kubectl(*arguments: str, text: str | None = None) -> str:
        return ns.api.kubectl("--namespace", ns.name, *arguments, text=text)

    def create_again(manifest: Object) -> None:
        kubectl("delete", "bsj", "spike")
        kubectl("apply", "-f", "-", text=json.dumps(manifest))

    def aggregator() -> Object:
        return job.wait(job.aggregator)

    def files() -> list[str]:
        directory = job.launch(aggregator())["checkpoint_directory"]
        return kubectl("exec", name_of(aggregator()), "-c", "aggregator", "--", "ls", directory).split()

    manifest = job_manifest(
        "spike",
        program=endless()["program"],
        aggregation={"workers": 1},
        training={"iterations": 60},
        checkpoint={"storage": "1Gi", "everyIterations": 20, "keepEverySeconds": 3600},
    )
    kubectl("apply", "-f", "-", text=json.dumps(manifest))
    job = ns.job("spike")
    job.wait_until_succeeded()
    uid = kubectl("get", "bsj", "spike", "-o", "jsonpath={.metadata.uid}").strip()
    changes = {
        "training": {"iterations": LONG, "optimizer": {"lr": LOWER_RATE}},
        "checkpoint": {"resumeFrom": uid, "resumeIteration": 20, "everyIterations": LONG},
    }
    going_back = merged(manifest, {"spec": changes})

    create_again(merged(going_back, {"spec": {"checkpoint": {"resumeIteration": 30}}}))
    assert "choose one of 0, 20, 40, 60" in job.wait_until_failed()["message"]

    create_again(going_back)
    assert training_from(job, attempt=1) == (20, LOWER_RATE)
    (run,) = cli("checkpoints", "spike", "-o", "json").json
    assert [saved["iteration"] for saved in run["checkpoints"] if saved["abandoned"]] == [40, 60]

    faults.kill(aggregator(), "aggregator")  # before the job's first checkpoint
    assert training_from(job, attempt=2) == (20, LOWER_RATE)

    patch = {"spec": {"checkpoint": {"everyIterations": 10}}}
    kubectl("patch", "bsj", "spike", "--type", "merge", "--patch", json.dumps(patch))
    job.wait(lambda: (answer := job.answer()) and (answer.checkpoint_iteration or 0) > 60)
    assert not [name for name in files() if name.startswith("abandoned-checkpoint")]

    faults.kill(aggregator(), "aggregator")
    iteration, rate = training_from(job, attempt=3)
    assert iteration > 60
    assert rate == LOWER_RATE
