"""Locks a checkpoint directory or object store location, and marks which job owns it.

A run never silently resumes from another run's checkpoints. Only the lock holder deletes files, and only
those that BackupSync wrote for the same job.
"""

import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from backupsync.checkpoints.layout import ABANDONED, CLAIMS, EVALUATING, INITIAL, MARKER, MODELS, PATTERN
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import RECORD_PATTERN
from backupsync.errors import BackupSyncError
from backupsync.runtime.atomic_files import temporary_prefix, write_atomically
from backupsync.runtime.file_status import is_dir, is_symlink
from backupsync.spec.store_urls import is_store_url
from backupsync_client.retired_jobs import PROGRESS_FILE

with suppress(ImportError):  # the command line also imports this module on Windows
    import fcntl

LOCK: Final = ".backupsync-lock"
_PARTIAL_MARKER: Final = temporary_prefix(MARKER) + "*"
"""Matches a marker file that another run is still writing, or was writing when it was killed."""
_FILES: Final = (*MODELS, *(ABANDONED + name for name in MODELS), EVALUATING, INITIAL, PROGRESS_FILE)
_PATTERNS: Final = (f"({ABANDONED})?{PATTERN}", r"\.writing-(\d{8,}|removed)-[0-9a-f]{32}", RECORD_PATTERN)
WRITTEN_NAMES: Final = re.compile("|".join([*_PATTERNS, *map(re.escape, _FILES)]))
"""Matches what the aggregator writes directly in a checkpoint directory, except for `claims/`."""
_LOCK_TIMEOUT_SECONDS: Final = 1.0
"""A rejected run or `backupsync delete` holds a checkpoint directory's lock only this briefly."""


class Owner(Struct, frozen=True):
    """The name and UID of the job that owns a checkpoint directory, as stored in its .backupsync-job.json."""

    job: str
    uid: str


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Create a checkpoint directory and hold its lock, if the file system has any. Raises BackupSyncError."""
    handle = _lock(path)
    try:
        yield
    finally:
        os.close(handle)


def check(path: Path, job: str, *, replace: bool) -> None:
    """Raise BackupSyncError unless the directory `path` is missing or empty, or passes `admit`."""
    try:
        path.lstat()
        if not is_dir(path):
            raise _path_error(path, "is not a directory")
        if all(entry.name == LOCK or entry.match(_PARTIAL_MARKER) for entry in path.iterdir()):
            return
    except (FileNotFoundError, NotADirectoryError):
        return
    except (OSError, ValueError) as error:  # name too long, contains NUL, or unreadable
        raise _path_error(path, f"cannot be used: {error}") from error
    admit(path, owner_of(path), job, overwrites=not replace and bool(_written(path)))


def admit(path: Path | str, owner: Owner | None, job: str, *, overwrites: bool) -> None:
    """Raise BackupSyncError unless `owner` has the name `job`, and no checkpoint would be overwritten."""
    if owner is None:
        raise _path_error(
            path, "contains files that BackupSync did not write; choose an empty or a new directory"
        )
    if owner.job != job:
        raise _path_error(path, f"contains the checkpoints of job {owner.job}; choose another directory")
    if overwrites:
        raise _path_error(
            path,
            "contains the checkpoints of an earlier run of this job; choose another directory, move them, "
            "or delete them with --replace",
        )


def taken_over_by(location: str, uid: str) -> Owner | None:
    """Return the owner of a checkpoint directory or object store URL, if it is another run than `uid`."""
    owner = _store_owner(ObjectStore(location)) if is_store_url(location) else owner_of(Path(location))
    return owner if owner is not None and owner.uid != uid else None


def check_same_run(path: Path, uid: str) -> None:
    """Raise BackupSyncError if another run has taken over the checkpoint directory that run `uid` resumes."""
    if owner := taken_over_by(str(path), uid):
        raise _path_error(
            path,
            f"now contains the checkpoints of another run (job {owner.job}); choose another directory and "
            "start over with --replace",
        )


def check_not_taken_over(location: str, uid: str, subject: str) -> None:
    """Raise BackupSyncError, which begins with `subject`, if another run has taken `location` over.

    Whatever reads a job's checkpoints by the job's name calls this first.
    """
    if owner := taken_over_by(location, uid):
        raise BackupSyncError(
            f"{subject}: {location} now contains the checkpoints of another run (job {owner.job}); if you "
            "have moved the earlier ones, move them back, or use their files directly"
        )


def claim(path: Path, job: str, uid: str) -> None:
    """Create a checkpoint directory, and write the file that names its owner. Raises BackupSyncError."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        marker = msgspec.json.encode(Owner(job, uid)) + b"\n"
        write_atomically(path / MARKER, marker, durable=True, mode=0o644)
    except OSError as error:
        raise _path_error(path, f"cannot be written: {error.strerror}") from error


def clear(path: Path) -> None:
    """Delete all checkpoints and models in a directory that the caller has locked. Raises BackupSyncError."""
    try:
        for entry in _written(path):
            if is_dir(entry) and not is_symlink(entry):
                shutil.rmtree(entry)
            else:
                entry.unlink()
        for file in [*path.glob("claims/epoch-*.json"), *path.glob(_PARTIAL_MARKER)]:
            file.unlink()
    except OSError as error:
        raise _path_error(path, f"cannot be emptied: {error}") from error
    with suppress(OSError):  # missing, or contains the user's files
        (path / "claims").rmdir()


def delete(path: Path, job: str, uid: str | None = None) -> bool:
    """Delete the checkpoints in `path` if the job, or its run `uid`, owns them; return whether it does.

    The directory is deleted too if it is then empty. Raises BackupSyncError while a run uses it.
    """
    if not _belongs_to(path, job, uid):
        return False
    with locked(path):
        if not _belongs_to(path, job, uid):
            return False
        clear(path)
        with suppress(OSError):
            (path / MARKER).unlink()
            (path / LOCK).unlink()
    with suppress(OSError):  # not empty, a mount point or a link
        path.rmdir()
    return True


def owner_of(path: Path) -> Owner | None:
    """Return the job that owns the checkpoint directory `path`, or None if no valid marker file names one."""
    try:
        return msgspec.json.decode((path / MARKER).read_bytes(), type=Owner)
    except (OSError, msgspec.MsgspecError):
        return None


def _written(path: Path) -> list[Path]:
    return [entry for entry in path.iterdir() if WRITTEN_NAMES.fullmatch(entry.name)]


def _belongs_to(path: Path, job: str, uid: str | None) -> bool:
    owner = owner_of(path)
    return owner is not None and owner.job == job and uid in (None, owner.uid)


def _lock(path: Path) -> int:
    deadline = time.monotonic() + _LOCK_TIMEOUT_SECONDS
    while True:
        try:
            path.mkdir(parents=True, exist_ok=True)
            handle = os.open(path / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        except OSError as error:
            raise _path_error(path, f"cannot be written: {error.strerror}") from error
        if _try_lock(handle):
            return handle
        os.close(handle)
        if time.monotonic() > deadline:
            owner = owner_of(path)
            who = f"job {owner.job}" if owner is not None else "another job"
            raise _path_error(
                path,
                f"{who} is running and writes its checkpoints there; stop it first, or choose another "
                "directory",
            )
        time.sleep(0.02)


def _try_lock(handle: int) -> bool:
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:  # no locks on this file system
        return True
    return os.fstat(handle).st_nlink > 0  # otherwise the previous holder deleted the file


def _path_error(path: Path | str, why: str) -> BackupSyncError:
    return BackupSyncError(f"spec.checkpoint.path = {str(path)!r}: {why}")


def check_store(address: str, job: str, *, replace: bool) -> None:
    """Like `check`, for an object store. It has no locks, so only `claims/` keeps running jobs apart."""
    store = ObjectStore(address)
    if names := store.names():
        has_checkpoints = any(WRITTEN_NAMES.fullmatch(name.partition("/")[0]) for name in names)
        admit(address, _store_owner(store), job, overwrites=has_checkpoints and not replace)


def claim_store(address: str, job: str, uid: str) -> None:
    """Mark a location in an object store as this job's, and delete an earlier run's files."""
    store = ObjectStore(address)
    store.write(MARKER, msgspec.json.encode(Owner(job, uid)))
    store.remove(*_written_keys(store))


def delete_from_store(address: str, job: str, uid: str) -> bool:
    """Delete a run's files from an object store if it owns the location, and return whether it does."""
    store = ObjectStore(address)
    if _store_owner(store) != Owner(job, uid):
        return False
    store.remove(*_written_keys(store), MARKER)
    return True


def _written_keys(store: ObjectStore) -> list[str]:
    return [
        name
        for name in store.names()
        if WRITTEN_NAMES.fullmatch(name.partition("/")[0])
        or name.startswith(f"{CLAIMS}/epoch-")
        or name == "trace.jsonl"
    ]


def _store_owner(store: ObjectStore) -> Owner | None:
    try:
        return msgspec.json.decode(store.read(MARKER), type=Owner)
    except msgspec.MsgspecError:
        return None
