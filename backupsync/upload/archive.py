"""Receives, downloads and unpacks a project's archive. Only an archive with the right SHA-256 is used."""

import hashlib
import shutil
import sys
import tarfile
import tempfile
import time
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import IO, Final

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.auth import derive_key
from backupsync.runtime.atomic_files import replacing
from backupsync.runtime.file_status import exists

ROUTE: Final = "/project"
"""The HTTP path at which the aggregator serves the archive of the user's uploaded project."""
IDLE_SECONDS: Final = 600.0
_CHUNK_BYTES: Final = 1 << 20
_REMEDY: Final = "submit the job again, with --resume to continue from its latest checkpoint"


def project_token(key: bytes) -> str:
    """Return the bearer token for downloading the uploaded project, derived from the job's secret `key`."""
    return derive_key(key, "project").hex()


def receive(stream: IO[bytes], file: Path, sha256: str, size: int) -> None:
    """Store an archive of `size` bytes as `file`, or raise BackupSyncError if its SHA-256 differs."""
    file.parent.mkdir(exist_ok=True)
    for earlier in set(file.parent.iterdir()) - {file}:  # of earlier jobs and interrupted uploads
        earlier.unlink(missing_ok=True)
    with replacing(file, durable=True) as written:
        while chunk := stream.read(min(_CHUNK_BYTES, size - written.tell())):
            written.write(chunk)
        _verify(written, sha256)


def wait_for(file: Path, idle_seconds: float = IDLE_SECONDS) -> None:
    """Wait for another process to store `file`. Raises BackupSyncError if no data arrives for too long."""
    received_bytes = 0
    grown_at = time.monotonic()
    while not exists(file):
        with suppress(FileNotFoundError):
            size = sum(part.stat().st_size for part in file.parent.iterdir())
            if size != received_bytes:
                received_bytes = size
                grown_at = time.monotonic()
        if time.monotonic() - grown_at > idle_seconds:
            raise BackupSyncError(f"`backupsync submit` has sent nothing for {idle_seconds:g} s; {_REMEDY}")
        time.sleep(0.2)


def fetch(address: str, key: bytes, sha256: str, directory: Path) -> None:
    """Download and unpack the project from the aggregator at HOST:PORT, retrying until it answers.

    Raises BackupSyncError if it does not have the project, or the archive is wrong or unsafe.
    """
    reported = ""
    while True:
        with tempfile.TemporaryFile(dir=directory) as file:
            problem = _download(address, key, file)
            if not problem:
                unpack(file, sha256, directory)
                return
        if problem != reported:
            sys.stderr.write(f"waiting for the project from the aggregator at {address}: {problem}\n")
            reported = problem
        time.sleep(1)


def _download(address: str, key: bytes, file: IO[bytes]) -> str:
    """Download the archive, and return any problem that is worth a retry. Raises BackupSyncError."""
    with closing(HTTPConnection(address, timeout=30)) as connection:
        try:
            connection.request("GET", ROUTE, headers={"Authorization": f"Bearer {project_token(key)}"})
            response = connection.getresponse()
        except (OSError, HTTPException) as error:
            return str(error) or type(error).__name__
        with response:
            if response.status == HTTPStatus.NOT_FOUND:
                raise BackupSyncError(
                    "the aggregator does not have the uploaded project, because it was removed from the "
                    f"volume; {_REMEDY}"
                )
            if response.status != HTTPStatus.OK:  # the address may still be that of an earlier job
                return f"{response.status} {response.reason}"
            with suppress(ConnectionError, TimeoutError, HTTPException):
                shutil.copyfileobj(response, file, _CHUNK_BYTES)
            return "the download was interrupted" if response.length else ""


def unpack(file: IO[bytes], sha256: str, directory: Path) -> None:
    """Unpack an archive. Raises BackupSyncError for another hash, or an entry that is not safe."""
    _verify(file, sha256)
    with tarfile.open(fileobj=file, mode="r:gz") as archive:
        for member in archive:
            path = Path(member.name)
            if path.is_absolute() or ".." in path.parts or not (member.isfile() or member.isdir()):
                raise BackupSyncError(f"{member.name!r} in the archive is not a file inside the project")
            target = directory / path
            folder = target if member.isdir() else target.parent
            folder.mkdir(parents=True, exist_ok=True)
            if content := archive.extractfile(member):
                with target.open("wb") as written:
                    shutil.copyfileobj(content, written, _CHUNK_BYTES)
                target.chmod(member.mode & 0o755)


def _verify(file: IO[bytes], sha256: str) -> None:
    file.seek(0)
    digest = hashlib.file_digest(file, "sha256")  # type: ignore[call-overload]
    file.seek(0)
    if digest.hexdigest() != sha256:
        raise BackupSyncError(
            f"spec.program.archive.sha256 = {sha256}: the archive is incomplete or was changed; {_REMEDY}"
        )
