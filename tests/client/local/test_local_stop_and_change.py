"""Ctrl-C, suspension and scaling of a running job."""

import os
import shutil
import signal
import threading

import forked_python
import psutil
import pytest
from message_facts import mentions

from backupsync.planner.lifecycle.types.actions import EmitEvent
from backupsync.trace import Ended, Iteration, Resized, Resumed
from backupsync_client.cli.local_backend import edit_spec
from backupsync_client.local.aggregator_client import AggregatorClient, StatusPoller, UnreachableError
from backupsync_client.local.engine import Engine

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")

LONG = {"iterations": 100_000}
SLOW = {"args": {"step_seconds": 0.02}}


def digest(job):
    return next(line.parameter_digest for line in reversed(job.trace) if isinstance(line, Ended))


def test_an_interrupted_job_resumes_to_an_identical_result(jobs):
    training = {"iterations": 40, "optimizer": {"name": "SGD", "lr": 0.05, "momentum": 0.9}}
    spec = {"training": training, "program": SLOW, "aggregation": {"mode": "Sync", "workers": 1}}
    whole, job = jobs().write(**spec), jobs().write(**spec)
    assert whole.run() == 0, whole.explain()
    job.start()
    job.wait_for_iteration(15)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    assert f"resume with `backupsync run {job.manifest} --state-dir {job.state}`" in job.output
    assert "and lose" not in job.output
    job.wait_until_nothing_is_left()
    assert job.run() == 0, job.explain()
    assert "resuming from its latest checkpoint" in job.output
    begun = next(line for line in job.output.splitlines() if "Pending  iteration" in line)
    assert "0 of 1 workers live" in begun  # those of the earlier run are gone
    assert job.report["iterations"] == 40
    assert digest(job) == digest(whole)


def test_get_model_warns_until_the_job_has_saved_a_trained_model(job):
    job.write(training=LONG, program=SLOW, checkpoint={"everyIterations": None, "everySeconds": 3600}).start()
    job.wait(lambda: job.iteration > 0)  # in the status, which get-model reads
    early = job.call("get-model", job.name, "--local")
    assert early.returncode == 0
    assert mentions(early.stderr, "warning", "untrained", "behind the running job", "checkpoint.everySeconds")
    job.interrupt()
    assert job.finish() == 130, job.explain()
    stopped = job.call("get-model", job.name, "--local")
    assert (stopped.returncode, stopped.stderr) == (0, "")


def test_sigterm_stops_like_ctrl_c(job):
    job.write(training=LONG).start()
    job.wait_for_iteration(3)
    job.kill(job.engine.pid, signal.SIGTERM)
    assert job.finish() == 130, job.explain()
    assert job.status.phase == "Suspended"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_the_engine_handles_a_signal_sent_to_its_process_group(job, number):
    job.write(training=LONG).start()
    job.wait_for_iteration(3)
    for process in psutil.Process(job.engine.pid).children(recursive=True):
        # Except multiprocessing's own helpers, which ignore such signals.
        assert os.getpgid(process.pid) != job.engine.pid or "resource_tracker" in " ".join(process.cmdline())
    os.killpg(job.engine.pid, number)
    assert job.finish() == 130, job.explain()
    job.wait_until_nothing_is_left()


def test_a_second_ctrl_c_ends_at_once_and_leaves_no_process(job):
    job.write(training=LONG).start()
    job.wait_for_iteration(3)
    # A frozen aggregator never writes the checkpoint that the first Ctrl-C requests.
    job.kill(job.aggregator_pid(), signal.SIGSTOP)
    job.interrupt()
    job.wait(lambda: "Suspending" in job.output)
    job.interrupt()
    assert job.finish() == 130
    assert "all processes were killed" in job.output
    job.wait_until_nothing_is_left()


@pytest.mark.integration
def test_scaling_restarts_no_other_worker(threaded_job):
    job = threaded_job
    job.write(training=LONG, program=SLOW, aggregation={"workers": 2, "backupWorkers": 1}).start()
    job.wait(lambda: len(job.live()) == 3)
    job.wait_for_iteration(3)
    before = {rank: job.worker_pid(rank) for rank in range(3)}
    result = job.call("scale", "tiny", "--workers", "3", "--backup-workers", "1", "--local")
    assert "N = 3, b = 1\n" in result.stdout, result.stderr
    job.wait(lambda: resizes(job)[-1:] == [(3, 1)])
    assert {rank: job.worker_pid(rank) for rank in range(3)} == before
    assert job.call("scale", "tiny", "--workers", "1", "--local").returncode == 0
    job.wait(lambda: resizes(job)[-1:] == [(1, 1)])
    job.wait(lambda: job.worker_pid(2) is None and job.worker_pid(3) is None)
    assert {rank: job.worker_pid(rank) for rank in range(2)} == {rank: before[rank] for rank in range(2)}
    job.wait_for_iteration(job.traced_iterations() + 3)
    assert job.stop() == 130, job.explain()
    assert {line.accepted for line in job.trace if isinstance(line, Iteration)} == {2, 3, 1}


@pytest.mark.integration
def test_an_edited_checkpoint_interval_restarts_no_process(threaded_job):
    job = threaded_job
    job.write(training=LONG, program=SLOW, checkpoint={"everyIterations": 50_000}).start()
    job.wait(lambda: job.iteration >= 3)
    before = (job.aggregator_pid(), job.worker_pid(0))
    edit_spec(job.home, "checkpoint", {"everyIterations": None, "everySeconds": 0.1})
    job.wait(lambda: bool(job.status.progress.checkpoint_iteration))
    assert (job.aggregator_pid(), job.worker_pid(0)) == before
    assert job.stop() == 130, job.explain()


@pytest.mark.integration
def test_a_suspended_job_runs_nothing_until_it_is_resumed(threaded_job):
    job = threaded_job
    job.write(training=LONG, program=SLOW).start()
    job.wait_for_iteration(5)
    assert job.call("suspend", "tiny", "--local").returncode == 0
    job.wait(lambda: job.status.phase == "Suspended" and job.worker_pid(0) is None)
    job.wait(lambda: job.aggregator_pid() is None)
    suspended_at = job.traced_iterations()
    assert job.call("resume", "tiny", "--local").returncode == 0
    job.wait_for_iteration(suspended_at + 3)
    assert job.stop() == 130, job.explain()
    assert [line.iteration for line in job.trace if isinstance(line, Resumed)] == [suspended_at]


def test_a_copy_of_the_state_resumes_with_a_changed_manifest(jobs):
    job, other = jobs().write(training=LONG, program=SLOW), jobs()
    job.start()
    job.wait_for_iteration(5)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    shutil.copytree(job.state, other.state)
    shutil.rmtree(job.state)
    optimizer = {"name": "SGD", "lr": 0.01}
    assert other.write(training={"optimizer": optimizer}, program=SLOW).run() == 0, other.explain()
    assert "resuming from its latest checkpoint; with " in other.output
    assert "spec.training.optimizer.lr: 0.05 → 0.01" in other.output
    assert "SpecChanged" in other.call("events", "tiny", "--local").stdout
    assert (other.home.checkpoints / "model.safetensors").exists()


def test_a_copy_leaves_the_checkpoints_of_its_original_alone(jobs):
    job, other = jobs().write(checkpoint={"path": "kept"}), jobs().write()
    assert job.run() == 0, job.explain()
    shutil.copytree(job.state, other.state)
    assert "kept" in other.call("delete", "tiny", "--local", "--checkpoints").stdout
    assert (job.directory / "kept" / "model.safetensors").exists()
    shutil.copytree(job.state, other.state, dirs_exist_ok=True)
    result = forked_python.run(
        other.command("run", str(job.manifest), "--resume"), capture_output=True, text=True, cwd=job.directory
    )
    assert result.returncode == 2
    assert "is a copy of" in result.stderr


def resizes(job):
    return [(line.required, line.backups) for line in job.trace if isinstance(line, Resized)]


def test_a_stop_names_its_checkpoint_even_if_no_poll_has_seen_the_end(threaded_job, monkeypatch):
    ask = AggregatorClient.status

    def miss_the_end(client):
        status = ask(client)
        if status.phase == "Suspended":
            raise UnreachableError("the response came too late")
        return status

    monkeypatch.setattr(AggregatorClient, "status", miss_the_end)
    job = threaded_job
    job.write(training=LONG, program=SLOW, aggregation={"workers": 1}).start()
    job.wait(lambda: job.iteration >= 3)  # in the status, so that a poll has seen the worker
    assert job.stop() == 130, job.explain()
    assert f"it has a checkpoint at iteration {job.traced_iterations()}" in job.explain()
    assert job.status.progress.members


def test_a_stop_names_its_checkpoint_even_if_no_poll_has_seen_the_start(threaded_job, monkeypatch):
    job = threaded_job
    is_suspending = threading.Event()
    poll = StatusPoller._run
    execute = Engine._execute

    def poll_only_after_the_stop(poller):
        is_suspending.wait()
        poll(poller)

    def report_the_stop(engine, action):
        execute(engine, action)
        if isinstance(action, EmitEvent) and action.reason == "Suspending":
            is_suspending.set()

    monkeypatch.setattr(StatusPoller, "_run", poll_only_after_the_stop)
    monkeypatch.setattr(Engine, "_execute", report_the_stop)
    job.write(training=LONG, program=SLOW).start().wait_for_iteration(3)
    assert job.stop() == 130, job.explain()
    (ended,) = job.lines(Ended)
    assert f"it has a checkpoint at iteration {ended.iteration}" in job.explain()
    assert job.status.progress.iteration == ended.iteration
