"""Builds the launch configuration of each local process: endpoint, threads and GPUs.

torch defaults to the first visible GPU, so each worker gets the same GPUs in a different order. None is
hidden, so a program can still use a second one. A worker of a DDP job is a node, and sees only its own,
unless the job runs with `--standalone`.
"""

import os
import socket
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from backupsync.errors import BackupSyncError
from backupsync.inject import local_node
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.lifecycle.roles.ddp.supervisors import with_supervision
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import Desired
from backupsync.protocol.launch_config import NODE_VARIABLE, AggregatorLaunch, ShardLaunch, WorkerLaunch
from backupsync.runtime import termination_message
from backupsync.runtime.file_status import exists
from backupsync.spec import BackupSyncJob, JobSpec, Transport
from backupsync_client.local.child_process import DDP_WORKER
from backupsync_client.local.forkserver import call_in_fork
from backupsync_client.local.processes import ProcessConfig
from backupsync_client.local.state_directory import JobDirectory, RunSettings

_DRIVERS: Final = ("/dev/nvidiactl", "/dev/kfd", "/dev/dxg")
"""Device files of the NVIDIA, AMD and WSL drivers. Without one, torch has no GPU."""
_BALANCE_THRESHOLD: Final = 0.75
"""The fraction of the first GPU's memory and multiprocessors that another needs, as in `DataParallel`."""
_GPU_DETECTION_SECONDS: Final = 60.0
_MAX_AGGREGATOR_THREADS: Final = 4
_REPLAY_TRACE_BYTES: Final = 1 << 60
"""A replay needs its whole trace to verify the result, so this is no limit."""


class Gpus(NamedTuple):
    """The local GPUs, and the variable (such as CUDA_VISIBLE_DEVICES) that assigns them to workers."""

    variable: str = ""
    shared: tuple[str, ...] = ()
    """The GPUs to spread workers over: the user's visible ones, or those about as capable as the first."""
    others: tuple[str, ...] = ()

    def for_worker(self, rank: int, processes: int = 1) -> dict[str, str]:
        """Return the variable that lists a GPU for each of a worker's `processes` before the rest."""
        if len(self.shared) < 2:
            return {}
        own = [self.shared[(rank * processes + n) % len(self.shared)] for n in range(processes)]
        return {self.variable: ",".join(dict.fromkeys([*own, *self.shared, *self.others]))}

    def only_for_worker(self, rank: int, processes: int) -> dict[str, str]:
        """Return the variable that shows a DDP worker only one GPU for each of its `processes`."""
        # Even much weaker GPUs are assigned, because NCCL ranks cannot share one.
        gpus = (*self.shared, *self.others)
        if len(gpus) < 2:
            return {}
        own = (gpus[(rank * processes + n) % len(gpus)] for n in range(processes))
        return {self.variable: ",".join(dict.fromkeys(own))}


def gpus_for(device: str) -> Gpus:
    """Return the GPUs to spread workers over; none if `device` names the CPU or a specific GPU."""
    if device not in ("auto", "cuda") or not any(map(os.path.exists, _DRIVERS)):
        return Gpus()
    # In a fork, because neither the engine nor the forkserver may initialise CUDA.
    return call_in_fork("gpus", _try_to_detect, timeout=_GPU_DETECTION_SECONDS) or Gpus()


def detect_gpus() -> Gpus:
    """Detect the GPUs. This initialises CUDA in the calling process."""
    torch = import_module("torch")
    variable = "HIP_VISIBLE_DEVICES" if torch.version.hip else "CUDA_VISIBLE_DEVICES"
    chosen = os.environ.get(variable, os.environ.get("CUDA_VISIBLE_DEVICES", ""))
    names = [name.strip() for name in chosen.split(",") if name.strip()]
    if any(name.startswith("MIG-") for name in names):
        return Gpus(variable, tuple(names))  # a process sees only the first MIG device
    count = torch.cuda.device_count()
    if names or count < 2:
        return Gpus(variable, tuple(names[:count]))
    properties = [torch.cuda.get_device_properties(index) for index in range(count)]
    first = properties[0]
    shared = []
    others = []
    for index, gpu in enumerate(properties):
        has_memory = gpu.total_memory >= _BALANCE_THRESHOLD * first.total_memory
        if has_memory and gpu.multi_processor_count >= _BALANCE_THRESHOLD * first.multi_processor_count:
            shared.append(str(index))
        else:
            others.append(str(index))
    return Gpus(variable, tuple(shared), tuple(others))


def _try_to_detect() -> Gpus:
    with suppress(Exception):  # the workers will report any GPU problem
        return detect_gpus()
    return Gpus()


def _endpoint_of(spec: JobSpec, port: int, runtime: Path) -> str:
    if spec.aggregation.wire.transport is Transport.TCP:
        return f"tcp://127.0.0.1:{port}"
    return f"ipc://{runtime}/aggregator"


def choose_port(spec: JobSpec) -> int:
    """Return the aggregator's TCP port, or 0 for Unix sockets. Raises BackupSyncError if it is taken."""
    wire = spec.aggregation.wire
    if wire.transport is not Transport.TCP:
        return 0
    with socket.socket() as probe:
        # Bind like the aggregator, so that a port in TIME_WAIT counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", wire.port))
        except OSError as error:
            raise BackupSyncError(
                f"spec.aggregation.wire.port = {wire.port}: {error.strerror}; choose another port, or 0 for "
                "any free port"
            ) from error
        return int(probe.getsockname()[1])


def worker_threads(spec: JobSpec) -> int:
    """Return the intra-op threads per worker process: as configured, or its share of the CPUs."""
    processes = spec.aggregation.total * spec.worker.process_count
    return spec.training.threads or max(1, (os.cpu_count() or 1) // processes)


def aggregator_threads() -> int:
    """Return the aggregator's intra-op threads. It gets several, since workers idle during an update."""
    return min(_MAX_AGGREGATOR_THREADS, os.cpu_count() or 1)


class LaunchBuilder:
    """Builds the launch configuration, environment and log path of each process of a local job."""

    def __init__(
        self, directory: JobDirectory, settings: RunSettings, runtime: Path, log_format: str
    ) -> None:
        self._directory = directory
        self._settings = settings
        self._runtime = runtime
        self._shard_endpoint = f"ipc://{runtime}/shards"
        self._log_format = log_format
        self._gpus = cache(gpus_for)  # detected once, while the aggregator starts

    def worker(self, job: BackupSyncJob, replica: ReplicaId, starts: int) -> ProcessConfig:
        """Return the configuration of a worker process; `starts` counts the worker's earlier starts."""
        start = self._free_start(replica, starts)
        launch = self.worker_launch(job, replica, start)
        log = self._directory.worker_log(replica.rank, replica.attempt, start)
        gpus = self._gpus(job.spec.training.device).for_worker(replica.rank, job.spec.worker.process_count)
        return ProcessConfig(launch, log, gpus)

    def worker_launch(self, job: BackupSyncJob, replica: ReplicaId, start: int) -> WorkerLaunch:
        """Return the launch settings of a forked worker, or of one in this process (`--debug`)."""
        virtual = self._settings.virtual_processes > 0
        return WorkerLaunch(
            **self._common(job),
            rank=replica.rank,
            attempt=replica.attempt,
            start=start,
            node=local_node(replica.rank, replica.attempt),
            program_directory=self._settings.program_directory,
            metrics_port=0,
            metrics_file=str(self._directory.metrics_file(replica.rank, replica.attempt)),
            injection=None if virtual else self._settings.injection,
            threads=self._settings.threads,
            virtual=virtual,
        )

    def with_shown_output(self, worker: ProcessConfig) -> ProcessConfig:
        """Return a worker's configuration, changed so that `backupsync run` can show its program's output."""
        launch = msgspec.structs.replace(
            worker.launch, run_directory=str(self._runtime), output_file=str(self._directory.output_file)
        )
        return worker._replace(launch=launch)

    def ddp_worker(
        self, job: BackupSyncJob, replica: ReplicaId, starts: int, status: JobStatus, port: int
    ) -> ProcessConfig:
        """Return the configuration of a worker in a DDP job whose worker 0 listens on `port`."""
        launch, log, *_ = self.worker(job, replica, starts)
        message = self._runtime / f"termination-{replica.rank}-{replica.attempt}"
        message.write_bytes(b"")
        gpus = self._gpus(job.spec.training.device)
        count = len(gpus.shared + gpus.others)
        processes = job.spec.worker.process_count
        visible = {} if self._settings.standalone else gpus.only_for_worker(replica.rank, processes)
        assert isinstance(launch, WorkerLaunch)
        launch = msgspec.structs.replace(launch, rendezvous=f"127.0.0.1:{port}", machine_gpus=count)
        return ProcessConfig(
            with_supervision(launch, job.spec, status, str(self._directory.program_copies / launch.uid)),
            log,
            {**os.environ, **visible, termination_message.VARIABLE: str(message)},
            role=DDP_WORKER,
            shown=replica.rank == 0,
            termination_log=message,
            switches_log=bool(job.spec.program.resumes),
        )

    def aggregator(
        self, job: BackupSyncJob, replica: ReplicaId, desired: Desired, *, begun: bool, resumes: int = 0
    ) -> ProcessConfig:
        """Return the aggregator's configuration; `resumes` is how often the job has been resumed."""
        epoch = replica.attempt
        http_file = self._directory.http_file(epoch)
        http_file.unlink(missing_ok=True)
        launch = AggregatorLaunch(
            **self._common(job),
            program_directory=self._optimizer_directory(job),
            epoch=epoch,
            desired=msgspec.to_builtins(desired),
            begun=begun,
            resumes=resumes or msgspec.UNSET,
            checkpoint_directory=self._settings.checkpoint_directory,
            http_file=str(http_file),
            trace_file=str(self._directory.trace_file),
            trace_limit=job.spec.trace.limit_bytes
            if self._settings.replay_trace is None
            else _REPLAY_TRACE_BYTES,
            replay_file=self._settings.replay_trace,
            injection=self._settings.injection,
            virtual=self._settings.virtual_processes > 0,
            worker_threads=self._settings.threads,
            threads=aggregator_threads(),
            shard_endpoint=self._shard_endpoint if job.spec.aggregation.shard_replicas else None,
            shards_on_cluster=expected_job(job).spec.aggregation.shards == "Auto",
        )
        message = self.aggregator_message(epoch)
        message.write_bytes(b"")
        variables = {termination_message.VARIABLE: str(message)}
        return ProcessConfig(launch, self._directory.aggregator_log(epoch), variables)

    def aggregator_message(self, epoch: int) -> Path:
        """Return the file for an aggregator's termination message, which holds its final status."""
        return self._runtime / f"termination-aggregator-{epoch}"

    def shard(self, job: BackupSyncJob, replica: ReplicaId) -> ProcessConfig:
        """Return a shard's configuration. The shards divide the threads that an aggregator would get."""
        index = replica.rank
        attempt = replica.attempt
        aggregation = job.spec.aggregation
        tcp = aggregation.wire.transport is Transport.TCP
        common = self._common(job)
        common["endpoint"] = self._shard_endpoint
        launch = ShardLaunch(
            **common,
            program_directory=self._optimizer_directory(job),
            index=index,
            attempt=attempt,
            listen="tcp://127.0.0.1:0" if tcp else f"ipc://{self._runtime}/s{index}-{attempt}",
            threads=max(1, aggregator_threads() // aggregation.shard_replicas),
            checkpoint_directory=self._settings.checkpoint_directory,
        )
        return ProcessConfig(launch, self._directory.shard_log(index, attempt), {NODE_VARIABLE: "local"})

    def _optimizer_directory(self, job: BackupSyncJob) -> str | msgspec.UnsetType:
        return self._settings.program_directory if job.spec.has_program_optimizer else msgspec.UNSET

    def _common(self, job: BackupSyncJob) -> dict[str, Any]:
        return {
            "job": job.metadata.name,
            "uid": self._settings.uid,
            "manifest": job.model_dump(mode="json", by_alias=True),
            "key_file": str(self._directory.key_file),
            "endpoint": _endpoint_of(job.spec, self._settings.endpoint_port, self._runtime),
            "log_format": self._log_format,
            "standalone": self._settings.standalone if job.spec.is_ddp else msgspec.UNSET,
        }

    def _free_start(self, replica: ReplicaId, starts: int) -> int:
        # Skip the start numbers of earlier engines: the aggregator knows them, and their logs exist.
        while exists(self._directory.worker_log(replica.rank, replica.attempt, starts)):
            starts += 1
        return starts
