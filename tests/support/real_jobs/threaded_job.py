"""A local job whose backend runs in a thread of the test process, with real processes as replicas.

The forkserver outlives the job, so only the first job of a test run pays for importing torch.
"""

import os
import shutil
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest

from backupsync.errors import BackupSyncError
from backupsync.inject import load_profile
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch, control_token
from backupsync.spec import load_manifest
from backupsync.trace import Gradient, Iteration, Line, Membership
from backupsync_client.local.aggregator_client import AggregatorClient, UnreachableError, read_port
from backupsync_client.local.child_process import run_role
from backupsync_client.local.engine import Engine
from backupsync_client.local.events import Observer, read_events
from backupsync_client.local.forkserver import start_forkserver, start_process
from backupsync_client.local.job_setup import RunOptions, check_can_start, prepare, start
from backupsync_client.local.launch_config import LaunchBuilder
from backupsync_client.local.outputs import Outputs
from backupsync_client.local.validation import torch_problems_in_fork
from real_jobs.local_job import WatchedJob

PROGRAMS = Path(__file__).parents[2] / "acceptance" / "programs"


class ThreadedEngine:
    """The process-like interface that `WatchedJob` needs, for a backend in a thread."""

    def __init__(self, job: "ThreadedJob", options: RunOptions) -> None:
        self.pid = os.getpid()
        self.returncode: int | None = None
        self.error = ""
        self._job, self._options = job, options
        self._engine: Engine | None = None
        self._thread = threading.Thread(target=self._run, name=f"engine-{job.name}", daemon=True)
        self._thread.start()

    def poll(self) -> int | None:
        return None if self._thread.is_alive() else self.returncode

    def request_stop(self) -> None:
        """Ask the job to write a checkpoint and stop."""
        if self._engine is not None:
            self._engine.request_stop()

    def _run(self) -> None:
        job, home = self._job, self._job.home
        code = 2
        try:
            with home.lock.held(job.name):
                manifest = load_manifest(job.manifest)
                check_can_start(manifest, home, self._options)
                prepared = prepare(manifest, job.manifest, home, self._options)
                self._engine = start(prepared, Observer(), self._options)
                phase = self._engine.run().phase
                Outputs(home, None, None).finish()
            code = {"Succeeded": 0, "Failed": 1}.get(phase, 130)
        except BackupSyncError as error:
            self.error = str(error)
        finally:
            self.returncode = code


class ThreadedJob(WatchedJob):
    """A job whose backend is a thread of this process."""

    def __init__(self, directory: Path, name: str) -> None:
        super().__init__(directory, name)
        copy_programs(directory)
        self.engines: list[ThreadedEngine] = []
        self.strays: list[psutil.Process] = []

    def gate(self, name: str) -> Path:
        """The file that opens a gate of `gated.py`."""
        return self.directory / f"gate-{name}"

    def start(self, profile: Path | None = None, **options: Any) -> "ThreadedJob":
        # From this thread, which outlives the backend's: the forkserver ends with the thread that started it.
        start_forkserver()
        assert torch_problems_in_fork(load_manifest(self.manifest)) == []
        injection = None if profile is None else load_profile(profile).model_dump(mode="json", by_alias=True)
        self.engine = ThreadedEngine(self, RunOptions(injection=injection, **options))
        self.engines.append(self.engine)
        return self

    def run(self, profile: Path | None = None, **options: Any) -> int:
        return self.start(profile, **options).finish()

    def stop(self) -> int:
        """Suspend the job, and wait until it has stopped."""
        self.engines[-1].request_stop()
        return self.finish()

    @property
    def epoch(self) -> int:
        """Epoch of the current aggregator."""
        return self.status.aggregator.attempt

    def asked(self) -> AggregatorStatus | None:
        """The aggregator's current status."""
        return self._client(lambda client: client.status())

    def metric(self, line: str) -> float:
        """The sample of the aggregator's /metrics that begins with `line`, 0 when there is none."""
        lines = self.metrics().splitlines()
        return next((float(t.split()[-1]) for t in lines if t.startswith(line + " ")), 0.0)

    def metrics(self) -> str:
        """The aggregator's whole /metrics; empty where it cannot be reached."""
        return self._client(lambda client: client._request("GET", "/metrics")[1].decode()) or ""

    def _client(self, ask: Any) -> Any:
        port = read_port(self.home.http_file(self.epoch))
        if port is None:
            return None
        with suppress(UnreachableError, FileNotFoundError):
            key = bytes.fromhex(self.home.key_file.read_text())
            return ask(AggregatorClient(port, control_token(key)))
        return None

    def lines(self, kind: type[Line]) -> list[Any]:
        return [line for line in self.trace if isinstance(line, kind)]

    def accepted(self, rank: int, attempt: int, since: int = 0) -> bool:
        """Whether a gradient of this pair was accepted in iteration `since` or later."""
        return any(
            (g.rank, g.attempt, g.outcome) == (rank, attempt, "accepted") and g.iteration >= since
            for g in self.lines(Gradient)
        )

    def wait_until_accepted(self, rank: int, attempt: int, since: int = 0) -> None:
        self.wait(lambda: self.accepted(rank, attempt, since))

    def wait_for_more(self, iterations: int) -> int:
        """Wait for this many further updates, and return how many were applied before."""
        now = self.traced_iterations()
        self.wait_for_iteration(now + iterations)
        return now

    def joined(self, rank: int, attempt: int) -> bool:
        return any((m.rank, m.attempt) == (rank, attempt) for m in self.lines(Membership))

    def live(self) -> set[tuple[int, int]]:
        """The (rank, attempt) pairs that the aggregator considers live."""
        status = self.asked()
        return {(m.rank, m.attempt) for m in status.members if m.state == "Live"} if status else set()

    def updates(self) -> list[Iteration]:
        return self.lines(Iteration)

    def worker_launch(self, rank: int, attempt: int, **changes: Any) -> WorkerLaunch:
        """The launch that the backend gives to this worker (Tcp only), with `changes`."""
        spawn = self._launches().worker(self.home.read_job(), ReplicaId("worker", rank, attempt), 0)
        launch = msgspec.structs.replace(spawn.launch, start=0, metrics_port=None)
        return msgspec.structs.replace(launch, **changes)

    def aggregator_launch(self, epoch: int, **changes: Any) -> AggregatorLaunch:
        """The launch that the backend would give to the aggregator of this epoch, with `changes`."""
        desired = self.status.desired
        assert desired is not None
        scratch = self.directory / f"another-aggregator-{epoch}"
        scratch.mkdir(exist_ok=True)
        given = {
            "endpoint": f"ipc://{scratch}/socket",
            "http_file": str(scratch / "http.json"),
            "trace_file": str(scratch / "trace.jsonl"),
        } | changes
        job, facts = self.home.read_job(), self.home.read_settings()
        return AggregatorLaunch(
            job=job.metadata.name,
            uid=facts.uid,
            manifest=job.model_dump(mode="json", by_alias=True),
            key_file=str(self.home.key_file),
            epoch=epoch,
            desired=msgspec.to_builtins(desired),
            checkpoint_directory=facts.checkpoint_directory,
            **given,
        )

    def start_process(self, role: str, launch: WorkerLaunch | AggregatorLaunch, log: str) -> Any:
        """Start a process that the backend does not know about."""
        process = start_process(run_role, (role, launch, str(self.directory / log)), log)
        self.strays.append(psutil.Process(process.pid))
        return process

    def exit_code(self, process: Any) -> int:
        """Wait until a process of `start_process` has ended and return its exit code."""
        self.wait(lambda: process.exitcode is not None)
        return int(process.exitcode)

    def explain(self) -> str:
        events = [f"{e.reason}: {e.message}" for e in read_events(self.home.events_file)]
        error = [engine.error for engine in self.engines]
        return "\n".join([*error, *events[-40:], super().explain()])

    def processes(self) -> dict[int, psutil.Process]:
        named = {}
        for pid, process in super().processes().items():
            with suppress(psutil.NoSuchProcess):
                if self.name in " ".join(process.cmdline()):
                    named[pid] = process
        return named

    def clean(self) -> None:
        for engine in self.engines:
            engine.request_stop()
        for stray in self.strays:
            with suppress(psutil.NoSuchProcess):
                stray.kill()
        deadline = time.monotonic() + 5
        while any(engine.poll() is None for engine in self.engines):
            if time.monotonic() > deadline:
                for process in self.processes().values():
                    with suppress(psutil.NoSuchProcess):
                        process.kill()
            time.sleep(0.02)

    def _launches(self) -> LaunchBuilder:
        return LaunchBuilder(self.home, self.home.read_settings(), self.directory, "text")


def copy_programs(directory: Path) -> None:
    """Put the programs of the acceptance tests beside a manifest."""
    for program in PROGRAMS.glob("*.py"):
        shutil.copy(program, directory)


def failed_with(job: ThreadedJob) -> tuple[str, str]:
    """Reason and message of the condition Failed."""
    for condition in job.status.conditions:
        if condition.type == "Failed" and condition.status == "True":
            return condition.reason, condition.message
    pytest.fail(f"the job has not failed\n{job.explain()}")
