"""Multi-process workers: what they train and how they exit."""

import os
import signal
import subprocess
import sys

import psutil
import pytest
import torch
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file
from waiting import runs

from backupsync.protocol.launch_config import to_environment
from backupsync.spec import load_manifest
from backupsync.trace import Gradient
from backupsync_client.local.replay import ReplayError, replay

ONCE = pytest.approx([1 / 12] * 48 + [1 / 2] * 2)
"""Four mini-batches of 12, and one that has fewer examples than there are processes."""
STEPS = {"localSteps": 2, "outerOptimizer": {"lr": 1}}
EPOCH = {"iterations": None, "epochs": 1}


def followers(first):
    return [child for child in first.children() if child.name().startswith("backupsync")]


def counting(job, aggregation=None, training=EPOCH, *, script=False, processes=3, **args):
    entry = {"entrypoint": None, "script": "sharing.py"} if script else {"entrypoint": "sharing:Counting"}
    return job.write(
        program=entry | {"args": args},
        worker={"processes": processes},
        aggregation={"workers": 1} | (aggregation or {}),
        training={"batchSize": 12, "device": "cpu", "optimizer": {"lr": 1}} | training,
        runPolicy={"backoffLimit": 0},
    )


def trained(job):
    assert job.run() == 0, job.explain()
    wait_until_all_are_gone(job)
    return {name: t.tolist() for name, t in load_file(job.home.checkpoints / "model.safetensors").items()}


def wait_until_all_are_gone(job):
    pids = [int(file.name.removeprefix("pid-")) for file in job.directory.glob("pid-*")]
    assert pids
    job.wait(lambda: not any(map(runs, pids)), ended_is_failure=False)


@pytest.mark.parametrize("aggregation", [{}, STEPS])
@pytest.mark.parametrize("data", ["list", "stream", "shares"])
def test_every_example_counts_once(jobs, aggregation, data):
    job = counting(jobs("once"), aggregation, EPOCH | {"evaluation": {"everyIterations": 1}}, data=data)
    model = trained(job)
    assert sorted(model["seen"]) == ONCE
    assert model["mask"] == torch.tensor([-torch.inf, 0.1, 1]).tolist()
    assert job.updates()[0].logged == {"process": 1}
    assert job.status.progress.evaluation == {"seen": pytest.approx(5)}


def test_each_process_has_its_loader_processes(jobs):
    job = counting(jobs("loaders"), {}, EPOCH | {"loader": {"workers": 1}}, processes=2)
    assert sorted(trained(job)["seen"]) == ONCE


@pytest.mark.parametrize(("aggregation", "iterations"), [({}, 5), (STEPS, 3)])
def test_a_script_ends_with_the_final_parameters_in_every_process(jobs, aggregation, iterations):
    job = counting(jobs("script"), aggregation, {"iterations": iterations, "accumulate": 2}, script=True)
    seen = trained(job)["seen"]
    assert sorted(seen) == ONCE
    assert [torch.load(job.directory / f"end-{n}.pt")[0].tolist() for n in range(3)] == [seen] * 3


def test_a_custom_loader_differs_between_processes(jobs):
    job = counting(jobs("own"), {}, {"iterations": 10}, script=True, shuffle=True)
    assert sum(trained(job)["seen"]) == pytest.approx(10)
    drawn = {tuple(torch.load(job.directory / f"end-{n}.pt")[1].tolist()) for n in range(3)}
    assert (len(drawn), job.report["remarks"]) == (3, [])


def test_a_custom_loader_that_is_the_same_in_all_processes_fails_the_job(jobs):
    job = counting(jobs("own"), {}, {"iterations": 10}, script=True, shuffle=False)
    assert job.run() == 1
    assert job.report["reason"] == "WrongData"
    assert "of worker 0 the same mini-batches" in job.report["message"]


@pytest.mark.parametrize(("aggregation", "both"), [({}, 6), (STEPS, 2)])
def test_parameters_that_one_process_unfreezes_and_writes_reach_the_job(jobs, aggregation, both):
    model = trained(counting(jobs("changes"), aggregation, odd="changes"))
    assert [model[name][0] for name in ("late", "written", "both")] == pytest.approx([7 / 3, 7, both])


def test_a_mini_batch_that_one_process_cannot_read_is_given_back(jobs):
    job = counting(jobs("torn"), odd="misreads")
    assert sorted(trained(job)["seen"]) == ONCE
    assert "a torn page" in job.home.worker_log(0, 1, 0).read_text()
    assert [g.ticket for g in job.lines(Gradient) if g.reason == "abandoned"] == [2]


def test_any_process_may_finish_the_job(jobs):
    job = counting(jobs("finishes"), {}, {"iterations": 10**6}, odd="finishes")
    assert sum(trained(job)["seen"]) == pytest.approx(3)
    assert "good enough" in str(job.status.conditions)


@pytest.mark.parametrize(
    ("odd", "message"),
    [
        ("raises", ["in be_odd", "ValueError: the cat sat on it"]),
        ("segfaults", ["in be_odd", "SIGSEGV"]),
        ("hangs", ["process 1 of this worker", "it is stuck in be_odd"]),
        ("exits", ["the program ended before the job did"]),
        ("differs", ["spec.worker.processes = 3", "different models", "late"]),
        ("shorter", ["spec.worker.processes = 3", "different lengths, from 2 to 5 mini-batches"]),
        ("reshapes", ["spec.worker.processes = 3", "buffer 'mask'"]),
    ],
)
def test_a_process_that_fails_ends_its_worker_and_says_why(jobs, odd, message):
    wire = {"heartbeatSeconds": 0.2, "timeoutSeconds": 2, "stallSeconds": 2} if odd == "hangs" else {}
    job = counting(jobs("fails"), {"wire": wire}, odd=odd)
    assert job.run() == 1, job.explain()
    assert [words for words in message if words not in failed_with(job)[1]] == [], job.explain()
    wait_until_all_are_gone(job)


@pytest.mark.parametrize(("victim", "code"), [(0, -signal.SIGKILL), (2, 137)])
def test_started_as_in_a_pod_no_process_outlives_another(jobs, victim, code):
    job = counting(jobs("pod"), {"wire": {"transport": "Tcp"}})
    trained(job)
    (words := job.directory / "last-words").touch()
    launch = job.worker_launch(0, 2, endpoint=f"ipc://{job.directory}/none")
    environment = os.environ | to_environment(launch) | {"BACKUPSYNC_TERMINATION_LOG": str(words)}
    with subprocess.Popen([sys.executable, "-m", "backupsync_worker"], env=environment) as worker:
        try:
            job.wait(lambda: len(list(job.directory.glob("pid-*"))) == 6, ended_is_failure=False)
            first = psutil.Process(worker.pid)
            [first, *followers(first)][victim].kill()
            assert worker.wait() == code
        finally:
            worker.kill()
    wait_until_all_are_gone(job)
    assert ("of this worker: killed by signal 9" in words.read_text()) is bool(victim)


@pytest.mark.parametrize(("steps", "transport"), [(1, "Auto"), (3, "Tcp")])
def test_late_tickets_and_lost_processes_are_recomputed_bit_for_bit(jobs, steps, transport):
    spec = {
        "program": {"entrypoint": "stepping:Large"},
        "aggregation": {
            "workers": 1,
            "backupWorkers": 1,
            "localSteps": steps,
            "wire": {"transport": transport},
        },
        "training": {"iterations": 10**5, "accumulate": 2, "device": "cpu"},
    }
    job = jobs("lossy").write(**spec, worker={"processes": 2})
    job.start().wait_for_iteration(11)
    job.wait(lambda: any(g.outcome != "accepted" for g in job.lines(Gradient)))
    job.kill(job.aggregator_pid())
    job.wait_for_more(5)
    (follower,) = followers(psutil.Process(job.worker_pid(1)))
    job.kill(follower.pid, signal.SIGKILL)
    job.wait_until_accepted(1, 2)
    assert job.stop() == 130
    traced = job.manifest, job.home.trace_file, job.home.checkpoints
    assert replay(load_manifest(job.manifest), *traced) == 0
    with pytest.raises(ReplayError, match=r"spec\.worker\.processes is 1, was 2"):
        replay(load_manifest(job.write(**spec).manifest), *traced)
