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
from backupsync.protocol.wire.auth import derive_key
from backupsync.spec import BackupSyncJob

RENDEZVOUS_PORTS: Final = 100
"""Restarts cycle through this many ports, as a rank that was cut off must not find a later store."""
WORKER_VARIABLE = "BACKUPSYNC_WORKER"
AGGREGATOR_VARIABLE = "BACKUPSYNC_AGGREGATOR"
SHARD_VARIABLE = "BACKUPSYNC_SHARD"
NODE_VARIABLE: Final = "BACKUPSYNC_NODE"
"""A pod learns the name of its node only at run time, so this overrides the launch configuration."""
OBSERVE_VARIABLE: Final = "BACKUPSYNC_OBSERVE"
"""Monitors a script under another launcher. `backupsync_startup` reads it before importing this module."""
START_VARIABLE: Final = "BACKUPSYNC_START"
"""How often a worker has re-executed itself. The higher of this and `WorkerLaunch.start` applies."""
STORAGE_VARIABLE: Final = "BACKUPSYNC_STORAGE_BYTES"
"""The pod's ephemeral storage limit in bytes, if the job's trace is kept in that storage."""
HASH_SEED_VARIABLE: Final = "PYTHONHASHSEED"
HASH_SEED: Final = "0"
"""The default PYTHONHASHSEED, so that classes numbered by iterating over a set are the same everywhere."""

_MAX_VARIABLE_BYTES: Final = 128_000
"""Linux does not start a process with more than 128 KiB in one environment variable."""
_PART_LENGTH: Final = _MAX_VARIABLE_BYTES // 4
"""The characters in each part of a split configuration. A character takes up to four bytes."""


class _Launch(Struct, frozen=True, kw_only=True, dict=True):
    """The start-up settings that the processes of all roles get: workers, the aggregator and shards."""

    job: str
    uid: str
    """The aggregator admits only peers whose handshake names the same one."""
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
        name = f"the file with the job's secret key, {self.key_file},"
        try:
            key = bytes.fromhex(Path(self.key_file).read_text(encoding="ascii").strip())
        except (OSError, ValueError) as error:
            raise BackupSyncError(f"{name} cannot be read: {error}") from error
        if len(key) != 32:
            raise BackupSyncError(f"{name} contains {len(key)} bytes instead of 32")
        return key


class WorkerLaunch(_Launch, frozen=True, kw_only=True):
    """The configuration with which a worker process is launched."""

    rank: int
    attempt: int
    start: int = 0
    """How often this worker's process has already been restarted in place, that is, without a new pod."""
    restart_in_place: Literal["exit", "exec"] = "exit"
    """With "exit", it exits with code 75 and is started again. With "exec", it re-executes itself."""
    scratch_directory: str | None = None
    """In a pod, a directory that survives container restarts, in which the worker counts them."""
    node: str = "local"
    """Local runs make up a new node for each replacement, so that injected slowdowns can select nodes."""
    program_directory: str = "."
    metrics_port: int | None = None
    """Port of /metrics; 0 picks a free one, and None disables it."""
    metrics_file: str | None = None
    """In local runs, the file to which the worker writes the port of its /metrics endpoint."""
    injection: dict[str, Any] | None = None
    """The injection profile, with its defaults filled in."""
    threads: int = 1
    virtual: bool = False
    """Whether the job runs in virtual time, so that this process computes for any simulated worker."""
    resume: bool | UnsetType = UNSET
    """Whether a DDP job continues an earlier one, whose files must then be in the working directory."""
    working_directory: str | UnsetType = UNSET
    """Where the script runs in a pod. It is set if the job uses DDP, or if the code was uploaded."""
    gathers_files: bool | UnsetType = UNSET
    """Whether only a DDP job's worker 0 has a volume, and so fetches the others' files at the end."""
    upload: str | UnsetType = UNSET
    """Identifies the project in `program_directory`. The script runs from a copy in `working_directory`."""
    rendezvous: str | UnsetType = UNSET
    """In a DDP job, the MASTER_ADDR:MASTER_PORT of this start of the ranks."""
    rendezvous_host: str | UnsetType = UNSET
    """In a DDP job's pod, a template for MASTER_ADDR, where `{attempt}` is that of worker 0's pod."""
    supervised: bool | UnsetType = UNSET
    """Whether a DDP worker outlives its ranks, and starts new ones when the aggregator says so."""
    standby: bool | UnsetType = UNSET
    """Whether it starts even its first ranks only when the aggregator says so."""
    program_copies: str | UnsetType = UNSET
    """Where supervised workers keep the job's program. Its name changes with each resume by the user."""
    run_directory: str | UnsetType = UNSET
    """A temporary directory that a local job's processes share. It is set with an `output_file`."""
    output_file: str | UnsetType = UNSET
    """In a local job that shows its program's output, the file to which workers append `OutputRecord`s."""
    gpus: int | UnsetType = UNSET
    """The number of GPUs that the pod was given. If torch cannot use them, the process exits."""
    machine_gpus: int | UnsetType = UNSET
    """The GPUs of all workers of a local DDP job. On a machine with a single one, it may be 0."""


class PodGracePeriods(Struct, frozen=True, kw_only=True):
    """The terminationGracePeriodSeconds of the aggregator and parameter shards, which write checkpoints."""

    aggregator: float
    shard: float | None = None
    shard_from_template: bool = False
    """Whether their pod template sets it. If not, it is derived from `runPolicy.suspendGraceSeconds`."""


class ServerLaunch(_Launch, frozen=True, kw_only=True):
    """The start-up settings that the aggregator and the shards share."""

    program_directory: str | UnsetType = UNSET
    """The directory of the workers' code. It is set only if the program defines the optimizer."""
    working_directory: str | UnsetType = UNSET
    """The directory to which that code is first copied, as in a worker, if it was uploaded."""


class AggregatorLaunch(ServerLaunch, frozen=True, kw_only=True):
    """The launch configuration of an aggregator."""

    epoch: int
    """The aggregator's attempt."""
    desired: dict[str, Any]
    """The encoded `backupsync.protocol.control_api.Desired` at the aggregator's start."""
    begun: bool | None = None
    """Whether an earlier aggregator has trained, so that this one must resume; None if unknown."""
    resumes: int | UnsetType = UNSET
    """How often the job has been resumed, if at all. Only then may its program change."""
    checkpoint_directory: str | None = None
    storage_field: str | UnsetType = UNSET
    """The name of the manifest field that sets the size of the checkpoint volume, if one does."""
    grace_periods: PodGracePeriods | UnsetType = UNSET  # only on a cluster
    http_host: str = "127.0.0.1"
    """Address of the HTTP server; "*" means all IPv4 and IPv6 addresses."""
    http_port: int = 0
    """Port of /status, /control, /metrics and /healthz; 0 picks a free one."""
    http_file: str | None = None
    """File to which the aggregator writes its HTTP port, as JSON {"port": ..., "epoch": ...}."""
    trace_file: str | None = None
    trace_limit: int = 64 << 20
    """Maximum size of the trace in bytes; 0 disables it."""
    replay_file: str | None = None  # a trace
    injection: dict[str, Any] | None = None
    """The injection profile, for the trace's header."""
    virtual: bool = False
    """Whether the job runs in virtual time, in which the step times come from `injection`."""
    worker_threads: int = 1
    """Intra-op threads of every worker, for the trace's header."""
    threads: int = 1
    shard_endpoint: str | None = None
    shards_on_cluster: bool | UnsetType = UNSET
    """Whether a local job would have `shards: Auto` on a cluster, for which it estimates its memory."""
    project_archive: str | UnsetType = UNSET
    """The archive of an uploaded project, which the aggregator serves to the job's pods."""
    resumed_by: str | UnsetType = UNSET
    """With `checkpoint.resumeFrom`, the job's own UID. The field `uid` then has the earlier job's."""
    checkpoint_from: str | UnsetType = UNSET
    """The job's `checkpoint.from` as the user wrote it, if `manifest` has the path of its mount instead."""
    debug: bool | UnsetType = UNSET
    """Whether a debugger may pause a worker for any time, so that none is ever timed out."""


class ShardLaunch(ServerLaunch, frozen=True, kw_only=True):
    """The launch configuration of a shard. Its `endpoint` is the aggregator's `shard_endpoint`."""

    index: int
    attempt: int
    listen: str
    """ZeroMQ endpoint for the workers: ipc://PATH, or tcp://HOST:PORT, where port 0 picks a free one. With
    the host `*`, workers are given the address from which the shard reaches the aggregator."""
    threads: int = 1
    elementwise_threads: int | UnsetType = UNSET
    """Takes the place of `threads` if the program's optimizer turns out to be elementwise."""
    checkpoint_directory: str | None = None
    """The directory of the aggregator's checkpoints, if this shard can write there too."""


Launch = WorkerLaunch | AggregatorLaunch | ShardLaunch
_VARIABLES: Final = {
    WorkerLaunch: WORKER_VARIABLE,
    AggregatorLaunch: AGGREGATOR_VARIABLE,
    ShardLaunch: SHARD_VARIABLE,
}


def same_rank_remedy(launch: Launch) -> str:
    """Return the advice for a DDP script whose ranks all seem to train on the same data."""
    remedy = "take the rank from RANK or torch.distributed.get_rank(), and divide the data by it"
    if launch.standalone is False:
        return f"pass --standalone to `backupsync run` if the script is written for one machine, or {remedy}"
    return remedy


def hash_seed() -> str:
    """Return the hash seed for a new job: the user's PYTHONHASHSEED if it is a number, else `HASH_SEED`."""
    user_seed = os.environ.get(HASH_SEED_VARIABLE, "")
    return user_seed if user_seed.isdecimal() else HASH_SEED


def pod_storage() -> int | None:
    """Return how many bytes the pod may write before it is evicted; None if no limit applies."""
    value = os.environ.get(STORAGE_VARIABLE, "")
    return int(value) if value.isdecimal() else None


def control_token(key: bytes) -> str:
    """Bearer token of the aggregator's HTTP control, derived from the job's key."""
    return derive_key(key, "control").hex()


L = TypeVar("L", WorkerLaunch, AggregatorLaunch, ShardLaunch)


def to_environment(launch: Launch) -> dict[str, str]:
    """Encode a launch configuration as an environment variable, or as several if it is too long."""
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
    start = environment.get(START_VARIABLE, "0")
    if not start.isdecimal():
        raise BackupSyncError(f"{START_VARIABLE} = {start!r}: must be a whole number, 0 or more")
    return structs.replace(
        launch, node=environment.get(NODE_VARIABLE) or launch.node, start=max(launch.start, int(start))
    )
