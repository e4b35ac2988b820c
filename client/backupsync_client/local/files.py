"""File locks for the state directory, and the ends of its logs."""

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from backupsync.errors import BackupSyncError

with suppress(ImportError):  # the command line also imports this module on Windows
    import fcntl

_LOCK_TIMEOUT_SECONDS = 1.0


def state_directory_error(path: Path, why: str) -> BackupSyncError:
    """Return the error for an unusable state directory, in which local jobs keep their files."""
    return BackupSyncError(
        f"state directory {path}: {why}; choose another with --state-dir or BACKUPSYNC_HOME"
    )


def tail(path: Path, lines: int, limit: int = 64 * 1024) -> str:
    """Return the last `lines` lines of a text file, at most `limit` bytes; empty if it is unreadable."""
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - limit))
            text = file.read().decode("utf-8", errors="replace")
    except OSError:
        return ""
    return "\n".join(text.rstrip().splitlines()[-lines:])


class JobLock:
    """A file lock that `backupsync run` holds while it runs a job, so that no job runs twice at once."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @contextmanager
    def held(self, job: str) -> Iterator[None]:
        """Hold the lock during the block. Raises BackupSyncError if another process holds it."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise state_directory_error(self.path.parent, f"cannot be written: {error.strerror}") from error
        try:
            self._take(handle, job)
            os.ftruncate(handle, 0)
            os.pwrite(handle, str(os.getpid()).encode(), 0)
            yield
        finally:
            os.close(handle)

    def holder(self) -> int | None:
        """Return the pid of the process that holds the job's lock: 0 if it is unknown, None if none does."""
        try:
            handle = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            return None
        try:
            # Shared, so that two readers do not mistake each other for an engine.
            fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            text = os.pread(handle, 32, 0)
            return int(text) if text.isdigit() else 0
        else:
            return None
        finally:
            os.close(handle)

    def _take(self, handle: int, job: str) -> None:
        deadline = time.monotonic() + _LOCK_TIMEOUT_SECONDS
        while True:
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                # Retry briefly, since a reader holds its shared lock only for an instant.
                if time.monotonic() > deadline:
                    raise BackupSyncError(
                        f"job {job} is already running (pid {self.holder()}); watch it with `backupsync "
                        f"status {job} --local`, stop it with Ctrl-C in its terminal, or give this job "
                        "another --name"
                    ) from None
                time.sleep(0.02)
            else:
                return
