"""Starts `backupsync run` for the benchmarks and reads its trace.

All jobs use one thread per process, SGD with momentum, only a first and a last checkpoint, and their own
directory.
"""

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import yaml

from backupsync.trace import Iteration, Line, read_trace
from backupsync_client.local.events import read_events
from backupsync_client.local.forkserver import PROCESS_ENVIRONMENT

BENCH: Final = Path(__file__).resolve().parents[1]
WARM_UP: Final = 2
"""Initial iterations that are not measured, because they touch memory for the first time."""
LEARNING_RATE: Final = 1e-6
"""Small enough that the parameters stay practically constant in a run of any length."""
MOMENTUM: Final = 0.9
OPTIMIZER: Final = {"name": "SGD", "lr": LEARNING_RATE, "momentum": MOMENTUM}
NEVER: Final = 1_000_000
PACKAGE_ROOTS: Final = (".", "client", "worker_image", "aggregator_image")


def manifest(
    name: str,
    program: Mapping[str, Any],
    aggregation: Mapping[str, Any],
    iterations: int,
    **training: Any,
) -> dict[str, Any]:
    """Return a manifest with this many measured iterations; `training` overrides the common settings."""
    common: dict[str, Any] = {"threads": 1}
    checkpoint = {}
    policies: dict[str, Any] = {}
    if not program.get("ddp"):  # otherwise the script decides these
        common |= {"iterations": WARM_UP + iterations, "batchSize": 1, "optimizer": OPTIMIZER}
        checkpoint = {"everyIterations": NEVER}
        policies["belowQuorum"] = {"policy": "Wait"}  # the harness pauses workers, which then look lost
        policies["overlapForward"] = False  # the figures with it say so
        needs_all_batches = training.get("epochs") or training.get("loader", {}).get("groupByLength")
        if not needs_all_batches and not aggregation.get("adaptiveWait"):
            policies["droppedBatches"] = "Discard"  # as in the paper
    return {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": name},
        "spec": {
            "program": dict(program),
            "aggregation": {"mode": "Sync", **policies, **aggregation},
            "training": common | training,
            "checkpoint": checkpoint,
        },
    }


class Run:
    """A running `backupsync run` process."""

    def __init__(
        self,
        job: dict[str, Any],
        directory: Path,
        profile: Path | None = None,
        source: Path | None = None,
        wrapper: Sequence[str] = (),
    ) -> None:
        """`source` is another checkout of BackupSync to run instead; `wrapper` precedes the command."""
        self.name = job["metadata"]["name"]
        home = directory / "state" / "jobs" / self.name
        self._events, self.trace = home / "events.jsonl", home / "trace.jsonl"
        job["spec"]["checkpoint"]["path"] = str(directory / "checkpoints")
        file = directory / "job.yaml"
        file.write_text(yaml.safe_dump(job))
        self._command = [
            *wrapper,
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
            self.process = subprocess.Popen(
                self._command, env=environment(source), cwd=source, stdout=log, stderr=log
            )

    def finish(self) -> list[Line]:
        """Wait for the job and return its trace. Raises RuntimeError if it failed."""
        if self.process.wait():
            raise RuntimeError(f"{' '.join(self._command)} failed:\n{self.log.read_text()}")
        return list(read_trace(self.trace))

    def pid(self, who: str) -> int | None:
        """Return the pid of "worker 0 (attempt 1)" or "aggregator", once it has started."""
        for event in read_events(self._events):
            if event.reason == "Started" and event.message.startswith(who):
                return int(event.message.partition(" as process ")[2].split(":")[0])
        return None

    def has_event(self, reason: str) -> bool:
        """Whether the job has had an event with this reason."""
        return any(event.reason == reason for event in read_events(self._events))

    @property
    def iterations(self) -> int:
        """Iterations so far."""
        return self.trace.read_bytes().count(b'"kind":"iteration"') if self.trace.exists() else 0


@contextmanager
def running(
    job: dict[str, Any],
    directory: Path,
    profile: Path | None = None,
    source: Path | None = None,
    wrapper: Sequence[str] = (),
) -> Iterator[Run]:
    """Start a job and stop it on exit."""
    run = Run(job, directory, profile, source, wrapper)
    try:
        yield run
    finally:
        if run.process.poll() is None:
            run.process.terminate()
            run.process.wait()


def updates(lines: list[Line]) -> list[Iteration]:
    """Return the iterations after the warm-up."""
    return [line for line in lines if isinstance(line, Iteration)][WARM_UP:]


def median_seconds(job: dict[str, Any], directory: Path) -> float:
    """Run a job and return the median iteration time of its second half, after checkpoint 0 is written."""
    directory.mkdir()
    with running(job, directory) as run:
        measured = updates(run.finish())
    return statistics.median(update.seconds for update in measured[len(measured) // 2 :])


def environment(source: Path | None = None) -> dict[str, str]:
    """Return an environment that imports bench/, the examples and the packages of `source`."""
    packages = [str(source / root) for root in PACKAGE_ROOTS] if source else []
    found = [*packages, str(BENCH), str(BENCH.parent / "examples"), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, found))}


def baseline_environment() -> dict[str, str]:
    """Return the environment for a baseline, with the same allocator and copy settings as BackupSync."""
    return environment() | PROCESS_ENVIRONMENT | {"MALLOC_ARENA_MAX": "1", "THP_MEM_ALLOC_ENABLE": "1"}


def print_timing(seconds: float, what: str = "") -> None:
    """Print that an iteration has just ended; `what` labels its kind."""
    print(json.dumps([what, time.time(), seconds]), flush=True)
