"""The socket directory and TCP port that a local run reserves."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import exists

MAX_DIRECTORY_BYTES: Final = 70
"""A socket's path has at most 107 bytes (unix(7)), and multiprocessing appends 33."""


def directory_for_sockets() -> str:
    """Return a writable temporary directory that is short enough for sockets. Raises BackupSyncError."""
    places = ["/tmp", "/var/tmp", os.environ.get("XDG_RUNTIME_DIR", ""), "/dev/shm"]  # noqa: S108
    with suppress(FileNotFoundError):  # Python found no writable one
        places.insert(0, tempfile.gettempdir())
    for place in places:
        if place and len(os.fsencode(place)) <= MAX_DIRECTORY_BYTES:
            with suppress(OSError):
                os.rmdir(tempfile.mkdtemp(dir=place))  # noqa: PTH106
                return place
    raise BackupSyncError(
        f"TMPDIR = {os.environ.get('TMPDIR')}: no usable directory for sockets; set it to a writable "
        f"directory whose path has at most {MAX_DIRECTORY_BYTES} bytes"
    )


def remove_on_close(path: Path | str) -> int:
    """Return a file descriptor whose closing removes the directory `path`, even after a `kill -9`."""
    reader, writer = os.pipe()
    with suppress(OSError):  # no shell: the job's next run cleans up
        subprocess.run(  # noqa: S603 -- the path is an argument, not part of the script
            ["/bin/sh", "-c", 'exec 3<&0; (read _ <&3; rm -rf -- "$0") &', path],
            stdin=reader,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
            check=False,
        )
    os.close(reader)
    return writer


@contextmanager
def temporary_directory() -> Iterator[Path]:
    """Yield a private directory that suits sockets, and is removed even if this process is killed."""
    path = Path(tempfile.mkdtemp(prefix="backupsync-", dir=directory_for_sockets()))
    guard = remove_on_close(path)
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
        os.close(guard)


@contextmanager
def runtime_directory(note: Path) -> Iterator[Path]:
    """Yield a `temporary_directory`, and record it in `note`, from which a leftover is removed."""
    if exists(note):
        shutil.rmtree(note.read_text(encoding="utf-8"), ignore_errors=True)
    try:
        with temporary_directory() as path:
            note.write_text(str(path), encoding="utf-8")
            yield path
    finally:
        note.unlink(missing_ok=True)


@contextmanager
def reserved_free_port() -> Iterator[int]:
    """Reserve any free port for processes that listen on it later."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("", 0))
        yield holder.getsockname()[1]


@contextmanager
def reserved_port(port: int, *, any_other: bool) -> Iterator[int]:
    """Reserve the aggregator's TCP `port` unless it is 0, or `any_other` if it is taken, and yield it."""
    candidates = [port] if port else []
    if port and any_other:
        candidates.append(0)  # the kernel then chooses a free port
    with socket.socket() as holder:
        # This socket never listens, so the aggregator can.
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        for wanted in candidates:
            with suppress(OSError):
                holder.bind(("127.0.0.1", wanted))
                port = holder.getsockname()[1]
                break
        yield port
