"""`backupsync run` as the figures need it: a manifest from a few words, a process, the trace that it leaves.

Every figure starts its jobs here, so that all of them run alike: one thread per process, SGD with momentum,
no checkpoint but the first and the last, all files in a directory of their own.
"""

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import yaml

from backupsync.trace import Iteration, Line, read_trace
from backupsync_client.local.beginnings import AT_START
from backupsync_client.local.events import read_events

HERE: Final = Path(__file__).resolve().parent
WARM_UP: Final = 2
"""Iterations at the beginning of a run that no figure counts: memory is touched for the first time."""
LEARNING_RATE: Final = 1e-6
"""So small that models, and so the numbers to compute with, stay as they are however long a run takes."""
MOMENTUM: Final = 0.9
OPTIMIZER: Final = {"name": "SGD", "lr": LEARNING_RATE, "momentum": MOMENTUM}
NEVER: Final = 1_000_000


def manifest(
    name: str,
    program: Mapping[str, Any],
    aggregation: Mapping[str, Any],
    iterations: int,
    **training: Any,
) -> dict[str, Any]:
    """Return a job of as many iterations that count; `training` changes what all runs have in common."""
    common = {"iterations": WARM_UP + iterations, "batchSize": 1, "threads": 1, "optimizer": OPTIMIZER}
    return {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": name},
        "spec": {
            "program": dict(program),
            "aggregation": {"mode": "Sync", **aggregation},
            "training": common | training,
            "checkpoint": {"everyIterations": NEVER},
        },
    }


class Run:
    """A running job, and what it tells."""

    def __init__(self, job: dict[str, Any], directory: Path, profile: Path | None = None) -> None:
        self.name = job["metadata"]["name"]
        home = directory / "state" / "jobs" / self.name
        self._events, self.trace = home / "events.jsonl", home / "trace.jsonl"
        job["spec"]["checkpoint"]["path"] = str(directory / "checkpoints")
        file = directory / "job.yaml"
        file.write_text(yaml.safe_dump(job))
        self._command = [
            sys.executable,
            "-m",
            "backupsync_client.cli",
            "run",
            str(file),
            "--replace",
            "--quiet",
        ]
        self._command += ["--state-dir", str(directory / "state")]
        if profile is not None:
            self._command += ["--inject", str(profile)]
        self.log = directory / "run.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(self._command, env=environment(), stdout=log, stderr=log)

    def finish(self) -> list[Line]:
        """Wait for its end and return its trace. Raises RuntimeError where it did not succeed."""
        if self.process.wait():
            raise RuntimeError(f"{' '.join(self._command)} failed:\n{self.log.read_text()}")
        return list(read_trace(self.trace))

    def pid(self, who: str) -> int | None:
        """Process of "worker 0 (attempt 1)" or "aggregator", once it was started."""
        for happened in read_events(self._events):
            if happened.reason == "Started" and happened.message.startswith(who):
                return int(happened.message.partition(" as process ")[2].split(":")[0])
        return None

    @property
    def iterations(self) -> int:
        """Iterations so far."""
        return self.trace.read_bytes().count(b'"kind":"iteration"') if self.trace.exists() else 0


@contextmanager
def running(job: dict[str, Any], directory: Path, profile: Path | None = None) -> Iterator[Run]:
    """Start a job, and leave none of its processes behind whatever happens."""
    run = Run(job, directory, profile)
    try:
        yield run
    finally:
        if run.process.poll() is None:
            run.process.terminate()
            run.process.wait()


def updates(lines: list[Line]) -> list[Iteration]:
    """Every iteration that counts."""
    return [line for line in lines if isinstance(line, Iteration)][WARM_UP:]


def median_seconds(job: dict[str, Any], directory: Path) -> float:
    """Run a job to its end in a new directory; return the median time of an iteration.

    Of the later half: checkpoint 0 is written beside the first ones.
    """
    directory.mkdir()
    with running(job, directory) as run:
        made = updates(run.finish())
    return statistics.median(update.seconds for update in made[len(made) // 2 :])


def environment() -> dict[str, str]:
    """The environment of a process that finds the programs of this folder and those of the examples."""
    found = [str(HERE), str(HERE.parent / "examples"), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, found))}


def peer_environment() -> dict[str, str]:
    """The same for a program that ours is compared with: it allocates and copies as ours does."""
    return environment() | AT_START | {"MALLOC_ARENA_MAX": "1", "THP_MEM_ALLOC_ENABLE": "1"}


def tell(seconds: float, what: str = "") -> None:
    """Say on stdout that an iteration has ended just now; `what` tells kinds of them apart."""
    print(json.dumps([what, time.time(), seconds]), flush=True)
