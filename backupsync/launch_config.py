"""The launch configuration that a backend passes to a worker, aggregator or shard in its environment."""

import os
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType, structs
from pydantic import ValidationError

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob
from backupsync.wire.auth import derive_key

RENDEZVOUS_PORTS: Final = 100
"""The number of rendezvous ports through which worker 0's pod cycles, one for each restart of the ranks. A
rank on a node that was cut off may still be running, and must not find the store of a later restart."""
WORKER_VARIABLE = "BACKUPSYNC_WORKER"
AGGREGATOR_VARIABLE = "BACKUPSYNC_AGGREGATOR"
SHARD_VARIABLE = "BACKUPSYNC_SHARD"
NODE_VARIABLE: Final = "BACKUPSYNC_NODE"
"""The environment variable with the name of the pod's node. A pod learns that only at run time, so it
overrides the launch configuration."""
OBSERVE_VARIABLE: Final = "BACKUPSYNC_OBSERVE"
"""The environment variable that makes BackupSync monitor a script started by another launcher, such as
torchrun. `backupsync_startup` reads it before it imports this module."""
START_VARIABLE: Final = "BACKUPSYNC_START"
"""The environment variable that counts how often a worker has restarted by re-executing itself. The higher of
its value and `WorkerLaunch.start` applies."""
STORAGE_VARIABLE: Final = "BACKUPSYNC_STORAGE_BYTES"
"""The environment variable with the pod's ephemeral storage limit in bytes. It is set if the job's trace is
kept in that storage."""
HASH_SEED_VARIABLE: Final = "PYTHONHASHSEED"
HASH_SEED: Final = "0"
"""The default PYTHONHASHSEED of a job. It fixes the order of sets across workers, loader processes and
resumes, so that a program that numbers its classes by iterating over a set gets the same numbers
everywhere."""

_MAX_VARIABLE_BYTES: Final = 128_000
"""The most bytes that are put into one environment variable. Linux does not start a process with more than
128 KiB in one."""
_PART_LENGTH: Final = _MAX_VARIABLE_BYTES // 4
"""The characters per environment variable when a launch configuration is too long for one and is split. A
character takes up to four bytes."""


class _Launch(Struct, frozen=True, kw_only=True, dict=True):
    """The start-up settings that the processes of all roles get: workers, the aggregator and shards."""

    job: str
    uid: str
    """The job's UID. The aggregator admits only peers whose handshake names the same one."""
    manifest: dict[str, Any]
    """The job's manifest, with the defaults that the backend has resolved."""
    key_file: str
    """File with the job's key (32 bytes as 64 hex digits), readable only by this user."""
    endpoint: str
    """ZeroMQ endpoint of the aggregator, such as tcp://HOST:PORT or ipc://PATH. A worker resolves HOST on
    each connection attempt. In a pod the aggregator listens on tcp://*:PORT, with IPv4 and IPv6."""
    log_format: str = "text"
    standalone: bool | UnsetType = UNSET
    """In a local DDP job, whether the script sees one torchrun node instead of one for each worker."""

    @cached_property
    def parsed_job(self) -> BackupSyncJob:
        """The job of `manifest`. Raises BackupSyncError if this version of BackupSync refuses it."""
        try:
            return BackupSyncJob.model_validate(self.manifest)
        except ValidationError as error:
            raise BackupSyncError(
                "this image of BackupSync received an invalid manifest; check that it has the "
                f"same version as the operator. The manifest has {error}"
            ) from error

    def key(self) -> bytes:
        """Read the job's secret key, with which its processes authenticate. Raises BackupSyncError."""
        try:
            key = bytes.fromhex(Path(self.key_file).read_text(encoding="ascii").strip())
        except (OSError, ValueError) as error:
            raise BackupSyncError(
                f"the file with the job's secret key, {self.key_file}, cannot be read: {error}"
            ) from error
        if len(key) != 32:
            raise BackupSyncError(
                f"the file with the job's secret key, {self.key_file}, contains {len(key)} bytes instead of "
                "32"
            )
        return key


class WorkerLaunch(_Launch, frozen=True, kw_only=True):
    """The configuration with which a worker process is launched."""

    rank: int
    attempt: int
    start: int = 0
    """How often this worker's process has already been restarted in place, that is, without a new pod."""
    restart_in_place: Literal["exit", "exec"] = "exit"
    """How the process restarts without being replaced. With "exit", it exits with code 75 and is started
    again. With "exec", as in a worker's pod, it re-executes itself with `start` incremented."""
    scratch_directory: str | None = None
    """A directory that survives container restarts, in which the worker counts its restarts. None outside a
    pod."""
    node: str = "local"
    """The name of the worker's node. Local runs make up a new one for each replacement, so that injected
    slowdowns can select nodes."""
    program_directory: str = "."
    """Directory that contains the entrypoint or script."""
    metrics_port: int | None = None
    """Port of /metrics; 0 picks a free one, and None disables it."""
    metrics_file: str | None = None
    """In local runs, the file to which the worker writes the port of its /metrics endpoint."""
    injection: dict[str, Any] | None = None
    """The profile of the artificial slowdowns and faults to inject into the worker, with defaults filled in;
    None if there are none."""
    threads: int = 1
    virtual: bool = False
    """Whether the job runs on a simulated clock (virtual time). This process then computes gradients for any
    of the simulated workers, and so has no data shard of its own."""
    resume: bool | UnsetType = UNSET
    """For a DDP worker, whether the job continues an earlier one, whose files must then be in the working
    directory."""
    working_directory: str | UnsetType = UNSET
    """The directory in which the user's script runs in a pod. It is set if the job uses DDP, or if the
    code was uploaded."""
    gathers_files: bool | UnsetType = UNSET
    """In a DDP job, whether only worker 0's working directory is on a volume, so that it fetches the files of
    the others when the script has succeeded."""
    upload: str | UnsetType = UNSET
    """Identifies the user's uploaded project, which is in `program_directory`. The script runs from a copy in
    `working_directory`."""
    rendezvous: str | UnsetType = UNSET
    """In a DDP job, HOST:PORT of worker 0 for this start of the ranks: the script's MASTER_ADDR and
    MASTER_PORT."""
    rendezvous_host: str | UnsetType = UNSET
    """In a DDP job's pod, a template for the host name of worker 0 (MASTER_ADDR). `{attempt}` stands for the
    number that ends the name of worker 0's pod, which rises whenever that pod is replaced."""
    supervised: bool | UnsetType = UNSET
    """In a DDP job, whether the worker outlives its ranks, and starts new ones when the aggregator says
    so."""
    standby: bool | UnsetType = UNSET
    """In a DDP job whose ranks restart inside their pods, whether this worker starts even its first ranks
    only when the aggregator tells it to, instead of at once."""
    program_copies: str | UnsetType = UNSET
    """In a DDP job whose ranks can restart, the directory in which all of them keep the job's version of the
    program. Its name changes when the user resumes the job, and its parent is the job's own."""
    run_directory: str | UnsetType = UNSET
    """A temporary directory that a local job's processes share, as for lock files, and that is removed after
    the run. It is set with an `output_file`."""
    output_file: str | UnsetType = UNSET
    """In a local job that shows its program's output, the file to which workers append `OutputRecord`s."""
    gpus: int | UnsetType = UNSET
    """The number of GPUs that the pod was given. If torch cannot use them, the process exits."""
    machine_gpus: int | UnsetType = UNSET
    """In a local DDP job, the number of GPUs that all workers have together. On a machine with a single GPU,
    it may be 0 instead of 1."""


class PodGracePeriods(Struct, frozen=True, kw_only=True):
    """The terminationGracePeriodSeconds of the aggregator and parameter shards, which write checkpoints."""

    aggregator: float
    shard: float | None = None
    """The grace period of the parameter shards' pods, in seconds; None in a job without shards."""
    shard_from_template: bool = False
    """Whether the shards' pod template sets their grace period. If not, it is derived from
    `runPolicy.suspendGraceSeconds`."""


class ServerLaunch(_Launch, frozen=True, kw_only=True):
    """The start-up settings that the aggregator and the shards share."""

    program_directory: str | UnsetType = UNSET
    """The directory of the workers' code. It is set only if the program defines the optimizer."""
    working_directory: str | UnsetType = UNSET
    """The directory to which that code is first copied, as in a worker, if it was uploaded."""


class AggregatorLaunch(ServerLaunch, frozen=True, kw_only=True):
    """The launch configuration of an aggregator."""

    epoch: int
    """The aggregator's attempt number, which rises each time it is replaced. It is not a pass over the
    data."""
    desired: dict[str, Any]
    """The workers that should belong to the job, and its other settings that can change while it runs, as
    they are at the aggregator's start. It is an encoded `backupsync.control_api.Desired`."""
    begun: bool | None = None
    """Whether an earlier aggregator has trained, so that this one must resume; None if unknown."""
    resumes: int | UnsetType = UNSET
    """How often the job has been resumed, if at all. Only then may its program change."""
    checkpoint_directory: str | None = None
    storage_field: str | UnsetType = UNSET
    """The name of the manifest field that sets the size of the checkpoint volume, if one does."""
    grace_periods: PodGracePeriods | UnsetType = UNSET
    """The termination grace periods of the aggregator's and the shards' pods. Unset outside Kubernetes."""
    http_host: str = "127.0.0.1"
    """Address of the HTTP server; "*" means all IPv4 and IPv6 addresses."""
    http_port: int = 0
    """Port of /status, /control, /metrics and /healthz; 0 picks a free one."""
    http_file: str | None = None
    """File to which the aggregator writes its HTTP port, as JSON {"port": ..., "epoch": ...}."""
    trace_file: str | None = None
    trace_limit: int = 64 << 20
    """Maximum size of the trace in bytes; 0 disables it."""
    replay_file: str | None = None
    """The trace file of an earlier run that this job replays; None in a normal run."""
    injection: dict[str, Any] | None = None
    """The profile of the job's artificial slowdowns and faults, which is recorded in the trace's header; None
    if there are none."""
    virtual: bool = False
    """Whether the job runs on a simulated clock (virtual time). The step times of its N + b simulated workers
    then come from the slowdown profile `injection`, and the real worker processes only compute their
    gradients."""
    worker_threads: int = 1
    """Intra-op threads of every worker, for the trace's header."""
    threads: int = 1
    shard_endpoint: str | None = None
    """ZeroMQ endpoint on which the aggregator listens for its shards, the processes that each hold a part of
    the parameters; None in a job without shards."""
    shards_on_cluster: bool | UnsetType = UNSET
    """Whether a local job would have `shards: Auto` on a cluster, for which it estimates its memory."""
    project_archive: str | UnsetType = UNSET
    """The archive of an uploaded project, which the aggregator serves to the job's pods."""
    resumed_by: str | UnsetType = UNSET
    """If the job continues an earlier one (`checkpoint.resumeFrom`), its own UID. The field `uid` then has
    the earlier job's."""
    checkpoint_from: str | UnsetType = UNSET
    """The job's `checkpoint.from` as the user wrote it, if `manifest` has the path of its mount instead."""
    debug: bool | UnsetType = UNSET
    """Whether the job runs for a debugger, which may pause a worker for any time. The aggregator then never
    times out a worker that sends nothing."""


class ShardLaunch(ServerLaunch, frozen=True, kw_only=True):
    """The launch configuration of a shard, a process that holds part of the parameters and optimizer state.

    Its `endpoint` is the aggregator's `shard_endpoint`.
    """

    index: int
    attempt: int
    listen: str
    """ZeroMQ endpoint for the workers: ipc://PATH, or tcp://HOST:PORT, where port 0 picks a free one. With
    the host `*`, workers are given the address from which the shard reaches the aggregator."""
    threads: int = 1
    elementwise_threads: int | UnsetType = UNSET
    """Takes the place of `threads` if the program's optimizer turns out to be elementwise."""
    checkpoint_directory: str | None = None
    """The directory of the aggregator's checkpoints, if this parameter shard can write there too; else
    None."""


Launch = WorkerLaunch | AggregatorLaunch | ShardLaunch
_VARIABLES: Final = {
    WorkerLaunch: WORKER_VARIABLE,
    AggregatorLaunch: AGGREGATOR_VARIABLE,
    ShardLaunch: SHARD_VARIABLE,
}


def same_rank_remedy(launch: Launch) -> str:
    """Return the advice for a DDP script whose ranks all seem to train on the same data.

    It suggests `--standalone` if that can help.
    """
    remedy = "take the rank from RANK or torch.distributed.get_rank(), and divide the data by it"
    if launch.standalone is False:
        return f"pass --standalone to `backupsync run` if the script is written for one machine, or {remedy}"
    return remedy


def hash_seed(environment: Mapping[str, str] = os.environ) -> str:
    """Return the hash seed for a new job: the user's PYTHONHASHSEED if it is a number, else `HASH_SEED`."""
    user_seed = environment.get(HASH_SEED_VARIABLE, "")
    return user_seed if user_seed.isdecimal() else HASH_SEED


def pod_storage(environment: Mapping[str, str] = os.environ) -> int | None:
    """Return how many bytes the pod may write before it is evicted; None if no limit applies."""
    value = environment.get(STORAGE_VARIABLE, "")
    return int(value) if value.isdecimal() else None


def control_token(key: bytes) -> str:
    """Bearer token of the aggregator's HTTP control, derived from the job's key."""
    return derive_key(key, "control").hex()


L = TypeVar("L", WorkerLaunch, AggregatorLaunch, ShardLaunch)


def to_environment(launch: Launch) -> dict[str, str]:
    """Encode a launch configuration as an environment variable.

    If it is too long for Linux, it is split into numbered variables, and the main one holds their count.
    """
    name = _VARIABLES[type(launch)]
    encoded = msgspec.json.encode(launch)
    text = encoded.decode()
    if len(encoded) <= _MAX_VARIABLE_BYTES:
        return {name: text}
    pieces = [text[start : start + _PART_LENGTH] for start in range(0, len(text), _PART_LENGTH)]
    return {name: str(len(pieces)), **{f"{name}_{number}": piece for number, piece in enumerate(pieces)}}


def from_environment(kind: type[L], environment: Mapping[str, str] = os.environ) -> L:
    """Decode this process's launch configuration. Raises BackupSyncError if it is missing or invalid."""
    name = _VARIABLES[kind]
    text = environment.get(name)
    if text is None:
        raise BackupSyncError(
            f"{name} is not set: this process must be started by `backupsync run` or by the operator"
        )
    if text.isdecimal():
        text = "".join(environment.get(f"{name}_{number}", "") for number in range(int(text)))
    try:
        launch = msgspec.json.decode(text, type=kind)
    except msgspec.MsgspecError as error:
        raise BackupSyncError(f"{name}: {error}") from error
    if isinstance(launch, WorkerLaunch):
        # isinstance does not narrow a constrained TypeVar.
        placed: Any = _with_runtime_values(launch, environment)
        return placed  # type: ignore[no-any-return]
    return launch


def _with_runtime_values(launch: WorkerLaunch, environment: Mapping[str, str]) -> WorkerLaunch:
    """Return `launch` with the node's name and the count of in-place restarts from the environment."""
    start = environment.get(START_VARIABLE, "0")
    if not start.isdecimal():
        raise BackupSyncError(f"{START_VARIABLE} = {start!r}: must be a whole number, 0 or more")
    return structs.replace(
        launch,
        node=environment.get(NODE_VARIABLE) or launch.node,
        start=max(launch.start, int(start)),
    )
