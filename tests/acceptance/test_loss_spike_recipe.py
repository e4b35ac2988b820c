"""The manual's recipe for a loss spike gives the model of a job that had lowered its rate in time."""

import json
import re
import shlex
from pathlib import Path

import pytest
import torch
import yaml
from message_facts import mentions
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.report.trace_history import History

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("fork_server")]

PAGE = (Path(__file__).parents[2] / "docs" / "advanced" / "start-and-resume.md").read_text(encoding="utf-8")
(SETTINGS,) = re.findall(r"```yaml\n([^`]*keepEverySeconds[^`]*)```", PAGE)
SECTION = PAGE[PAGE.index("\n## Go back\n") : PAGE.index("\n## Branch a job\n")]
LIST, GO_BACK, FORGET, GO_BACK_AGAIN = re.findall(r"(?m)^\$ (.*)", SECTION)
CHOSEN = 12
"""Stands for the page's iteration 1200."""


def write(job, iterations, shards):
    """Write a job whose weights depend on its optimizer state, its schedule and its position in the data."""
    return job.write(
        aggregation={"workers": 1, "shards": shards},
        training={
            "iterations": iterations,
            "optimizer": {"name": "AdamW", "lr": 0.05},
            "schedule": {"name": "StepLR", "step_size": 5, "gamma": 0.9},
        },
        checkpoint=yaml.safe_load(SETTINGS)["spec"]["checkpoint"] | {"everyIterations": 4, "keep": 4},
    )


def arguments_of(command):
    return shlex.split(command.replace("00001200", f"{CHOSEN:08d}").replace("1200", str(CHOSEN)))[1:]


def listed(job):
    (run,) = json.loads(job.call(*arguments_of(LIST), "-o", "json").stdout)
    return [checkpoint["iteration"] for checkpoint in run["checkpoints"]]


def model_of(job):
    return load_file(job.home.checkpoints / MODEL)


@pytest.mark.parametrize("shards", [1, 2])
def test_the_job_goes_back_once_and_again_only_on_purpose(tmp_path, shards):
    def run(job, *arguments):
        finished = job.call(*arguments)
        assert finished.returncode == 0, finished.stderr + job.explain()
        return finished.stderr

    with LocalJob(tmp_path / "spike", "digits") as job, LocalJob(tmp_path / "in-time", "digits") as in_time:
        run(write(in_time, CHOSEN, shards), "run", "job.yaml")
        run(write(in_time, 20, shards), "run", "job.yaml", "--resume", "--set", "training.optimizer.lr=0.01")
        run(write(job, 20, shards), "run", "job.yaml")
        spoiled = model_of(job)["weight"].clone()
        assert listed(job) == [0, 8, 12, 16, 20]
        _, headings, *rows = job.call(*arguments_of(LIST)).stdout.splitlines()
        assert headings.split()[0] == "ITERATION"
        assert [int(row.split()[0]) for row in rows] == [0, 8, 12, 16, 20]

        refused = job.call("run", "job.yaml", "--resume", "--set", "checkpoint.resumeIteration=13")
        assert mentions(refused.stderr, "resumeIteration = 13", "0, 8, 12, 16, 20")
        assert (refused.returncode, job.status.phase) == (2, "Succeeded")

        assert mentions(run(job, *arguments_of(GO_BACK)), "resuming", f"iteration {CHOSEN}")
        torch.testing.assert_close(model_of(job), model_of(in_time), rtol=0, atol=0)
        assert not torch.equal(model_of(job)["weight"], spoiled)
        rates = [update.learning_rate for update in History.read(job.trace).iterations]
        assert rates == [update.learning_rate for update in History.read(in_time.trace).iterations]

        assert mentions(run(job, *arguments_of(GO_BACK_AGAIN)), "resumeIteration", "already used")
        torch.testing.assert_close(model_of(job), model_of(in_time), rtol=0, atol=0)

        (record,) = arguments_of(FORGET)
        Path(record.replace("CHECKPOINTS", str(job.home.checkpoints))).unlink()
        run(job, *arguments_of(GO_BACK_AGAIN))
        assert History.read(job.trace).iterations[-1].learning_rate == pytest.approx(rates[-1] / 2)


def test_a_run_that_went_back_can_be_replayed(tmp_path):
    with LocalJob(tmp_path, "digits") as job:
        assert write(job, 20, shards=1).run() == 0
        assert job.run("--resume", "--set", f"checkpoint.resumeIteration={CHOSEN}") == 0
        replayed = job.call("run", "job.yaml", "--replay", str(job.home.trace_file))
        assert mentions(replayed.stderr, "20 iterations", "bit for bit")


def test_starting_over_refuses_the_field_and_forgets_its_use(tmp_path):
    with LocalJob(tmp_path, "digits") as job:
        assert write(job, 20, shards=1).run() == 0
        assert job.call(*arguments_of(GO_BACK)).returncode == 0
        refused = job.call("run", "job.yaml", "--replace", "--set", f"checkpoint.resumeIteration={CHOSEN}")
        assert mentions(refused.stderr, f"resumeIteration = {CHOSEN}", "--resume")
        assert listed(job) == [0, 8, 12, 16, 20]

        assert job.run("--replace") == 0
        left = [path.name for path in job.home.checkpoints.iterdir()]
        assert not [name for name in left if "resumed" in name or "abandoned" in name]


@pytest.mark.parametrize("is_in_manifest", [False, True])
def test_going_back_is_no_loss_and_the_printed_command_resumes_without_a_warning(tmp_path, is_in_manifest):
    with LocalJob(tmp_path, "digits") as job:
        assert write(job, 20, shards=1).run() == 0
        manifest = yaml.safe_load(job.manifest.read_text())
        manifest["spec"]["training"]["iterations"] = 10**6
        options = ["--set", f"checkpoint.resumeIteration={CHOSEN}"]
        if is_in_manifest:
            manifest["spec"]["checkpoint"]["resumeIteration"] = CHOSEN
            options = []
        job.manifest.write_text(yaml.safe_dump(manifest))
        job.start("--resume", *options)
        job.wait(lambda: mentions(job.output, "TrainingResumed", str(CHOSEN), "8 iterations"))
        job.interrupt()
        assert job.finish() == 130, job.explain()
        assert job.status.time.repeated_seconds == 0

        (command,) = re.findall(r"resume with `backupsync (.*?)`", job.output)
        end = f"training.iterations={job.status.progress.iteration + 1}"
        resumed = job.call(*shlex.split(command), "--set", end)
        assert resumed.returncode == 0
        assert mentions(resumed.stderr, "resuming", "latest checkpoint")
        assert "already used" not in resumed.stderr
