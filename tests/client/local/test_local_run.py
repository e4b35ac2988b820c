"""`backupsync run` from the manifest to the model."""

import json
import shutil

import pytest
from message_facts import mentions
from safetensors.torch import load_file

from backupsync.trace import Header, Iteration

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")


@pytest.mark.smoke
def test_a_job_runs_to_its_end_and_leaves_model_report_trace_and_no_process(job):
    job.write(program={"args": {"step_seconds": 0.01}}, aggregation={"workers": 2, "backupWorkers": 1})
    job.start("--report", "r.json", "--trace", "t.jsonl").wait_for_iteration(1)
    assert len(job.processes()) >= 5  # forkserver, aggregator, three workers
    assert (job.directory / "t.jsonl").samefile(job.home.trace_file)
    assert job.finish() == 0, job.explain()
    job.wait_until_nothing_is_left()
    assert job.status.phase == "Succeeded"
    lines = job.trace
    assert isinstance(lines[0], Header)
    assert [line.iteration for line in lines if isinstance(line, Iteration)] == list(range(20))
    report = json.loads((job.directory / "r.json").read_text())
    assert report["iterations"] == 20
    assert "mse" in report["final"]
    assert (job.directory / "t.jsonl").read_bytes() == job.home.trace_file.read_bytes()
    assert set(load_file(job.home.checkpoints / "model.safetensors")) == {"weight", "bias"}


def test_a_finished_job_is_rerun_only_on_request(job):
    job.write(training={"iterations": 2}, checkpoint={"path": "out"})
    assert job.run() == 0, job.explain()
    uid = job.home.read_settings().uid
    assert job.run() == 2
    assert mentions(job.output, "succeeded", "--resume")
    assert "start over with --replace" in job.output
    assert job.call("delete", "tiny", "--local").returncode == 0
    assert job.run() == 2
    assert mentions(job.output, "checkpoints", "earlier run")
    assert job.run("--replace") == 0, job.explain()
    assert job.home.read_settings().uid != uid
    assert job.traced_iterations() == 2


def test_a_failed_job_resumes_after_its_fault_is_fixed(job):
    few = {"iterations": 20}
    job.write(
        program={"args": {"fail_after": 8}},
        training=few,
        checkpoint={"everyIterations": 4},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 1, job.explain()
    before = job.traced_iterations()
    assert 4 <= before < 20
    job.write(training=few)
    assert job.run() == 2
    assert mentions(job.output, "failed", "--resume")
    assert job.run("--resume") == 0, job.explain()
    lines = [line.iteration for line in job.trace if isinstance(line, Iteration)]
    assert lines[-1] == 19
    assert lines[before] in range(4, before + 1), "the job should resume, not start over"


def test_a_finished_job_is_trained_longer(job):
    assert job.write(training={"iterations": 5}).run() == 0, job.explain()
    model = (job.home.checkpoints / "model.safetensors").read_bytes()
    assert job.write(training={"iterations": 12}).run("--resume") == 0, job.explain()
    assert [line.iteration for line in job.trace if isinstance(line, Iteration)] == list(range(12))
    assert (job.home.checkpoints / "model.safetensors").read_bytes() != model
    assert job.status.phase == "Succeeded"
    assert job.start("--replay", str(job.home.trace_file)).finish() == 0, job.explain()


def test_injected_slowness_persists_until_it_is_turned_off(job):
    (job.directory / "slow.yaml").write_text("rules: [{kind: Persistent, factor: 1.5}]")
    assert job.write(training={"iterations": 3}).run("--inject", "slow.yaml") == 0, job.explain()
    assert job.write(training={"iterations": 5}).run("--resume") == 0, job.explain()
    assert mentions(job.output, "still injected", "--inject none")
    assert job.write(training={"iterations": 7}).run("--resume", "--inject", "none") == 0, job.explain()
    assert job.home.read_settings().injection["rules"] == []
    assert job.output.count("stragglers are still injected") == 1


def test_a_job_without_a_checkpoint_cannot_resume(job):
    job.write(program={"entrypoint": "tiny:Missing"})
    assert job.run() == 1
    assert job.run("--resume") == 2
    assert mentions(job.output, "failed", "no checkpoint", "start over")
    assert job.run("--resume", "--replace") == 2
    assert "--resume needs; use only one" in job.output


def test_a_job_that_left_only_its_model_names_it_when_it_cannot_resume(job):
    assert job.write(training={"iterations": 2}).run() == 0, job.explain()
    model = job.home.checkpoints / "model.safetensors"
    for checkpoint in job.home.checkpoints.glob("checkpoint-*"):
        shutil.rmtree(checkpoint)
    assert job.run("--resume") == 2
    assert mentions(job.output, "no checkpoint", f"training.initFrom={model}")


def test_a_run_that_trained_nothing_is_replaced_by_the_next(job):
    assert job.write(program={"entrypoint": "tiny:Missing"}, training={"iterations": 3}).run() == 1
    failed = job.home.read_settings().uid
    assert job.write(training={"iterations": 3}).run() == 0, job.explain()
    assert job.home.read_settings().uid != failed
    assert job.run() == 2, "a run that trained should not be replaced"
    assert "has succeeded already" in job.output


def test_the_same_job_does_not_run_twice_at_once(job):
    job.write(training={"iterations": 100_000}).start()
    job.wait_for_iteration(1)
    assert job.engine is not None
    second = job.call("run", str(job.manifest))
    assert second.returncode == 2
    assert f"job tiny is already running (pid {job.engine.pid})" in second.stderr


def test_a_job_over_tcp_uses_its_port_or_reports_that_it_is_taken(job, free_port):
    port, hold = free_port
    job.write(
        aggregation={"workers": 1, "wire": {"transport": "Tcp", "port": port}}, training={"iterations": 2}
    )
    with hold():
        assert job.run() == 2
    assert f"spec.aggregation.wire.port = {port}" in job.output
    assert not job.home.settings_file.exists()
    assert job.run() == 0, job.explain()


def test_a_job_cannot_resume_with_another_seed(job):
    """Its data would be reshuffled in the middle of an epoch."""
    assert job.write(training={"iterations": 5}).run() == 0, job.explain()
    assert job.write(training={"iterations": 9, "seed": 77}).run("--resume") == 2
    assert mentions(job.output, "spec.training.seed = 77", "stopped")


def test_resuming_without_ema_removes_the_earlier_averaged_model(job):
    average = job.home.checkpoints / "model-ema.safetensors"
    assert job.write(training={"iterations": 2, "emaDecay": 0.9}).run() == 0, job.explain()
    assert average.exists()
    assert job.write(training={"iterations": 4}).run("--resume") == 0, job.explain()
    assert not average.exists()
