"""A local job with real processes, driven as a user would: by the command line and by signals."""

import itertools
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Self, TypeVar

import forked_python
import psutil
import pytest
import yaml
from documents import job_document
from waiting import runs

from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.trace import Line, read_trace
from backupsync_client.local.state_directory import JobDirectory

PATIENCE_SECONDS = 280.0
TINY = '''
"""The smallest program that trains."""
import time
import torch
from torch.utils.data import TensorDataset
from backupsync_worker import Program

class Tiny(Program):
    steps = 0  # on the class, so that each process counts its own

    def __init__(self, step_seconds=0.0, fail_after=None, message="boom"):
        self.step_seconds, self.fail_after, self.message = step_seconds, fail_after, message
        generator = torch.Generator().manual_seed(0)
        self.x = torch.randn(256, 4, generator=generator)
        self.y = self.x @ torch.tensor([[1.0], [-2.0], [3.0], [0.5]])

    def model(self):
        return torch.nn.Linear(4, 1)

    def dataset(self):
        return TensorDataset(self.x, self.y)

    def loss(self, model, batch):
        Tiny.steps += 1
        time.sleep(self.step_seconds)
        if self.fail_after is not None and self.steps > self.fail_after:
            raise ValueError(self.message)
        x, y = batch
        return torch.nn.functional.mse_loss(model(x), y)

    def evaluate(self, model):
        return {"mse": torch.nn.functional.mse_loss(model(self.x), self.y).item()}


class Broken:
    pass
'''


class WatchedJob(ABC):
    """One job in its own directory, however its backend runs. `with` cleans up after it."""

    def __init__(self, directory: Path, name: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.name = name
        self.state = directory / "state"
        self.home = JobDirectory(self.state, name)
        self.manifest = directory / "job.yaml"
        self.engine: Any = None
        """Once started, an object with `pid`, `poll()` and `returncode`."""
        self.output_file = directory / "output.txt"
        self._seen: set[psutil.Process] = set()
        (directory / "tiny.py").write_text(TINY)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.clean()

    def write(self, **changes: Any) -> Self:
        """Write the manifest; `changes` are sections of the spec, merged into the defaults."""
        spec: dict[str, Any] = {
            "program": {"entrypoint": "tiny:Tiny", "args": {}},
            "aggregation": {"workers": 2, "backupWorkers": 0},
            "training": {
                "iterations": 20,
                "batchSize": 8,
                "threads": 1,
                "optimizer": {"name": "SGD", "lr": 0.05},
            },
            "checkpoint": {"everyIterations": 10},
        }
        for section, values in changes.items():
            spec[section] = {**spec.get(section, {}), **values}
        if not spec["program"].get("ddp"):  # on a busy host, others would compute for a starved worker
            spec["aggregation"].setdefault("belowQuorum", {"policy": "Wait"})
        if {"shards", "wire"} & spec["aggregation"].keys() and not spec["program"].get("ddp"):
            spec["aggregation"].setdefault("overlapForward", False)  # its check calls `loss` once more
        self.manifest.write_text(yaml.safe_dump(job_document({"name": self.name}, spec)))
        return self

    def command(self, *arguments: str) -> list[str]:
        """Return the command line. Like `backupsync`, it does not import from the job's directory."""
        return [
            sys.executable,
            "-P",
            "-m",
            "backupsync_client.cli",
            *arguments,
            "--state-dir",
            str(self.state),
        ]

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run another command while the backend runs."""
        return forked_python.run(self.command(*arguments), capture_output=True, text=True, cwd=self.directory)

    def finish(self) -> int:
        """Wait until the backend has exited and return its exit code."""
        engine = self.engine
        assert engine is not None
        self.wait(lambda: engine.poll() is not None, ended_is_failure=False)
        return engine.returncode

    @property
    def output(self) -> str:
        return self.output_file.read_text() if self.output_file.exists() else ""

    @property
    def status(self) -> JobStatus:
        return self.home.read_status()

    @property
    def iteration(self) -> int:
        progress = self.status.progress
        return progress.iteration if progress else 0

    @property
    def trace(self) -> list[Line]:
        return list(read_trace(self.home.trace_file))

    @property
    def report(self) -> dict[str, Any]:
        return json.loads(self.home.report_file.read_text())

    def wait(self, predicate: Callable[[], bool], *, ended_is_failure: bool = True) -> None:
        """Wait until `predicate` holds; fail if the backend exits first, or after a minute."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not predicate():
            assert self.engine is not None
            ended = self.engine.poll() is not None
            if ended and ended_is_failure and not predicate():
                pytest.fail(f"the engine ended with {self.engine.returncode} first\n{self.explain()}")
            if time.monotonic() > deadline:
                pytest.fail(f"did not happen within {PATIENCE_SECONDS:g} s\n{self.explain()}")
            time.sleep(0.02)

    def wait_for_iteration(self, iteration: int) -> None:
        """Wait until this many updates are applied."""
        self.wait(lambda: self.traced_iterations() >= iteration)

    def traced_iterations(self) -> int:
        """Updates in the trace, which is newer than the status."""
        try:
            text = self.home.trace_file.read_bytes()
        except OSError:
            return 0
        return text.count(b'"kind":"iteration"')

    def processes(self) -> dict[int, psutil.Process]:
        """The backend's live descendants by pid; they are remembered for `left_behind`."""
        assert self.engine is not None
        try:
            found = psutil.Process(self.engine.pid).children(recursive=True)
        except psutil.NoSuchProcess:
            found = []
        self._seen |= set(found)
        return {process.pid: process for process in found}

    def worker_pid(self, rank: int) -> int | None:
        """The pid of the live worker of a rank, by the title it gives itself."""
        return self._by_title(f"backupsync worker {self.name} {rank}")

    def shard_pid(self, index: int) -> int | None:
        return self._by_title(f"backupsync shard {self.name} {index}")

    def aggregator_pid(self) -> int | None:
        return self._by_title(f"backupsync aggregator {self.name}")

    def kill(self, pid: int | None, number: signal.Signals = signal.SIGKILL) -> None:
        assert pid is not None
        os.kill(pid, number)

    def left_behind(self) -> list[str]:
        """The titles of the processes that outlived the backend."""
        titles = []
        for process in filter(runs, self._seen):
            with suppress(psutil.NoSuchProcess):  # it is just exiting
                titles.append(" ".join(process.cmdline()))
        return titles

    def wait_until_nothing_is_left(self) -> None:
        """Wait for multiprocessing's helper processes, which exit only after the backend."""
        self.wait(lambda: self.left_behind() == [], ended_is_failure=False)

    def explain(self) -> str:
        logs = [
            f"--- {path.name}\n{path.read_text(errors='replace')[-3000:]}"
            for path in sorted(self.home.logs.glob("*.log"))
        ]
        return "\n".join([self.output, *logs])

    @abstractmethod
    def clean(self) -> None:
        """Kill whatever still runs."""

    def _by_title(self, title: str) -> int | None:
        for pid, process in self.processes().items():
            try:
                if " ".join(process.cmdline()).strip() == title:
                    return pid
            except psutil.NoSuchProcess:
                continue
        return None


class LocalJob(WatchedJob):
    """A job whose backend is a `backupsync run` process."""

    def start(self, *options: str, **environment: str) -> Self:
        """Start `backupsync run` in the background, in a fork of the warm server."""
        command = self.command("run", str(self.manifest), *options)
        return self._start(forked_python.Popen, command, environment)

    def start_cold(self, *options: str, shell: str = "exec RUN", **environment: str) -> Self:
        """Start it in a new interpreter, for a test of starting. `shell` is what a user types around RUN."""
        command = shlex.join(self.command("run", str(self.manifest), *options))
        with default_sighup():
            return self._start(
                subprocess.Popen, ["/bin/sh", "-c", shell.replace("RUN", command)], environment
            )

    def _start(self, popen: type[subprocess.Popen], command: list[str], environment: dict[str, str]) -> Self:
        with self.output_file.open("ab") as output:
            self.engine = popen(
                command,
                env={**os.environ, **environment},
                stdout=output,
                stderr=output,
                cwd=self.directory,
                start_new_session=True,
            )
        return self

    def run(self, *options: str) -> int:
        """Run to the end and return the exit code."""
        return self.start(*options).finish()

    def interrupt(self) -> None:
        """Press Ctrl-C."""
        self.processes()
        assert self.engine is not None
        self.engine.send_signal(signal.SIGINT)

    def clean(self) -> None:
        if self.engine is not None and self.engine.poll() is None:
            self.processes()
            self.engine.kill()
            self.engine.wait()
        for process in self._seen:
            with suppress(psutil.NoSuchProcess):
                process.kill()


J = TypeVar("J", bound=WatchedJob)


@contextmanager
def jobs_of(kind: type[J], directory: Path) -> Iterator[Callable[..., J]]:
    """Yield a factory for jobs in separate directories, and clean up after them."""
    numbers = itertools.count()
    with ExitStack() as made:
        yield lambda name="tiny": made.enter_context(kind(directory / str(next(numbers)), name))


@contextmanager
def default_sighup() -> Iterator[None]:
    """Keep child processes from inheriting an ignored SIGHUP, as under nohup."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)
