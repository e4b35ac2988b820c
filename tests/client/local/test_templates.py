"""The scripts that `backupsync init` writes train, and continue where they were stopped."""

import json
import re
import signal
import sys
from importlib.util import find_spec

import forked_python
import pytest
import torch
from safetensors.torch import load_file

from backupsync_client.cli.commands.init import Template, init

COUNTS_STEPS = """
import os, pathlib, signal, time, torch
from torch.optim.optimizer import register_optimizer_step_post_hook

def count(*_):
    if os.environ.get("RANK", "0") == "0":
        print("step", file=open("steps", "a"))
    if os.path.exists("slow"):
        time.sleep(0.2)

register_optimizer_step_post_hook(count)
"""
DIES_IN_ITS_SECOND_SAVE = """
def save(state, file, *arguments, original=torch.save, **options):
    original(state, file, *arguments, **options)
    steps = len(pathlib.Path("steps").read_text().split())
    is_last_rank_to_save = os.environ["RANK"] == ("1" if "checkpoint-" in str(file) else "0")
    if steps > 35 and is_last_rank_to_save and not os.path.exists("died"):
        pathlib.Path("died").touch()
        if "checkpoint-" in str(file):  # the Trainer's rank 0 completes its part
            os.truncate(file, 10)
            while not pathlib.Path(file).with_name("trainer_state.json").exists():
                time.sleep(0.02)
        else:
            pathlib.Path("out/last.tmp").write_text("half")
        os.kill(os.getpid(), signal.SIGKILL)

torch.save = save
"""
frameworks = pytest.mark.parametrize(
    "template",
    [
        pytest.param(template, marks=pytest.mark.skipif(not find_spec(library), reason=f"needs {library}"))
        for template, library in ((Template.TRAINER, "accelerate"), (Template.LIGHTNING, "lightning"))
    ],
)


def write(job, template, prelude=""):
    init(job.directory, template, job.name)
    script = job.directory / "train.py"
    script.write_text(prelude + script.read_text())


def steps(job):
    log = job.directory / "steps"
    return len(log.read_text().split()) if log.exists() else 0


def resumed_steps(output):
    return [int(step) for step in re.findall(r"resuming from step (\d+)", output)]


def options(last_step, workers, backups):
    argv = json.dumps(["--steps", str(last_step), "--save-every", "35"])
    settings = [
        f"program.argv={argv}",
        f"aggregation.workers={workers}",
        f"aggregation.backupWorkers={backups}",
    ]
    return [word for setting in settings for word in ("--set", setting)]


def assert_has_learned(job, template):
    out = job.directory / "out"
    if template is Template.TRAINER:
        assert json.loads((out / "eval_results.json").read_text())["eval_loss"] < 4  # it begins at 5.5
        assert load_file(out / "model.safetensors")
    else:
        weights = torch.load(out / "model.ckpt")["state_dict"]
        assert weights["layers.2.weight"].abs().max() > 0.25  # they begin below 0.125


def test_the_loop_learns(job):
    write(job, Template.LOOP)
    assert job.run() == 0, job.explain()
    assert float(re.findall(r"accuracy ([\d.]+)", job.output)[-1]) > 0.8  # guessing gives 0.33
    assert load_file(job.directory / "out/model.safetensors")["4.weight"].shape == (3, 64)


@frameworks
def test_a_job_survives_a_kill_in_a_save_and_continues_after_a_stop_with_more_workers(job, template):
    write(job, template, COUNTS_STEPS + DIES_IN_ITS_SECOND_SAVE)
    job.start(*options(10_000, workers=2, backups=0), HF_HUB_OFFLINE="1")
    job.wait((job.directory / "died").exists)
    repeated = 35
    # With three ranks, Lightning's first epoch has only 67 steps.
    job.wait(lambda: steps(job) - repeated >= 70)
    (job.directory / "slow").touch()
    job.interrupt()
    assert job.finish() == 130, job.explain()
    assert "SaveFailed" not in job.output
    (job.directory / "slow").unlink()
    saved = steps(job) - repeated

    job.start("--replace", *options(saved + 10, workers=2, backups=1), HF_HUB_OFFLINE="1")

    assert job.finish() == 0, job.explain()
    assert resumed_steps(job.output) == [35, saved]
    assert steps(job) - repeated == saved + 10
    assert_has_learned(job, template)


@frameworks
def test_python_saves_on_sigterm_and_a_stop_after_the_last_step_adds_no_step(job, template, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    stops = f"""
register_optimizer_step_post_hook(
    lambda *_: len(open("steps").readlines()) in (7, 60) and os.kill(os.getpid(), {signal.SIGTERM:d})
)
"""
    write(job, template, COUNTS_STEPS + stops)
    command = [sys.executable, "train.py", "--steps", "60"]
    for resumed, total in (([], 7), ([7], 60), ([60], 60)):
        done = forked_python.run(command, cwd=job.directory, capture_output=True, text=True)
        assert (done.returncode, resumed_steps(done.stdout), steps(job)) == (0, resumed, total), done.stderr
    assert_has_learned(job, template)
    assert [
        path for path in job.directory.glob("out/*") if path.name.startswith(("checkpoint", "last"))
    ] == []
