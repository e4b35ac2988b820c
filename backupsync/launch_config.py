"""The launch configuration that a backend passes to a worker, aggregator or shard in its environment."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType, structs

from backupsync.errors import BackupSyncError
from backupsync.wire.auth import derive_key

WORKER_VARIABLE = "BACKUPSYNC_WORKER"
AGGREGATOR_VARIABLE = "BACKUPSYNC_AGGREGATOR"
SHARD_VARIABLE = "BACKUPSYNC_SHARD"
NODE_VARIABLE: Final = "BACKUPSYNC_NODE"
"""The node's name. A pod learns it only at run time, so it overrides the launch configuration."""
OBSERVE_VARIABLE: Final = "BACKUPSYNC_OBSERVE"
"""Observes the ranks of another launcher. `backupsync_lightning_hook` reads it before it imports this."""
START_VARIABLE: Final = "BACKUPSYNC_START"
"""Start counter of a worker that re-executed itself. The higher of this and `WorkerLaunch.start` applies."""
STORAGE_VARIABLE: Final = "BACKUPSYNC_STORAGE_BYTES"
"""The pod's ephemeral storage limit in bytes, set if the trace is stored there."""
HASH_SEED_VARIABLE: Final = "PYTHONHASHSEED"
HASH_SEED: Final = "0"
"""The default string hash seed. It fixes the order of sets across workers, loader processes and resumes, so
that a program that numbers its classes by iterating over a set gets the same numbers everywhere."""

_MAX_VARIABLE_BYTES: Final = 128_000
"""Maximum bytes in one variable: Linux does not start a process with more than 128 KiB in one."""
_PART_LENGTH: Final = _MAX_VARIABLE_BYTES // 4
"""Characters in each part of a longer value, at up to four bytes each."""


class _Launch(Struct, frozen=True, kw_only=True):
    """The settings that all roles share."""

    job: str
    uid: str
    """UID of the job, which HELLO must match."""
    manifest: dict[str, Any]
    """The complete manifest with defaults filled in (`BackupSyncJob.model_dump(by_alias=True)`)."""
    key_file: str
    """File with the job's key (32 bytes as 64 hex digits), readable only by this user."""
    endpoint: str
    """ZeroMQ endpoint of the aggregator, such as tcp://HOST:PORT or ipc://PATH. A worker resolves HOST on
    each connection attempt. In a pod the aggregator listens on tcp://*:PORT, with IPv4 and IPv6."""
    log_format: str = "text"
    standalone: bool | UnsetType = UNSET
    """In a local DDP job, whether the script sees one torchrun node instead of one for each worker."""

    def key(self) -> bytes:
        """Read the job's key. Raises BackupSyncError."""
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
    """The launch configuration of a worker, or of a chief, which runs the same program."""

    rank: int
    attempt: int
    start: int = 0
    """Number of earlier in-place restarts."""
    restart_in_place: Literal["exit", "exec"] = "exit"
    """How to restart in place: "exit" with code 75 for the backend to start it again or, in a pod, "exec"
    itself with `start` incremented."""
    scratch_directory: str | None = None
    """A directory that survives container restarts, for the start counter. None outside a pod."""
    node: str = "local"
    """Name of the node. Local runs make one up per attempt, for injection rules that select nodes."""
    program_directory: str = "."
    """Directory that contains the entrypoint or script."""
    metrics_port: int | None = None
    """Port of /metrics; 0 picks a free one, and None disables it."""
    metrics_file: str | None = None
    """File to which the chosen port is written, in local runs."""
    injection: dict[str, Any] | None = None
    """The injection profile, with defaults filled in."""
    threads: int = 1
    virtual: bool = False
    """Whether it computes for any simulated worker in virtual time, and so has no data shard of its own."""
    chief: bool | UnsetType = UNSET
    """The process is the job's chief. Its `rank` is 0, and its `attempt` is `Desired.chief`."""
    resume: bool | UnsetType = UNSET
    """An earlier chief has trained, so this one must resume from a checkpoint of the script. In a DDP job,
    the working directory must be the one that an earlier job has left."""
    working_directory: str | UnsetType = UNSET
    """In the pods of a job with DDP, a chief or an upload, the directory in which the script runs."""
    upload: str | UnsetType = UNSET
    """Identifies the upload in `program_directory`. The script runs from a copy in `working_directory`."""
    rendezvous: str | UnsetType = UNSET
    """In a DDP job, HOST:PORT of worker 0 of this attempt: the script's MASTER_ADDR and MASTER_PORT."""
    rendezvous_host: str | UnsetType = UNSET
    """In a pod, that HOST with `{attempt}` in place of the attempt in which worker 0's pod was created."""
    supervised: bool | UnsetType = UNSET
    """In a DDP job, the worker outlives its ranks, and starts new ones when the aggregator says so."""
    standby: bool | UnsetType = UNSET
    """Such a worker also waits for the aggregator before it starts its first ranks."""
    run_directory: str | UnsetType = UNSET
    """In a local job with a chief or an `output_file`, a shared directory that is removed after the run."""
    output_file: str | UnsetType = UNSET
    """In a local job that shows its program's output, the file to which workers append `OutputRecord`s."""
    gpus: int | UnsetType = UNSET
    """The number of GPUs that the pod was given. If torch cannot use them, the process exits."""
    machine_gpus: int | UnsetType = UNSET
    """In a local DDP job, the number of GPUs that all workers have together. A single one may count as 0."""


class PodGracePeriods(Struct, frozen=True, kw_only=True):
    """The terminationGracePeriodSeconds of the pods that a checkpoint needs."""

    aggregator: float
    shard: float | None = None
    """None in a job without shards."""
    shard_from_template: bool = False
    """Whether the shards' template sets it. Otherwise it grows with `runPolicy.suspendGraceSeconds`."""


class AggregatorLaunch(_Launch, frozen=True, kw_only=True):
    """The launch configuration of an aggregator."""

    epoch: int
    desired: dict[str, Any]
    """Initial desired state (see backupsync.control_api.Desired)."""
    begun: bool | None = None
    """Whether an earlier aggregator has trained, so that this one must resume; None if unknown."""
    checkpoint_directory: str | None = None
    storage_field: str | UnsetType = UNSET
    """The manifest's field that sets the size of that directory's volume, if one does."""
    grace_periods: PodGracePeriods | UnsetType = UNSET
    """Unset outside a pod."""
    http_host: str = "127.0.0.1"
    """Address of the HTTP server; "*" means all IPv4 and IPv6 addresses."""
    http_port: int = 0
    """Port of /status, /control, /metrics and /healthz; 0 picks a free one."""
    http_file: str | None = None
    """File to which the chosen port is written, as JSON {"port": ..., "epoch": ...}."""
    trace_file: str | None = None
    trace_limit: int = 64 << 20
    """Maximum size of the trace in bytes; 0 disables it."""
    replay_file: str | None = None
    """Trace of a run to replay."""
    injection: dict[str, Any] | None = None
    """Injection profile, for the trace's header."""
    virtual: bool = False
    """Whether `injection` simulates the manifest's workers, and the actual workers only compute for them."""
    worker_threads: int = 1
    """Intra-op threads of every worker, for the trace's header."""
    threads: int = 1
    shard_endpoint: str | None = None
    """ZeroMQ endpoint on which the aggregator listens for its shards; None in a job without shards."""
    project_archive: str | UnsetType = UNSET
    """The archive of an uploaded project, which the aggregator serves to the job's pods."""
    resumed_by: str | UnsetType = UNSET
    """With `checkpoint.resumeFrom`, the job's own UID. `uid` is then that of the job that it continues."""
    debug: bool | UnsetType = UNSET
    """Whether a debugger may suspend the worker, which then never counts as silent."""


class ShardLaunch(_Launch, frozen=True, kw_only=True):
    """The launch configuration of a shard. Its `endpoint` is the aggregator's `shard_endpoint`."""

    index: int
    attempt: int
    listen: str
    """ZeroMQ endpoint for the workers: ipc://PATH, or tcp://HOST:PORT, where port 0 picks a free one. With
    the host `*`, workers are given the address from which the shard reaches the aggregator."""
    threads: int = 1
    checkpoint_directory: str | None = None
    """The aggregator's `checkpoint_directory`, if the shard can write there too."""


Launch = WorkerLaunch | AggregatorLaunch | ShardLaunch
_VARIABLES: Final = {
    WorkerLaunch: WORKER_VARIABLE,
    AggregatorLaunch: AGGREGATOR_VARIABLE,
    ShardLaunch: SHARD_VARIABLE,
}


def same_rank_remedy(launch: Launch) -> str:
    """Return the remedy for ranks of a DDP job that act as one. It names `--standalone` if that can help."""
    remedy = "take the rank from RANK or torch.distributed.get_rank(), and divide the data by it"
    if launch.standalone is False:
        return f"pass --standalone to `backupsync run` if the script is written for one machine, or {remedy}"
    return remedy


def hash_seed(environment: Mapping[str, str] = os.environ) -> str:
    """Return the hash seed for a new job: the user's PYTHONHASHSEED, or `HASH_SEED`."""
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
    """Add the values that are known only at run time: the node and the start counter."""
    start = environment.get(START_VARIABLE, "0")
    if not start.isdecimal():
        raise BackupSyncError(f"{START_VARIABLE} = {start!r}: must be a whole number, 0 or more")
    return structs.replace(
        launch,
        node=environment.get(NODE_VARIABLE) or launch.node,
        start=max(launch.start, int(start)),
    )
