"""The processes of `backupsync run --debug`: the worker is this process, and the aggregator its child.

No planner runs, so nothing can be restarted. All state is in a temporary directory.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Final

from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types import ReplicaId
from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember
from backupsync.protocol.launch_config import Launch, control_token, to_environment
from backupsync.runtime import termination_message
from backupsync.runtime.exit_codes import killed_by
from backupsync.runtime.import_path import program_directory_of
from backupsync.runtime.malloc_tuning import prepare_for_torch
from backupsync.spec import BackupSyncJob, ManifestError
from backupsync_client.display import EVERY_SECONDS
from backupsync_client.local.aggregator_client import (
    POLL_SECONDS,
    AggregatorClient,
    UnreachableError,
    read_port,
)
from backupsync_client.local.child_process import die_with_parent
from backupsync_client.local.files import tail
from backupsync_client.local.launch_config import LaunchBuilder, worker_threads
from backupsync_client.local.processes import LOG_TAIL_LINES, error_output
from backupsync_client.local.sockets import directory_for_sockets, remove_on_close
from backupsync_client.local.state_directory import JobDirectory, RunSettings
from backupsync_client.local.validation import torch_problems

_WORKER: Final = ReplicaId("worker", 0, 1)
_AGGREGATOR: Final = ReplicaId("aggregator", 0, 1)
_DESIRED: Final = Desired(
    term=0, generation=1, members=(DesiredMember(_WORKER.rank, _WORKER.attempt),), workers=1, backup_workers=0
)


@contextmanager
def temporary_state(name: str) -> Iterator[JobDirectory]:
    """Yield a temporary state directory, which is removed even if an IDE kills this process."""
    root = Path(tempfile.mkdtemp(prefix="backupsync-", dir=directory_for_sockets()))
    guard = remove_on_close(root)
    try:
        directory = JobDirectory(root, name)
        directory.create()
        yield directory
    finally:
        shutil.rmtree(root, ignore_errors=True)
        os.close(guard)


def train(
    job: BackupSyncJob,
    manifest: Path,
    directory: JobDirectory,
    log_format: str,
    show: Callable[[AggregatorStatus], None],
) -> AggregatorStatus | Exception:
    """Train a job, and return its final status or the exception that ended the worker.

    `show` is called with the status every few seconds. Raises BackupSyncError.
    """
    settings = RunSettings(
        uid=str(uuid.uuid4()),
        manifest_source="",
        program_directory=str(program_directory_of(manifest)),
        checkpoint_directory="",
        threads=worker_threads(job.spec),
    )
    launches = LaunchBuilder(directory, settings, directory.root, log_format)
    launch = launches.aggregator(job, _AGGREGATOR, _DESIRED, begun=False).launch
    aggregator = _Aggregator(structs.replace(launch, checkpoint_directory=None, debug=True), directory)
    try:
        prepare_for_torch()
        worker = import_module("backupsync_worker.debug")  # by name, because it is a separate package
        if problems := torch_problems(job):
            raise ManifestError(str(manifest), problems)
        aggregator.wait_until_ready()
        aggregator.on_exit(worker.stop)
        worker_launch = structs.replace(launches.worker_launch(job, _WORKER, 0), metrics_port=None)
        try:
            result = worker.train(worker_launch, lambda: aggregator.show_if_due(show))
        except SystemExit as stop:  # from the program, or from a worker that was stopped before it joined
            if stop.code:
                raise
            result = 0
        return result if isinstance(result, Exception) else aggregator.finish()
    finally:
        aggregator.kill()


class _Aggregator:
    """The aggregator, started without `multiprocessing` so that the program finds that module unused."""

    def __init__(self, launch: Launch, directory: JobDirectory) -> None:
        self._token = control_token(launch.key())
        self._http_file = directory.http_file(_AGGREGATOR.attempt)
        self._log = directory.aggregator_log(_AGGREGATOR.attempt)
        self._termination_log = directory.path / "termination"
        self._termination_log.touch()
        self._shown_at = time.monotonic()
        variables = to_environment(launch) | {termination_message.VARIABLE: str(self._termination_log)}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "backupsync_aggregator"],
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # Ctrl-C is meant for the program or its debugger
                preexec_fn=die_with_parent,  # noqa: PLW1509 -- one system call
            )

    def wait_until_ready(self) -> None:
        while (port := read_port(self._http_file)) is None:
            if self._process.poll() is not None:
                raise self._failure()
            time.sleep(POLL_SECONDS)
        self._client = AggregatorClient(port, self._token)

    def on_exit(self, callback: Callable[[], None]) -> None:
        def watch() -> None:
            with suppress(ChildProcessError):
                os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOWAIT)
            callback()

        threading.Thread(target=watch, name="watch-aggregator", daemon=True).start()

    def show_if_due(self, show: Callable[[AggregatorStatus], None]) -> None:
        if time.monotonic() - self._shown_at >= EVERY_SECONDS:
            with suppress(UnreachableError):
                show(self._client.status())
            self._shown_at = time.monotonic()

    def finish(self) -> AggregatorStatus:
        """Stop the process, and return its last status."""
        status = None
        while self._process.poll() is None:
            with suppress(UnreachableError):
                self._client.control(structs.replace(_DESIRED, generation=2, stop=True))
                status = self._client.status()
            time.sleep(POLL_SECONDS)
        final = termination_message.decode_final_status(self._termination_log.read_text(encoding="utf-8"))
        if final is None:
            raise self._failure()
        return status if status is not None and status.phase == final.phase else final  # `final` is abridged

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _failure(self) -> BackupSyncError:
        cause = killed_by(self._process.returncode) or error_output(tail(self._log, LOG_TAIL_LINES))
        return BackupSyncError(f"the aggregator has exited: {cause}")
