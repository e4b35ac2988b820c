"""What each process is told: launch structures from the manifest and the facts of the run."""

import os
import socket
from pathlib import Path
from typing import Any

import msgspec

from backupsync.control import Desired
from backupsync.errors import BackupSyncError
from backupsync.inject import local_node
from backupsync.launch import AggregatorLaunch, WorkerLaunch
from backupsync.lifecycle.types import ReplicaId
from backupsync.spec import BackupSyncJob, JobSpec, Transport
from backupsync_client.local.gpus import Gpus, gpus_for
from backupsync_client.local.home import JobDirectory, RunFacts
from backupsync_client.local.processes import Spawn


def endpoint_of(spec: JobSpec, port: int, runtime: Path) -> str:
    """Return the ZeroMQ endpoint of a local job: ipc in the run's own short directory, or tcp."""
    if spec.aggregation.wire.transport is Transport.TCP:
        return f"tcp://127.0.0.1:{port}"
    return f"ipc://{runtime}/aggregator"


def choose_port(spec: JobSpec) -> int:
    """Return the port for Tcp, checked or chosen; 0 with Ipc. Raises BackupSyncError when it is taken."""
    wire = spec.aggregation.wire
    if wire.transport is not Transport.TCP:
        return 0
    with socket.socket() as probe:
        # As the aggregator binds: a port in TIME_WAIT is free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", wire.port))
        except OSError as error:
            raise BackupSyncError(
                f"spec.aggregation.wire.port = {wire.port}: {error.strerror}; "
                "choose another, or 0 for any free one"
            ) from error
        return int(probe.getsockname()[1])


def worker_threads(spec: JobSpec) -> int:
    """Return the intra-op threads of every worker's process: as asked, or its share of the machine."""
    processes = spec.aggregation.total * spec.worker.process_count
    return spec.training.threads or max(1, (os.cpu_count() or 1) // processes)


def aggregator_threads() -> int:
    """Return the intra-op threads of the aggregator: while it updates, most workers wait for it."""
    return min(4, os.cpu_count() or 1)


class Launches:
    """Builds the launch of every process of one run."""

    def __init__(self, directory: JobDirectory, facts: RunFacts, runtime: Path, log_format: str) -> None:
        self._directory = directory
        self._facts = facts
        self._runtime = runtime
        self._log_format = log_format
        self._gpus: Gpus | None = None

    def worker(self, job: BackupSyncJob, replica: ReplicaId, starts: int) -> Spawn:
        """Return the spawn of a worker."""
        start = self._free_start(replica, starts)
        virtual = self._facts.virtual_processes > 0
        launch = WorkerLaunch(
            **self._common(job),
            rank=replica.rank,
            attempt=replica.attempt,
            start=start,
            node=local_node(replica.rank, replica.attempt),
            program_directory=self._facts.program_directory,
            metrics_port=0,
            metrics_file=str(self._directory.metrics_file(replica.rank, replica.attempt)),
            injection=None if virtual else self._facts.injection,
            threads=self._facts.threads,
            virtual=virtual,
        )
        log = self._directory.worker_log(replica.rank, replica.attempt, start)
        return Spawn(launch, log, self._gpu_first(job.spec, replica.rank))

    def aggregator(self, job: BackupSyncJob, replica: ReplicaId, desired: Desired, *, begun: bool) -> Spawn:
        """Return the spawn of the aggregator; its attempt is its epoch. `begun`: an earlier one trained."""
        epoch = replica.attempt
        http_file = self._directory.http_file(epoch)
        http_file.unlink(missing_ok=True)
        launch = AggregatorLaunch(
            **self._common(job),
            epoch=epoch,
            desired=msgspec.to_builtins(desired),
            begun=begun,
            checkpoint_directory=self._facts.checkpoint_directory,
            http_file=str(http_file),
            trace_file=str(self._directory.trace_file),
            trace_limit=self._trace_limit(job.spec),
            replay_file=self._facts.replay_trace,
            injection=self._facts.injection,
            virtual=self._facts.virtual_processes > 0,
            worker_threads=self._facts.threads,
            threads=aggregator_threads(),
        )
        return Spawn(launch, self._directory.aggregator_log(epoch))

    def _trace_limit(self, spec: JobSpec) -> int:
        """What is recomputed is compared by its trace, which is deleted then."""
        return 1 << 60 if self._facts.replay_trace is not None else spec.trace.limit_bytes

    def _common(self, job: BackupSyncJob) -> dict[str, Any]:
        return {
            "job": job.metadata.name,
            "uid": self._facts.uid,
            "manifest": job.model_dump(mode="json", by_alias=True),
            "key_file": str(self._directory.key_file),
            "endpoint": endpoint_of(job.spec, self._facts.endpoint_port, self._runtime),
            "log_format": self._log_format,
        }

    def _gpu_first(self, spec: JobSpec, rank: int) -> dict[str, str]:
        if self._gpus is None:  # asked once, while the aggregator starts
            self._gpus = gpus_for(spec.training.device)
        return self._gpus.for_worker(rank, spec.worker.process_count)

    def _free_start(self, replica: ReplicaId, starts: int) -> int:
        # Rises across engines too: a log, and a start that the aggregator knows, is never used twice.
        while self._directory.worker_log(replica.rank, replica.attempt, starts).exists():
            starts += 1
        return starts
