"""`backupsync run --virtual`, with real processes."""

import forked_python
import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.trace import Gradient, Iteration
from backupsync_client.cli.app import app

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")

HOURS = "stepSeconds: 3600\nrules: [{kind: Exponential, mean: 0.5}]"


def profile(job, text=HOURS):
    (job.directory / "profile.yaml").write_text(text)
    return "--virtual", str(job.directory / "profile.yaml")


def test_any_process_count_gives_the_same_bits_as_one_process_per_worker(job):
    job.write(aggregation={"workers": 4, "backupWorkers": 2})
    assert job.start(*profile(job), "--processes", "1").finish() == 0, job.explain()
    alone = job.trace[1:]
    assert job.run(*profile(job), "--processes", "3", "--replace") == 0, job.explain()
    assert job.trace[1:] == alone
    assert len(list(job.home.logs.glob("worker-*"))) == 3
    assert job.report["virtual"]
    assert job.report["wall_seconds"] > 20 * 3600
    assert len(job.report["workers"]) == 6
    assert "N=4 b=2" in job.call("status", job.name, "--local").stdout
    assert job.run("--replay", str(job.home.trace_file)) == 0, job.output
    assert "bit for bit" in job.output


def test_the_virtual_clock_continues_after_a_resume(job):
    assert job.write().run(*profile(job, "stepSeconds: 60")) == 0, job.explain()
    refused = job.call("run", str(job.manifest), "--resume", "--inject", "none")
    assert mentions(refused.stderr, "--inject", job.name, "virtual time")
    assert job.write(training={"iterations": 30, "optimizer": {"lr": 0.007}}).run("--resume") == 0, (
        job.explain()
    )
    assert [line.at for line in job.trace if isinstance(line, Iteration)] == [60.0 * n for n in range(1, 31)]
    assert " 0.007 " in job.call("plan", job.name).stdout, (
        "the plan should use the manifest that the job resumed with"
    )


@pytest.mark.parametrize(
    ("text", "more", "expected"),
    [
        ("rules: []", (), ["stepSeconds: is missing"]),
        ("stepSeconds: 1\nrules: [{kind: Kill}]", (), ["rules[0].kind = 'Kill'"]),
        ("recorded: {path: times.csv}", (), ["no times", "rank 1", "2 workers"]),
        (HOURS, ("--inject", "none"), ["--virtual and --inject"]),
    ],
)
def test_a_profile_without_step_times_is_rejected_before_anything_is_written(job, text, more, expected):
    (job.directory / "times.csv").write_text("iteration,rank,seconds\n0,0,1.5\n")
    words = ["run", str(job.write().manifest), *profile(job, text), *more, "--state-dir", str(job.state)]
    answer = CliRunner().invoke(app, words)
    assert answer.exit_code == 2
    assert mentions(answer.stderr, *expected)
    assert not job.state.exists()


NO_BALANCING = {"batchSize": 1}
"""With larger batches, `plan` would recommend smaller ones for the slow worker instead of a backup."""
ONE_SLOW = "stepSeconds: 10\nrules: [{kind: Persistent, factor: 3, ranks: [1]}]"


def test_an_adaptive_job_reports_and_keeps_its_choice_and_can_be_replayed(job):
    def write(iterations):
        return job.write(
            aggregation={"workers": 4, "choose": "Adapt"},
            training={"iterations": iterations, "scaling": "Adaptive", **NO_BALANCING},
            stragglers={"window": {"iterations": 12, "samples": 3}},
        )

    assert write(20).run(*profile(job, ONE_SLOW)) == 0, job.explain()
    assert sum(mentions(line, "SplitChanged", "N = 3, b = 1") for line in job.output.splitlines()) == 1
    assert write(50).run("--resume") == 0, job.explain()
    updates = [line for line in job.trace if isinstance(line, Iteration)]
    assert [(line.required, line.seconds) for line in updates] == [(4, 30.0)] * 13 + [(3, 10.0)] * 37
    assert {line.learning_rate for line in updates[:13]} == {0.05}
    assert all(0.05 * 3 / 4 < line.learning_rate < 0.05 for line in updates[13:])
    assert job.report["resized_to"] == [3, 1]
    assert "WellSplit=True (SplitKept)" in job.call("explain", job.name, "--local", "--all").stdout
    assert mentions(job.call("plan", job.name).stdout, "already uses", "keep")
    assert job.run("--replay", str(job.home.trace_file)) == 0, job.output


def test_compressed_gradients_of_more_ranks_than_processes_can_be_replayed(job):
    job.write(aggregation={"workers": 9, "wire": {"compression": "Int8"}}, training={"iterations": 4})

    assert job.run(*profile(job, ONE_SLOW)) == 0, job.explain()
    assert all(line.protocol for line in job.trace if isinstance(line, Gradient))
    assert job.run("--replay", str(job.home.trace_file)) == 0, job.output


def test_plan_tries_a_manifest_that_has_never_run_and_leaves_nothing(job):
    job.write(
        aggregation={"workers": 4, "mode": "Sync"},
        training={"iterations": 10**6, "schedule": {"name": "StepLR", "step_size": 50}, **NO_BALANCING},
        checkpoint={"path": "kept"},
    )
    command = job.command("plan", str(job.manifest), *profile(job, ONE_SLOW))
    answer = forked_python.run(command, capture_output=True, text=True, cwd=job.directory)
    assert "--set aggregation.backupWorkers=1 --set aggregation.mode=BackupSync" in answer.stdout, (
        answer.stderr
    )
    assert "--set training.referenceWorkers=4" in answer.stdout, "otherwise the schedule would advance faster"
    assert not job.state.exists()
    assert not (job.directory / "kept").exists()
