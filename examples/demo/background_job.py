"""Runs `backupsync run` in the background for both demos, and follows the job through its files."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final, Self

from backupsync.trace import Line, read_trace
from backupsync_client.local.events import Event, read_events

HERE: Final = Path(__file__).resolve().parent
PROGRAM_PATH: Final = os.pathsep.join([str(HERE), str(HERE.parent)])
"""Where the jobs find saved_digits.py and digits.py."""


class JobFiles:
    """What the job of this name writes below a demo's output directory."""

    def __init__(self, out: Path, name: str) -> None:
        self.state = out / "state"
        self.home = self.state / "jobs" / name
        self.events = self.home / "events.jsonl"
        self.trace = self.home / "trace.jsonl"
        self.report = out / f"{name}.json"
        self.log = out / f"{name}.log"

    def trace_lines(self) -> list[Line]:
        """Return the trace so far."""
        return list(read_trace(self.trace)) if self.trace.exists() else []


class BackgroundJob:
    """A job's process. Leaving the `with` block stops it if it still runs."""

    def __init__(self, manifest: Path, profile: Path, files: JobFiles) -> None:
        self.files = files
        self._known_events = 0
        shutil.rmtree(files.home, ignore_errors=True)  # left by an earlier run
        command = [sys.executable, "-m", "backupsync", "run", str(manifest), "--replace"]
        command += ["--inject", str(profile), "--state-dir", str(files.state), "--report", str(files.report)]
        environment = {**os.environ, "PYTHONPATH": PROGRAM_PATH}
        with files.log.open("wb") as log:
            self._process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait()

    @property
    def is_running(self) -> bool:
        """Whether it has not ended yet."""
        return self._process.poll() is None

    def check(self) -> None:
        """Exit with the job's output if it has failed."""
        if self._process.returncode:
            output = self.files.log.read_text(errors="replace")
            sys.exit(f"{output}\nThe job has failed. Its output is above, and in {self.files.log}.")

    def new_events(self) -> list[Event]:
        """Return the events since the last call."""
        events = list(read_events(self.files.events))[self._known_events :]
        self._known_events += len(events)
        return events
