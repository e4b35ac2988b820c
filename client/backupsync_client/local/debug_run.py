"""The processes of `backupsync run --debug`: the worker is this process, and the aggregator its child.

No planner runs, so nothing can be restarted. All state is in a temporary directory.
"""

import os
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.control_api import AggregatorStatus, Desired, DesiredMember
from backupsync.protocol.launch_config import Launch, control_token, to_environment
from backupsync.runtime import termination_message
from backupsync.runtime.exit_codes import killed_by
from backupsync.runtime.import_path import program_directory_of
from backupsync.runtime.malloc_tuning import prepare_for_torch
from backupsync.spec import BackupSyncJob, JobSpec, ManifestError, Transport
from backupsync.spec.training import Scaling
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
from backupsync_client.local.state_directory import JobDirectory, RunSettings
from backupsync_client.local.validation import torch_problems

_WORKER: Final = ReplicaId("worker", 0, 1)
_AGGREGATOR: Final = ReplicaId("aggregator", 0, 1)
_DESIRED: Final = Desired(
    term=0, generation=1, members=(DesiredMember(_WORKER.rank, _WORKER.attempt),), workers=1, backup_workers=0
)
_NEVER_SECONDS: Final = 1e9
"""A timeout that never expires: about 30 years, because JSON has no infinity."""
_WIRE_TIMEOUT_SECONDS: Final = 600.0
"""The most that a manifest allows. It limits only the wait for the aggregator, which no debugger pauses."""


def debug_job(job: BackupSyncJob) -> BackupSyncJob:
    """Return the job with one worker process, no deadlines and no checkpoints. Refuses a DDP job."""
    if job.spec.is_ddp:
        raise BackupSyncError(
            f"--debug: needs a Program, but job {job.metadata.name} runs a script in DDP mode; omit the "
            "option, or debug the script by starting it yourself, with `torchrun --nproc-per-node 1`"
        )
    document = job.model_dump(mode="json", by_alias=True)
    spec = document["spec"]
    _use_one_process(spec, job.spec)
    _remove_deadlines(spec)
    spec["checkpoint"] = {name: spec["checkpoint"].get(name) for name in ("from", "best")}
    if job.spec.aggregation.wire.transport is Transport.TCP:  # the job itself may be using its port
        spec["aggregation"]["wire"] |= {"transport": Transport.IPC, "port": 0}
    return BackupSyncJob.model_validate(document)


def _use_one_process(spec: dict[str, Any], original: JobSpec) -> None:
    spec |= {"worker": {}, "shard": None, "stragglers": {}}
    spec["aggregation"] |= {"workers": 1, "backupWorkers": 0}
    spec["aggregation"]["overlapForward"] = False  # a debugger would show the previous parameters
    for name in ("shards", "mirrorShards", "adaptiveWait", "choose"):
        spec["aggregation"].pop(name, None)
    training = spec["training"]
    training["minBatchSize"] = None
    training["loader"]["workers"] = 0
    training["accumulate"] *= original.worker.process_count  # a micro-batch must still fit on one GPU
    # The schedule keeps its place in the job, and a learning rate that scales is scaled down.
    steps_per_iteration = original.training.iterations and original.training.scaling is Scaling.NONE
    training["referenceWorkers"] = None if steps_per_iteration else original.reference_workers


def _remove_deadlines(spec: dict[str, Any]) -> None:
    spec["runPolicy"] = {}
    spec["training"]["evaluation"]["deadlineSeconds"] = None
    spec["aggregation"]["belowQuorum"] = {"deadlineSeconds": _NEVER_SECONDS}
    spec["aggregation"]["wire"] |= {"timeoutSeconds": _WIRE_TIMEOUT_SECONDS, "stallSeconds": _NEVER_SECONDS}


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
