"""The state directory of local jobs, with one folder per job.

`jobs/NAME/` holds job.json (the current manifest), run.json (`RunSettings`), status.json (planner state),
key, lock, events.jsonl, explanation.json, verdicts.json, logs/, ports/, trace.jsonl and, by default,
checkpoints/.
"""

import os
import secrets
import shlex
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET, Struct, UnsetType
from pydantic import ValidationError

from backupsync.checkpoints.layout import CheckpointKey, complete_checkpoints
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobCondition, JobStatus
from backupsync.planner.lifecycle.types.stored_status import flatten_aggregator, upgrade_status
from backupsync.planner.stragglers.types import WorkerHealth
from backupsync.runtime.atomic_files import write_atomically
from backupsync.runtime.bounded_reading import MAX_STORED_BYTES, read_bounded
from backupsync.runtime.file_status import exists, is_dir, is_symlink, names_in
from backupsync.spec import BackupSyncJob, stored_job
from backupsync.spec.retired import is_retired
from backupsync.spec.store_urls import is_store_url
from backupsync_client.local.files import JobLock, state_directory_error, tail
from backupsync_client.retired_jobs import refusal

with suppress(ImportError):  # the command line also imports this module on Windows
    import fcntl

T = TypeVar("T")

FINISHED = ("Succeeded", "Failed")
_START_OVER = "start over with `backupsync run --replace`"
_OPTIONAL_FIELDS = frozenset(
    ("shards", "default_shards", "shard_histories", "shard_silence", "slow_shard_moves", "parts")
)


class RunSettings(Struct, frozen=True, kw_only=True):
    """Settings of a run that are not in its manifest."""

    uid: str
    manifest_source: str
    """The manifest or script and its options as given, for the suggested command that resumes the job."""
    program_directory: str
    checkpoint_directory: str
    endpoint_port: int = 0
    """TCP port of the aggregator; 0 if the job uses Unix sockets instead (the Ipc transport)."""
    threads: int = 1
    injection: dict[str, Any] | None = None
    started: float = 0.0
    """Unix time of the first start."""
    hash_seed: str = ""
    """PYTHONHASHSEED of the job's processes; empty in state from older versions."""
    replay_trace: str | None = None
    virtual_processes: int = 0
    """With `--virtual`, how many processes compute the gradients; 0 for a normal run."""
    home: str = ""
    """The state folder at the last start, by which a copy is recognized; empty from older versions."""
    working_directory: str | UnsetType = UNSET
    """The directory in which the script of a DDP job last ran; otherwise unset."""
    standalone: bool = False
    """Whether a DDP job's script sees all workers as one torchrun node."""
    source_job: str | UnsetType = UNSET
    """`checkpoint.from.job`, which the stored manifest has as a path; unset from older versions."""


def has_checkpoint(directory: str) -> bool:
    """Whether the directory holds a checkpoint to resume from. Raises BackupSyncError."""
    if is_store_url(directory):
        return bool(complete_checkpoints(ObjectStore(directory).names()))
    try:
        return any(map(CheckpointKey.of, names_in(Path(directory))))
    except OSError as error:
        raise BackupSyncError(
            f"checkpoint directory {directory}: cannot be read: {error.strerror}; make it readable, and run "
            "the command again"
        ) from error


def latest_checkpoint(directory: Path) -> int | None:
    """Return the iteration of the checkpoint that a job would resume from, or None if there is none."""
    keys = [key for entry in directory.glob("*") if (key := CheckpointKey.of(entry.name))]
    return max(keys).iteration if keys else None


def failure_of(status: JobStatus) -> JobCondition | None:
    """Return the condition that says why the job has failed, if it has."""
    return next((c for c in status.conditions if c.type == "Failed" and c.status == "True"), None)


def status_document(status: JobStatus) -> dict[str, Any]:
    """Return `status` as plain data for JSON, without the fields of roles that the job lacks."""
    document = flatten_aggregator(msgspec.to_builtins(status))
    for part in (document, document["progress"] or {}):
        for name in _OPTIONAL_FIELDS & part.keys():
            if not part[name]:
                del part[name]
    return document


def state_root(override: Path | None = None, environment: Mapping[str, str] = os.environ) -> Path:
    """Return `override`, `$BACKUPSYNC_HOME`, or backupsync/ in the XDG state directory."""
    if override is not None:
        return override.expanduser().absolute()
    if home := environment.get("BACKUPSYNC_HOME"):
        return Path(home).expanduser().absolute()
    if state := environment.get("XDG_STATE_HOME"):
        return Path(state).expanduser().absolute() / "backupsync"
    return Path.home() / ".local" / "state" / "backupsync"


def state_dir_option(root: Path) -> str:
    """Return the option with which a command finds this state directory; empty for the default one."""
    return "" if root == state_root() else f"--state-dir {shlex.quote(str(root))}"


def local_options(root: Path) -> str:
    """Return the options (`--local`, maybe `--state-dir`) with which a command finds the jobs in `root`."""
    return f"--local {state_dir_option(root)}".rstrip()


class JobDirectory:
    """The folder with one local job's manifest, status and logs. Its documents are written atomically.

    Any command may create this object and read the files, also while another process runs the job. That
    process holds `lock`, and writes the status. Other commands edit the manifest only within `editing`, so
    that no edit is lost.
    """

    def __init__(self, root: Path, name: str) -> None:
        self.name = name
        self.root = root
        self.path = root / "jobs" / name
        self.job_file = self.path / "job.json"
        self.settings_file = self.path / "run.json"
        self.status_file = self.path / "status.json"
        self.key_file = self.path / "key"
        self.events_file = self.path / "events.jsonl"
        self.explanation_file = self.path / "explanation.json"
        self.verdicts_file = self.path / "verdicts.json"
        self.trace_file = self.path / "trace.jsonl"
        self.report_file = self.path / "report.json"
        self.runtime_file = self.path / "runtime"
        """Holds the path of the temporary directory with the job's sockets, while the job runs."""
        self.output_file = self.path / "output.jsonl"
        """Workers pass their program's output to `backupsync run` through it, while the job runs."""
        self.logs = self.path / "logs"
        self.ports = self.path / "ports"
        self.checkpoints = self.path / "checkpoints"
        self.program_copies = self.path / "program"
        self.lock = JobLock(self.path / "lock")

    @property
    def exists(self) -> bool:
        """Whether the job exists, which is when its state folder holds run.json."""
        return exists(self.settings_file)

    def require(self) -> None:
        """Raise BackupSyncError unless the job exists."""
        if not self.exists:
            job_names = sorted(p.parent.name for p in self.path.parent.glob("*/run.json"))
            hint = f"existing jobs: {', '.join(job_names)}" if job_names else "it has no jobs"
            raise BackupSyncError(
                f"job {self.name} was not found in {self.root} ({hint}); start it with "
                "`backupsync run`, or choose another directory with --state-dir"
            )

    @property
    def is_retired(self) -> bool:
        """Whether the job exists, and is of a kind that can only be read and deleted."""
        return self.exists and is_retired(self._decode(self.job_file, object))

    def require_supported(self) -> None:
        """Raise BackupSyncError if the job `is_retired`."""
        if self.is_retired:
            raise BackupSyncError(
                refusal(
                    self.name,
                    "start a new job with `backupsync run --name NAME`, or with --replace, which deletes "
                    "this job's logs, trace and report, but not its script's files",
                )
            )

    def create(self) -> None:
        """Create the job's state folder and its secret key file, readable only by this user."""
        try:
            self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
            for folder in (self.logs, self.ports):
                folder.mkdir(exist_ok=True)
            if not exists(self.key_file):
                _write_private(self.key_file, secrets.token_bytes(32).hex().encode())
        except OSError as error:
            raise state_directory_error(self.path, f"cannot be written: {error.strerror}") from error

    def remove(self) -> None:
        """Delete the local job's state folder and everything in it."""
        shutil.rmtree(self.path, ignore_errors=False)

    def clear(self, keep: Path) -> None:
        """Delete the state of an earlier run, except for the lock and `keep`. Raises BackupSyncError."""
        kept = keep.resolve()
        try:
            for entry in self.path.iterdir():
                if entry == self.lock.path or kept.is_relative_to(entry.resolve()):
                    continue
                if is_dir(entry) and not is_symlink(entry):
                    shutil.rmtree(entry)
                else:
                    entry.unlink()
        except OSError as error:
            raise state_directory_error(self.path, f"cannot be emptied: {error}") from error

    def read_job(self) -> BackupSyncJob:
        """Return the current manifest. Raises BackupSyncError if the file is corrupt."""
        try:
            return stored_job(self._decode(self.job_file, object))
        except ValidationError as error:
            first = error.errors()[0]
            where = ".".join(map(str, first["loc"]))
            raise BackupSyncError(f"{self.job_file} is corrupt: {where} {first['msg']}".strip()) from error

    def write_job(self, job: BackupSyncJob, *, exclude_unset: bool = False) -> None:
        """Replace the stored manifest, job.json. A running job picks up the change."""
        text = job.model_dump_json(by_alias=True, indent=2, exclude_unset=exclude_unset)
        _write_private(self.job_file, text.encode() + b"\n")

    @contextmanager
    def editing(self) -> Iterator[None]:
        """Lock the manifest against concurrent edits, blocking until it is free."""
        with os.fdopen(os.open(self.path / "edit.lock", os.O_RDWR | os.O_CREAT, 0o600)) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def job_signature(self) -> tuple[int, int]:
        """Return a value that changes whenever job.json is replaced or deleted."""
        try:
            stat = self.job_file.stat()
        except OSError:
            return (0, 0)
        return (stat.st_mtime_ns, stat.st_ino)

    def read_settings(self) -> RunSettings:
        """Return the run's settings from run.json."""
        settings = self._decode(self.settings_file, RunSettings)
        default_parts = Path("jobs", self.name, "checkpoints").parts
        is_default_path = Path(settings.checkpoint_directory).parts[-len(default_parts) :] == default_parts
        # The folder may have been moved or copied.
        if is_default_path and not is_store_url(settings.checkpoint_directory):
            return msgspec.structs.replace(settings, checkpoint_directory=str(self.checkpoints))
        return settings

    def write_settings(self, settings: RunSettings) -> None:
        """Save the run's settings to run.json. The job counts as existing once that file does."""
        _write_private(self.settings_file, msgspec.json.format(msgspec.json.encode(settings)) + b"\n")

    def original(self) -> Path | None:
        """Return the folder that this one is a copy of, if that still holds the same run."""
        settings = self.read_settings()
        home = Path(settings.home or self.path)
        with suppress(OSError, BackupSyncError):
            original = JobDirectory(home.parents[1], self.name)
            if not home.samefile(self.path) and original.read_settings().uid == settings.uid:
                return home
        return None

    def read_status(self) -> JobStatus:
        """Return the saved status, or an empty one."""
        stored = self._decode(self.status_file, dict[str, Any]) if exists(self.status_file) else {}
        with _decoding(self.status_file):
            return msgspec.convert(upgrade_status(stored), JobStatus, str_keys=True)

    def write_status(self, status: JobStatus, *, durable: bool = True) -> None:
        """Save the status, which a reconcile must do before it starts or stops any process."""
        _write_private(self.status_file, msgspec.json.encode(status_document(status)), durable=durable)

    def write_explanation(self, lines: tuple[str, ...]) -> None:
        """Save the lines that explain the latest reconcile's decisions, for `backupsync explain`."""
        _write_private(self.explanation_file, msgspec.json.encode(lines), durable=False)

    def read_explanation(self) -> tuple[str, ...]:
        """Return the saved lines that explain the latest reconcile's decisions, if there are any."""
        return self._decode(self.explanation_file, tuple[str, ...]) if exists(self.explanation_file) else ()

    def write_verdicts(self, verdicts: tuple[WorkerHealth, ...]) -> None:
        """Save the latest health of each worker for `backupsync explain`."""
        _write_private(self.verdicts_file, msgspec.json.encode(verdicts), durable=False)

    def read_verdicts(self) -> tuple[WorkerHealth, ...]:
        """Return the latest health of each worker; empty before the first assessment."""
        if not exists(self.verdicts_file):
            return ()
        return self._decode(self.verdicts_file, tuple[WorkerHealth, ...])

    def worker_log(self, rank: int, attempt: int, start: int) -> Path:
        """Return the log file of a worker; `start` counts its restarts in place, from 0."""
        return self.logs / f"worker-{rank}-{attempt}-{start}.log"

    def last_line(self, rank: int, attempt: int) -> str:
        """Return the last line that a worker logged before any restart in place; "" if there is none."""
        return tail(self.worker_log(rank, attempt, 0), 1, 1024)

    def aggregator_log(self, epoch: int) -> Path:
        """Return the log file of an aggregator."""
        return self.logs / f"aggregator-{epoch}.log"

    def shard_log(self, index: int, attempt: int) -> Path:
        """Return the log file of a shard."""
        return self.logs / f"shard-{index}-{attempt}.log"

    def http_file(self, epoch: int) -> Path:
        """Return the file to which an aggregator writes its HTTP port."""
        return self.ports / f"aggregator-{epoch}.json"

    def metrics_file(self, rank: int, attempt: int) -> Path:
        """Return the file to which a worker writes the port of its /metrics endpoint."""
        return self.ports / f"worker-{rank}-{attempt}.json"

    def _read(self, path: Path) -> bytes:
        try:
            return read_bounded(path, MAX_STORED_BYTES, _START_OVER)
        except OSError as error:
            raise BackupSyncError(f"{path}: cannot be read: {error.strerror}") from error

    def _decode(self, path: Path, kind: type[T]) -> T:
        with _decoding(path):
            return msgspec.json.decode(self._read(path).decode("utf-8-sig"), type=kind)


@contextmanager
def _decoding(path: Path) -> Iterator[None]:
    try:
        yield
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        message = f"{path} is corrupt: {error}; {_START_OVER}"
        raise BackupSyncError(message) from error


def _write_private(path: Path, data: bytes, *, durable: bool = True) -> None:
    write_atomically(path, data, durable=durable, mode=0o600)
