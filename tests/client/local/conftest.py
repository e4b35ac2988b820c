"""Fixtures that run local jobs and clean them up."""

import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import chdir
from pathlib import Path
from typing import Any

import msgspec
import pytest
from real_jobs.local_job import LocalJob, jobs_of
from real_jobs.threaded_job import ThreadedJob
from typer.testing import CliRunner

from backupsync_client.cli.app import app


@pytest.fixture
def jobs(tmp_path: Path, fork_server: None) -> Iterator[Callable[..., LocalJob]]:
    """Creates jobs in separate directories, with the same name by default."""
    with jobs_of(LocalJob, tmp_path) as make:
        yield make


@pytest.fixture
def job(jobs: Callable[..., LocalJob]) -> LocalJob:
    return jobs()


@pytest.fixture
def visited(job: LocalJob) -> Callable[..., LocalJob]:
    """Writes the manifest of a job that trains debugged_program.py."""
    shutil.copy(Path(__file__).with_name("debugged_program.py"), job.directory)
    program = {"entrypoint": "debugged_program:Visited"}
    return lambda args=None, **sections: job.write(program=program | {"args": args or {}}, **sections)


@pytest.fixture
def threaded_job(tmp_path: Path, fork_server: None) -> Iterator[ThreadedJob]:
    """A job whose backend runs in a thread, so that the test can inspect it but not signal it."""
    with ThreadedJob(tmp_path / "threaded", "tiny") as made:
        yield made


@pytest.fixture
def _commands_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the CLI in this process for `run` and `call`, so that one forkserver serves all jobs.

    Workers and the aggregator are still real processes, and so is the command that `start` runs.
    """

    def call(job: LocalJob, *arguments: str) -> subprocess.CompletedProcess[str]:
        with chdir(job.directory):
            done = CliRunner().invoke(
                app, [*arguments, "--state-dir", str(job.state)], catch_exceptions=False
            )
        return subprocess.CompletedProcess(arguments, done.exit_code, done.stdout, done.stderr)

    def run(job: LocalJob, *options: str) -> int:
        done = call(job, "run", str(job.manifest), *options)
        with job.output_file.open("a") as output:
            output.write(done.stdout + done.stderr)
        return done.returncode

    monkeypatch.setattr(LocalJob, "call", call)
    monkeypatch.setattr(LocalJob, "run", run)


def events_of(job: LocalJob) -> list[dict[str, Any]]:
    return [msgspec.json.decode(line) for line in job.home.events_file.read_bytes().splitlines()]


@pytest.fixture
def free_port() -> tuple[int, Callable[[], socket.socket]]:
    """A free port, and a way to hold it."""

    def hold() -> socket.socket:
        listener = socket.socket()
        listener.bind(("127.0.0.1", port))
        listener.listen()
        return listener

    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    return port, hold
