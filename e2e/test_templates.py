"""The templates of `backupsync init` on a cluster."""

import json
import subprocess
import sys

import pytest

from backupsync.planner.kube import names
from support.cli import Cli
from support.ddp import resumed_at
from support.namespace import Namespace
from support.warning_events import LOST_WORKER
from support.wheels import install_transformers


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted")
def test_the_trainer_survives_a_deleted_worker_pod(ns: Namespace, cli: Cli) -> None:
    init = ["init", str(cli.folder), "--template", "trainer", "--name", "trainer"]
    subprocess.run([sys.executable, "-m", "backupsync", *init], check=True)
    claim = ns.volumes.template("trainer")
    install_transformers(ns.volumes.directory("trainer") / "packages")
    settings = {
        "program.requirements": [],
        "program.argv": ["--steps", "600", "--save-every", "1000"],  # so that only SIGTERM makes it save
        "aggregation.workers": 1,
        "checkpoint.volumeClaimTemplate": claim,
    }
    options = [f"--set={path}={json.dumps(value)}" for path, value in settings.items()]
    options += [f"--env=PYTHONPATH={names.CHECKPOINT_DIRECTORY}/packages", "--env=PYTHONDONTWRITEBYTECODE="]
    job = ns.job("trainer")
    submitted = cli("submit", "job.yaml", *options)
    assert submitted.code == 0, submitted.err
    before = job.wait_for_iteration(20, timeout=400)

    ns.api.delete("pod", ns.name, "trainer-worker-1-1")

    assert resumed_at(job, attempt=2) >= before
    job.wait_until_succeeded(timeout=400)
    assert cli("get-files", job.name).code == 0
    results = cli.folder / job.name / "out"
    assert (results / "model.safetensors").exists()
    assert json.loads((results / "eval_results.json").read_text())["eval_loss"] < 3  # untrained: ln 256 = 5.5
