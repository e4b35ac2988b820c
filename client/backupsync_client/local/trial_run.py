"""The short trial run from which `backupsync plan` measures step times and gradient noise."""

from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob
from backupsync.trace import Iteration, Line, read_trace
from backupsync_client.local.events import Observer, Snapshot
from backupsync_client.local.job_setup import RunOptions, prepare, start
from backupsync_client.local.signals import SecondInterrupt
from backupsync_client.local.state_directory import JobDirectory, failure_of, state_root
from backupsync_client.local.warm_start import resolve_warm_start, without_continuing

TRIAL_UPDATES: Final = 100


def run_trial(job: BackupSyncJob, manifest: Path, scratch: Path, options: RunOptions) -> Iterator[Line]:
    """Run a job in `scratch` for up to `TRIAL_UPDATES` updates, and return the lines of its trace."""
    job = resolve_warm_start(
        without_continuing(job), JobDirectory(state_root(None), job.metadata.name), scratch
    )
    document = job.model_dump(mode="json", by_alias=True, exclude_unset=True)
    spec = document["spec"]
    spec["aggregation"] |= {"mode": "BackupSync", "choose": "Recommend"}  # measures noise in every update
    spec["training"] |= {"evaluation": {}, "stopWhen": None}
    spec["checkpoint"] = {"everyIterations": 2**31, "from": spec.get("checkpoint", {}).get("from")}
    spec |= {"stragglers": {}, "trace": {"limitMebibytes": 1024}, "runPolicy": {"backoffLimit": 0}}
    directory = JobDirectory(scratch, job.metadata.name)

    # The job is stopped instead of shortened, so that its learning rate schedule stays the same.
    class Stopping(Observer):
        def show(self, snapshot: Snapshot) -> None:
            has_enough = snapshot.aggregator and snapshot.aggregator.iteration >= TRIAL_UPDATES
            if has_enough and not engine.interrupted:
                engine.request_stop()

    with directory.lock.held(job.metadata.name):
        prepared = prepare(BackupSyncJob.model_validate(document), manifest, directory, options)
        engine = start(prepared, Stopping(), options)
        try:
            status = engine.run()
        except SecondInterrupt:
            raise KeyboardInterrupt from None
    if failure := failure_of(status):
        raise BackupSyncError(f"{manifest}: the trial run failed ({failure.reason}): {failure.message}")
    if engine.interrupted and (status.progress is None or status.progress.iteration < TRIAL_UPDATES):
        raise KeyboardInterrupt
    lines = read_trace(directory.trace_file)
    return takewhile(lambda line: not isinstance(line, Iteration) or line.iteration < TRIAL_UPDATES, lines)
