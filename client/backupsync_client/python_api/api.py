"""`backupsync.run` and `JobFailed`.

The engine runs in a separate process, so it does not touch the caller's signals or multiprocessing state,
sees the environment at the time of the call, and several threads can each run a job.
"""

import io
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import closing
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import WORKER_VARIABLE
from backupsync.report import Report
from backupsync.runtime.inherited_attributes import VARIABLE
from backupsync.runtime.operating_system import require_linux
from backupsync.spec import BackupSyncJob, JobSpec, load_manifest
from backupsync.spec.job import API_VERSION, KIND
from backupsync.spec.manifest import parse_manifest_file
from backupsync.spec.overrides import Override, Overrides
from backupsync_client.console import LiteralConsole
from backupsync_client.local.events import Event, Observer, Snapshot
from backupsync_client.local.job_setup import RunOptions
from backupsync_client.local.program_output import OutputPrinter
from backupsync_client.local.progress.reporters import LiveProgress, PlainProgress
from backupsync_client.local.progress.status import render
from backupsync_client.local.progress.summary import RunSummary
from backupsync_client.local.state_directory import failure_of, state_root
from backupsync_client.python_api import serialization
from backupsync_client.python_api.job_process import RunRequest

_ASSIGNED: Final = "assigned.pickle"
_EVERY_SECONDS: Final = 0.5
_WIDTH: Final = 96


class JobFailed(BackupSyncError):  # noqa: N818 -- a public name
    """A job started but did not succeed. If the program raised, the message contains its traceback.

    Args:
        message: What went wrong, and where the logs are.
        reason: A CamelCase cause such as `Diverged` or `ProgramBroken`, kept as the attribute `reason`.
        report: The report of the training up to the failure, if any, kept as the attribute `report`.
    """

    def __init__(self, message: str, reason: str = "", report: Report | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.report = report


def run(
    job: str | os.PathLike[str] | Mapping[str, Any] | BackupSyncJob,
    program: type | None = None,
    *,
    name: str | None = None,
    settings: Mapping[str, Any] | None = None,
    replace: bool = False,
    resume: bool = False,
    quiet: bool = False,
    state_dir: str | os.PathLike[str] | None = None,
) -> Report:
    """Run a job on this machine, like the command `backupsync run`, and wait for it to finish.

    Workers import your files again, so prefer `settings={"program.args": ...}` to assignments such as
    `nets.Net.width = 32`. With `program`, workers do receive the values that you have assigned to your own
    modules and classes, or to a library's model or dataset class. They do not receive one that cannot be
    pickled in 128 MiB or is on a GPU, a module's private or `global` variables, or assignments in a file that
    you have edited since importing it; the job then warns with `AssignedInTheCaller`. An assignment to an
    installed library's module is lost without a warning, and so is a module's array that keeps its shape.

    Args:
        job: The path of a manifest, a manifest, or only its `spec`.
        program: A class to use instead of `spec.program.entrypoint`. It may be defined in a notebook.
        name: Overrides `metadata.name`.
        settings: Manifest fields to override, by path, such as `{"training.optimizer.lr": 0.01}`.
        replace: Delete the state and checkpoints of an earlier job with this name, and start over.
        resume: Continue a finished job from its latest checkpoint.
        quiet: Show neither the progress nor the program's output.
        state_dir: The directory for job state. Defaults to `$BACKUPSYNC_HOME`, then
            `$XDG_STATE_HOME/backupsync`, then `~/.local/state/backupsync`.

    Returns:
        The report of the run.

    Raises:
        BackupSyncError: The job cannot start.
        JobFailed: The job started but did not succeed.
        KeyboardInterrupt: The call was interrupted. The job writes a checkpoint first, and the same call
            resumes from it. Only the main thread gets Ctrl-C, so a job in another thread keeps training.
    """
    require_linux()
    if WORKER_VARIABLE in os.environ:
        raise BackupSyncError(
            'run() was called inside a worker; guard the call with `if __name__ == "__main__":`'
        )
    fields = dict(settings or {})
    if program is not None:
        fields |= {"program.script": None, "program.entrypoint": serialization.entrypoint_of(program)}
    changes = Overrides(tuple(Override.of(field, _plain(value)) for field, value in fields.items()), name)
    manifest, checked = _read(job, changes)
    if not checked.spec.trace.limit_mebibytes:
        raise BackupSyncError(
            "spec.trace.limitMebibytes = 0: run() needs a trace (the record of the iterations) to build "
            "its report; increase the limit"
        )
    options = RunOptions(replace=replace, resume=resume, command_line="MANIFEST", shows_output=not quiet)
    request = RunRequest(checked, manifest, state_root(Path(state_dir) if state_dir else None), options)
    with tempfile.TemporaryDirectory(prefix="backupsync-") as folder:
        if program is not None:
            serialization.write_program(program, Path(folder))
        serialization.record_attributes(program, Path(folder) / _ASSIGNED)
        with closing(Observer() if quiet else default_progress(checked.spec)) as observer:
            return _report_of(_serve(request, folder, observer))


def _read(job: Any, changes: Overrides) -> tuple[Path, BackupSyncJob]:
    """Return the path next to which the program is looked up, made up if need be, and the job."""
    if isinstance(job, str | os.PathLike):
        return Path(job), load_manifest(Path(job), changes)
    document = _document_of(job) if isinstance(job, BackupSyncJob) else _plain(job)
    if isinstance(document, dict):
        whole = document if "spec" in document else {"spec": document}
        document = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "job"}} | whole
    return Path("job"), parse_manifest_file(json.dumps(document, ensure_ascii=False), "job", changes).job


def _document_of(job: BackupSyncJob) -> dict[str, Any]:
    """Return a job as plain data, without the model's defaults, which would count as the user's values."""
    return job.model_dump(mode="json", by_alias=True, exclude_unset=True)


def _plain(value: Any) -> Any:
    """Convert a value to JSON types, including paths and NumPy numbers."""
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, Mapping):
        for key in value:
            if not isinstance(key, str):
                raise BackupSyncError(
                    f"key {key!r}: manifest keys must be strings; write '{key}', or use a list"
                )
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if hasattr(value, "tolist"):
        return _plain(value.tolist())
    if value is None or isinstance(value, str | int | float):
        return json.loads(json.dumps(value))  # turns an enum member into its value
    raise BackupSyncError(f"{value!r}: a manifest can contain only numbers, strings, lists and mappings")


def _serve(request: RunRequest, programs: str, observer: Observer) -> RunSummary:
    ours, theirs = Pipe()
    with theirs:
        engine = subprocess.Popen(  # noqa: S603
            [sys.executable, "-P", "-m", str(__package__), str(theirs.fileno())],
            stdin=subprocess.DEVNULL,
            env=os.environ | {VARIABLE: str(Path(programs) / _ASSIGNED)},
            pass_fds=[theirs.fileno()],
            start_new_session=True,
        )
    with engine, ours:
        ours.send((request, [programs, *(str(Path(path).absolute()) for path in sys.path)]))
        try:
            return _watch(ours, observer)
        except KeyboardInterrupt:
            ours.close()  # makes the engine write a checkpoint and stop
            try:
                engine.wait()
            finally:  # interrupted again
                engine.send_signal(signal.SIGINT)
            raise


def _watch(pipe: Connection, observer: Observer) -> RunSummary:
    while True:
        try:
            message = pipe.recv()
        except (EOFError, ConnectionError):
            raise JobFailed(
                "the process that ran the job exited unexpectedly; repeat the call to resume", "Killed"
            ) from None
        match message:
            case Snapshot():
                observer.show(message)
            case Event():
                observer.show_event(message)
            case RunSummary():
                return message
            case _:
                raise BackupSyncError(
                    message.replace("--replace", "replace=True").replace("--resume", "resume=True")
                )


def _report_of(summary: RunSummary) -> Report:
    if summary.status.phase == "Succeeded" and summary.report is not None:
        return summary.report
    failure = failure_of(summary.status)
    reason = failure.reason if failure else "Stopped"
    why = failure.message if failure else summary.resume_hint
    raise JobFailed(
        f"job {summary.job.metadata.name}: {reason}: {why}\nlogs: {summary.logs}", reason, summary.report
    )


def default_progress(spec: JobSpec | None = None) -> Observer:
    """Return the display for a notebook, terminal or log. A DDP script may draw its own progress bars."""
    if LiteralConsole().is_jupyter:
        return NotebookProgress()
    redraws = sys.stderr.isatty() and not (spec and spec.is_ddp)
    return LiveProgress() if redraws else PlainProgress()


class NotebookProgress(Observer):
    """Shows a job's progress in a Jupyter notebook, below the cell that runs it."""

    def __init__(self) -> None:
        display: Any = sys.modules["IPython.display"].display
        self._output = display({"text/plain": "starting …"}, raw=True, display_id=True)
        self._warnings = PlainProgress()
        self._program_output = OutputPrinter()
        self._newest: Snapshot | None = None
        self._drawn_at = 0.0

    def show(self, snapshot: Snapshot) -> None:
        """Print the program's new output, and draw the latest state at most twice a second."""
        self._program_output.write(snapshot.output)
        self._newest = snapshot
        if time.monotonic() - self._drawn_at >= _EVERY_SECONDS:
            self._draw(snapshot)

    def show_event(self, event: Event) -> None:
        """Print the event if it is a warning."""
        if event.kind == "Warning":
            self._warnings.show_event(event)

    def close(self) -> None:
        """Draw the final state."""
        if self._newest is not None:
            self._draw(self._newest)

    def _draw(self, snapshot: Snapshot) -> None:
        console = LiteralConsole(
            file=io.StringIO(), record=True, width=_WIDTH, force_jupyter=False, color_system="truecolor"
        )
        console.print(render(snapshot, 16, _WIDTH))
        html = console.export_html(inline_styles=True, code_format="<pre>{code}</pre>", clear=False)
        self._output.update({"text/html": html, "text/plain": console.export_text()}, raw=True)
        self._drawn_at = time.monotonic()
