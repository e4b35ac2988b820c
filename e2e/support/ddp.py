"""Manifests of DDP jobs, which run the DDP example."""

import re
from pathlib import Path
from typing import Any

from support.api import Object
from support.job import Job
from support.manifest import (
    LONG,
    PROGRAMS,
    job_manifest,
    merged,
    spread,
    without_default_volume,
    worker_template,
)
from support.namespace import Namespace

EXAMPLE = Path(__file__).parents[2] / "examples" / "ddp_digits.py"


def ddp_manifest(ns: Namespace, name: str, **sections: Any) -> Object:
    """Return an endless job of N = 1, b = 1 that saves to a shared volume every five steps, and resumes."""
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {EXAMPLE.name: EXAMPLE.read_text()}})
    argv = ["--steps", str(LONG), "--save-every", "5"]
    claim = merged(ns.volumes.template(name), {"spec": {"accessModes": ["ReadWriteMany"]}})
    manifest = job_manifest(
        name,
        program={"entrypoint": None, "module": "paced_ddp", "ddp": True, "resumes": True, "argv": argv},
        training=None,
        aggregation={"workers": 1, "backupWorkers": 1, "wire": None},
        checkpoint={"everyIterations": None, "volumeClaimTemplate": claim},
        worker={"template": worker_template(spread(name))},
    )
    return manifest | {"spec": without_default_volume(merged(manifest["spec"], sections))}


def training_job(ns: Namespace, name: str, **sections: Any) -> Job:
    """Start the example without an end, and wait until it has saved and the operator has seen it train."""
    job = ns.start(name, ddp_manifest(ns, name, **sections))
    job.wait(lambda: job.status.get("progress", {}).get("iteration", 0) > 10, timeout=300)
    return job


def message_of(job: Job, reason: str) -> str:
    """Wait for the only event with this reason, and return its message."""
    (message,) = job.wait(lambda: [event.message for event in job.events() if event.reason == reason])
    return message


def resumed_at(job: Job, attempt: int, total: int = 2) -> int:
    """Wait until all workers of this attempt train, and return the step from which the script resumed."""
    job.wait(lambda: job.live() == {(rank, attempt) for rank in range(total)}, timeout=300)
    job.wait_for_more()
    log = job.api.kubectl("--namespace", job.namespace, "logs", job.status["ranks"][0]["pod"])
    found = re.findall(r"resuming from step (\d+)", log)  # the pod may have run earlier attempts
    assert found, log
    return int(found[-1])
