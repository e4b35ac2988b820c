"""The engine's side of `backupsync.run`: it tells the caller everything, and stops once nobody listens."""

import sys
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob
from backupsync_client.local.events import event
from backupsync_client.local.home import JobDirectory
from backupsync_client.local.observer import Silent
from backupsync_client.local.outputs import Outputs
from backupsync_client.local.progress.summary import Ending
from backupsync_client.local.run import Prepared, RunOptions, admitted, start
from backupsync_client.local.signals import SecondInterrupt


class RunOrder(NamedTuple):
    """What the caller asks for."""

    job: BackupSyncJob
    manifest: Path
    state: Path
    options: RunOptions


def serve(line: Connection) -> None:
    """Run the job that comes over `line`; answer with snapshots and events, then an Ending or a refusal."""
    order, places = line.recv()
    sys.path += [place for place in places if place not in sys.path]  # workers import what the caller can
    directory = JobDirectory(order.state, order.job.metadata.name)
    with suppress(ConnectionError, SecondInterrupt, KeyboardInterrupt):
        try:
            with admitted(order.job, order.manifest, directory, order.options) as prepared:
                line.send(_run(prepared, order.options, line))
        except BackupSyncError as error:
            line.send(str(error))


def _run(prepared: Prepared, options: RunOptions, line: Connection) -> Ending:
    class Telling(Silent):
        def show(self, told: object) -> None:
            try:
                line.send(told)
            except ConnectionError:
                if not engine.interrupted:
                    engine.request_stop()

        def tell(self, event: object) -> None:
            self.show(event)

    if prepared.resumed_from is not None and not options.resume:  # its program may have been edited meanwhile
        changed = f", with {prepared.changes}" if prepared.changes else ""
        said = f"job {prepared.directory.name} was interrupted, and goes on from its checkpoint{changed}"
        line.send(event("Warning", "Resumed", f"{said}; replace=True starts it anew"))
    engine, outputs = start(prepared, Telling(), options), Outputs(prepared.directory, None, None)
    status = engine.run()
    outputs.finish()
    return outputs.ending(engine.job, status, outputs.problem or "the same call goes on from its checkpoint")
