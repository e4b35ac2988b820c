"""The subprocess of `backupsync.run`, which runs the job and stops it when the caller disconnects."""

import sys
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob
from backupsync_client.local.events import Observer, event
from backupsync_client.local.job_setup import PreparedJob, RunOptions, admitted, start
from backupsync_client.local.outputs import Outputs
from backupsync_client.local.progress.summary import RunSummary
from backupsync_client.local.signals import SecondInterrupt
from backupsync_client.local.state_directory import JobDirectory


class RunRequest(NamedTuple):
    """What `backupsync.run` sends to its subprocess: the job to run, its paths and its options."""

    job: BackupSyncJob
    manifest: Path
    state: Path
    options: RunOptions


def serve(pipe: Connection) -> None:
    """Receive a job through `pipe`, and send back snapshots, events, and the result or an error."""
    request, paths = pipe.recv()
    sys.path += [path for path in paths if path not in sys.path]  # workers import what the caller can
    directory = JobDirectory(request.state, request.job.metadata.name)
    with suppress(ConnectionError, SecondInterrupt, KeyboardInterrupt):
        try:
            with admitted(request.job, request.manifest, directory, request.options) as prepared:
                pipe.send(_run(prepared, request.options, pipe))
        except BackupSyncError as error:
            pipe.send(str(error))


def _run(prepared: PreparedJob, options: RunOptions, pipe: Connection) -> RunSummary:
    class Forwarder(Observer):
        def show(self, message: object) -> None:
            try:
                pipe.send(message)
            except ConnectionError:
                if not engine.interrupted:
                    engine.request_stop()

        def show_event(self, event: object) -> None:
            self.show(event)

    if prepared.resumed_from is not None and not options.resume:  # the program may have been edited since
        changed = f", with these changes: {prepared.changes}" if prepared.changes else ""
        message = f"job {prepared.directory.name} was interrupted and resumes from its checkpoint{changed}"
        pipe.send(event("Warning", reasons.RESUMED, f"{message}; pass replace=True to start over"))
    engine = start(prepared, Forwarder(), options)
    outputs = Outputs(prepared.directory, None, None)
    status = engine.run()
    outputs.finish()
    return outputs.summary(
        engine.job, status, outputs.problem or "repeat the call to resume from the checkpoint"
    )
