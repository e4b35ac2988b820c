"""Trains `programs/own_optimizer.py` as the file `train.py`, and checks its weights."""

from typing import Any, Final

from safetensors.numpy import load_file

from support.cli import Cli
from support.job import Job
from support.manifest import job_manifest
from support.namespace import SOURCES

_ITERATIONS: Final = 20


def train_with_own_optimizer(cli: Cli, *options: str, **sections: Any) -> Job:
    """Submit the job with two shards, wait for it, and return it. `sections` are added to its spec."""
    (cli.folder / "train.py").write_text((SOURCES / "own_optimizer.py").read_text())
    spec = {
        "program": {"entrypoint": "train:Regression"},
        "aggregation": {"shards": 2, "wire": {"timeoutSeconds": 60}},
        "training": {"iterations": _ITERATIONS, "optimizer": None},
        "checkpoint": {"storage": "1Gi"},
        "worker": None,
    }
    submitted = cli("submit", cli.write(job_manifest("own", **spec | sections)), *options)
    assert submitted.code == 0, submitted.err
    job = cli.ns.job("own")
    job.wait_until_succeeded(timeout=600)

    fetched = cli("get-model", job.name, "--out", "model")
    assert fetched.code == 0, fetched.err
    weights = load_file(cli.folder / "model" / "model.safetensors")
    steps = sum(range(1, _ITERATIONS + 1))
    assert weights["weight"].tolist() == [[steps / 256] * 4]
    assert weights["bias"].tolist() == [steps / 512]
    return job
