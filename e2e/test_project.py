"""A project with a package, a config, data, a requirement and a Secret is submitted with one command."""

import hashlib
import json
import random
from functools import partial
from pathlib import Path

import pytest

from support.cli import Cli
from support.manifest import endless, job_manifest
from support.namespace import SOURCES, Namespace
from support.waiting import wait
from support.warning_events import LOST_AGGREGATOR, LOST_WORKER
from support.wheels import wheel_of

SCRIPT = """
import json, os, pathlib, time
import torch
from lab.inputs import read_inputs

inputs = read_inputs()
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
saves = os.environ["RANK"] == "0"
optimizer = torch.optim.SGD(model.parameters(), lr=inputs["config"]["lr"])
checkpoint = pathlib.Path("out/step.txt")
start = int(checkpoint.read_text())
for step in range(start, start + 3 if start else 10**9):
    optimizer.zero_grad()
    model(torch.ones(2) + saves).square().sum().backward()
    optimizer.step()
    if saves and step == 2:
        checkpoint.write_text("3")
    time.sleep(0.1)
if saves:
    (pathlib.Path(__file__).parent / "out/result.json").write_text(json.dumps(inputs | {"start": start}))
"""
"""Overwrites an uploaded checkpoint, and ends only after it has resumed from that."""
INPUTS = """
import hashlib, os, pathlib, subprocess
import required, yaml

def read_inputs():
    return {
        "config": yaml.safe_load(pathlib.Path("configs/it's $(a) b.yaml").read_text()),
        "data": hashlib.sha256(pathlib.Path("data/train.bin").read_bytes()).hexdigest(),
        "prepared": subprocess.check_output(["./prepare.sh"], text=True),
        "required": required.VALUE,
        "token": os.environ["TOKEN"],
    }
"""
OPTIONS = ("--project", ".", "--requirements", "requirements.txt", "--secret", "tokens", "--storage", "1Gi")
DDP = ("--script-resumes", "--workers", "1", "--backup-workers", "1")


def write_project(ns: Namespace, folder: Path, data_bytes: int) -> dict[str, object]:
    """Write the project and create its Secret. Return the result that its script must write."""
    data = random.Random(0).randbytes(data_bytes)
    files = {
        "train.py": SCRIPT.encode(),
        "lab/__init__.py": b"",
        "lab/inputs.py": INPUTS.encode(),
        "configs/it's $(a) b.yaml": b"lr: 0.01",
        "data/train.bin": data,
        "prepare.sh": b"#!/bin/sh\necho ready\n",
        "requirements.txt": b"./vendor/required-1.0-py3-none-any.whl\n",
        "vendor/required-1.0-py3-none-any.whl": wheel_of("required", "VALUE = 7"),
        "out/step.txt": b"0",
        "out/result.json": b"{}",
    }
    for name, content in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(content)
    (folder / "prepare.sh").chmod(0o755)
    ns.api.kubectl("-n", ns.name, "create", "secret", "generic", "tokens", "--from-literal=TOKEN=a b")
    read = {"config": {"lr": 0.01}, "data": hashlib.sha256(data).hexdigest(), "prepared": "ready\n"}
    return read | {"required": 7, "token": "a b", "start": 3}


def result_of(ns: Namespace, cli: Cli) -> object:
    """Wait for the job, and download what it has written."""
    ns.job("train").wait_until_succeeded()
    fetched = cli("get-files", "train", "--overwrite", "-o", "json").json
    assert [file["path"] for file in fetched] == ["out/result.json", "out/step.txt"]
    return json.loads((cli.folder / "train" / "out" / "result.json").read_text())


def lose_pod(ns: Namespace, pod: str) -> None:
    """Delete a pod after the script has saved."""
    ns.job("train").wait_for_iteration(5, timeout=400)
    ns.api.delete("pod", ns.name, pod)


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted")
def test_a_project_of_50_mb_survives_a_lost_pod(ns: Namespace, cli: Cli) -> None:
    expected = write_project(ns, cli.folder, 50_000_000)

    submitted = cli("submit", *OPTIONS, *DDP, script=("train.py",))

    assert submitted.code == 0, submitted.err
    assert "50.0 of 50.0 MB" in submitted.err
    assert ns.api.find("configmap", ns.name, "train-program") is None
    lose_pod(ns, "train-worker-0-1")
    assert result_of(ns, cli) == expected


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted")
def test_a_small_project_is_applied_and_then_replaced_with_edited_code(ns: Namespace, cli: Cli) -> None:
    expected = write_project(ns, cli.folder, 1000)
    printed = cli("submit", "--dry-run", *OPTIONS, *DDP, script=("train.py",))
    (cli.folder / "job.yaml").write_text(printed.out)
    ns.api.kubectl("apply", "-f", str(cli.folder / "job.yaml"))
    lose_pod(ns, "train-worker-0-1")
    assert result_of(ns, cli) == expected

    (cli.folder / "lab" / "inputs.py").write_text(INPUTS.replace("required.VALUE", "8"))
    (cli.folder / "zeros.bin").write_bytes(bytes(2_000_000))  # fits into the ConfigMap only as an archive
    replaced = cli("submit", "--replace", *OPTIONS, *DDP, script=("train.py",))

    assert replaced.code == 0, replaced.err
    assert result_of(ns, cli) == expected | {"required": 8}


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_AGGREGATOR)
def test_a_suspended_job_gets_its_project_and_keeps_it_when_all_pods_are_lost(
    ns: Namespace, cli: Cli
) -> None:
    (cli.folder / "data.bin").write_bytes(random.Random(0).randbytes(3_000_000))
    overwrites = "\nopen('data.bin', 'r+b').close()\n"
    (cli.folder / "linear.py").write_text((SOURCES / "linear.py").read_text() + overwrites)
    spec = {
        "worker": None,
        "runPolicy": {"suspend": True},
        "aggregation": {"workers": 1, "backupWorkers": 0},
        "checkpoint": {"volumeClaimTemplate": {"spec": {"resources": {"requests": {"storage": "1Gi"}}}}},
    }
    manifest = cli.write(job_manifest("held", **endless(), **spec))
    interrupted = cli.start("submit", manifest, "--program", ".")
    interrupted.wait_for_line("waiting for")
    interrupted.interrupt()
    job = ns.job("held")
    assert (interrupted.end(), job.find()) == (130, None)

    submitted = cli("submit", manifest, "--program", ".")

    assert submitted.code == 0, submitted.err
    job.patch(runPolicy={"suspend": False})
    job.wait_for_iteration(5, timeout=300)
    for pod in ("held-aggregator-1", "held-worker-0-1"):
        ns.api.delete("pod", ns.name, pod)
    job.wait(lambda: job.live() == {(0, 2)}, timeout=300)
    job.wait_for_more()


@pytest.mark.full
@pytest.mark.allow_warnings("DdpNotUsed")
@pytest.mark.parametrize("obstacle", ["", "pods/exec", "exceeded quota"])
def test_a_work_tree_is_uploaded_only_if_the_cluster_allows_it(
    ns: Namespace, cli: Cli, obstacle: str
) -> None:
    (cli.folder / ".git").mkdir()
    (cli.folder / "data.bin").write_bytes(random.Random(0).randbytes(2_000_000))
    (cli.folder / "train.py").write_text("import os\nopen(f'found-{os.path.exists(\"data.bin\")}', 'w')\n")
    create, role = partial(ns.api.kubectl, "-n", ns.name, "create"), "--clusterrole=edit"
    if obstacle == "pods/exec":
        create("role", "submit", "--verb=get,create,patch", "--resource=backupsyncjobs,configmaps")
        role = "--role=submit"
    elif obstacle:
        ns.set_quota({"persistentvolumeclaims": "1"})
    create("rolebinding", "ada", role, "--user=ada")

    submitted = cli("submit", "--as", "ada", "--ddp", "--workers", "1", script=("train.py",))

    if obstacle:
        assert submitted.code == 2, submitted.err
        assert obstacle in submitted.err
        assert "--exclude" in submitted.err
        wait(lambda: ns.api.find("job", ns.name, "train") is None)
        return
    assert submitted.code == 0, submitted.err
    ns.job("train").wait_until_succeeded()
    assert [file["path"] for file in cli("files", "train", "-o", "json").json] == ["found-True"]
