"""Lists and downloads the files on a job's volume, such as those that its script has written."""

import filecmp
import io
import os
import re
import sys
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO, Final, NamedTuple

import msgspec

from backupsync import reasons
from backupsync.checkpoints.layout import UID_PATTERN
from backupsync.planner.kube.checkpoint_storage import resume_uid
from backupsync.runtime.working_directory import OWN_DIRECTORY, collision_directory
from backupsync.upload.working_copy import COPY_LOG
from backupsync_client.cluster.checkpoint_volume import (
    CONTAINER,
    FIND_RUNS,
    deleted_job,
    is_deleted,
    place_of,
    pod_with_checkpoints,
)
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.errors import ClusterError, Conflict, Invalid, NotFound
from backupsync_client.cluster.existing_files import DownloadLog, require_replaceable
from backupsync_client.cluster.pod_exec import CommandOutput, Container
from backupsync_client.cluster.pods import is_running, list_pods
from backupsync_client.cluster.types import File, job_of
from backupsync_client.cluster.watch import find_job

_CHUNK: Final = 1 << 20
_INVALID_ON_WINDOWS: Final = re.compile(r'(?i)[\\:*?"<>|]|[. ]$|^(con|prn|aux|nul|com\d|lpt\d)$')
"""Matches the file names that Windows rejects, or reads as another directory, a drive or a device."""
# Runs in the pod. For each file it prints a line of JSON and, if asked to send, the content and a line that
# says whether the file changed meanwhile. Unchanged copies of uploaded files are left out, and so are links
# that leave the directory, as to the program. `which` is "this" directory, the "newest" run below it, or a
# "part" of the job's files, in which a pattern need not match.
FILES_SCRIPT: Final = (
    f"{FIND_RUNS}\nOWN, COPY_LOG, CHUNK = {OWN_DIRECTORY!r}, {COPY_LOG!r}, {_CHUNK}"
    r"""
import fnmatch, json, sys
root, which, action, *wanted = sys.argv[1:]
if which == "newest":
    root = max(find_runs(root).values(), key=os.path.getmtime, default=root)
root, out, names = os.path.realpath(root), sys.stdout.buffer, []
log = os.path.join(root, OWN, COPY_LOG)
copies = set(open(log, errors="replace").read().splitlines()) if os.path.exists(log) else ()
def is_written(name):
    try:
        status = os.lstat(os.path.join(root, name))
    except FileNotFoundError:
        return False
    return json.dumps([name, status.st_size, status.st_mtime_ns]) not in copies
for folder, folders, files in os.walk(root):
    folders[:] = [name for name in folders if name not in (OWN, "lost+found", "__pycache__")]
    for path in (os.path.join(folder, name) for name in files):
        if os.path.isfile(path) and os.path.realpath(path).startswith(root + "/"):
            names.append(os.path.relpath(path, root))
names = list(filter(is_written, names))
def selects(pattern, name):
    pattern = os.path.normpath(pattern)
    exact = pattern == "." or (name + "/").startswith(pattern + "/")
    return exact or fnmatch.fnmatchcase(name, pattern) or fnmatch.fnmatchcase(name, pattern + "/*")
for pattern in wanted if which != "part" else ():
    if not any(selects(pattern, name) for name in names):
        sys.exit(f"{pattern}: no such file; `backupsync files JOB` lists the files that the job has written")
for name in sorted(name for name in names if any(selects(pattern, name) for pattern in wanted or ["."])):
    try:
        file = open(os.path.join(root, name), "rb")
    except FileNotFoundError:  # the script has removed an old checkpoint meanwhile
        continue
    with file:
        before = os.fstat(file.fileno())
        shown = os.fsencode(name).decode(errors="replace")
        header = {"path": shown, "size": before.st_size, "written": before.st_mtime}
        header["directory"] = os.path.basename(root)
        out.write(json.dumps(header).encode() + b"\n")
        if action == "send":
            for start in range(0, before.st_size, CHUNK):
                count = min(CHUNK, before.st_size - start)
                out.write(file.read(count).ljust(count, b"\0"))
            after = os.fstat(file.fileno())
            same = (before.st_size, before.st_mtime_ns) == (after.st_size, after.st_mtime_ns)
            out.write(b"same\n" if same else b"changed\n")
"""
)


class _Origin(msgspec.Struct):
    directory: str = ""


class _Source(NamedTuple):
    """A directory in a running container, and the UID of the run whose files it has."""

    container: Container
    directory: str
    run: str | None
    """None for a deleted job, whose files are in the newest run below the directory."""


class _Request(NamedTuple):
    paths: Sequence[str]
    out: Path | None
    overwrite: bool
    has_several_sources: bool


def read_files(
    connection: Connection,
    name: str,
    paths: Sequence[str],
    out: Path | None,
    image: str | None,
    *,
    overwrite: bool = False,
) -> list[File]:
    """Return a job's files that match `paths` (all if empty), and download them into any `out`."""
    workers = _waiting_workers(connection, name)
    request = _Request(paths, out, overwrite, bool(workers))
    if not workers:
        return _read_volume(connection, name, image, request)
    apart: list[File] = []
    errors = []
    for worker, source in workers.items():  # first, as their pods end soon, and the volume may be unreadable
        try:
            apart += _read(source, request, f"{collision_directory(worker)}/")
        except ClusterError as error:
            errors.append(error)
    run = next(iter(workers.values())).run
    files = _merge(_read_volume(connection, name, image, request), apart, request, run)
    if errors:
        raise errors[0]
    if paths and not files:
        raise NotFound(f"{paths[0]}: no such file; `backupsync files {name}` lists the job's files")
    return files


def _waiting_workers(connection: Connection, name: str) -> dict[int, _Source]:
    """Return, by rank, the workers of a failed job that wait because their files are not on its volume."""
    job = find_job(connection, name)
    if job is None or reasons.FILES_NOT_COPIED not in (
        condition.reason for condition in job_of(job).conditions
    ):
        return {}
    directory = place_of(job).directory
    return {
        replica.rank: _Source(
            Container(connection, pod["metadata"]["name"], replica.role), directory, resume_uid(job)
        )
        for replica, pod in list_pods(connection, connection.namespace, name, job["metadata"]["uid"])
        if replica.role == "worker" and replica.rank and is_running(replica, pod)
    }


def _read_volume(connection: Connection, name: str, image: str | None, request: _Request) -> list[File]:
    job = find_job(connection, name) or deleted_job(connection, name, image)
    place = place_of(job)
    if place.kind == "Store":
        raise Invalid(f"job {name}: has no volume; its files are in {place.directory}")
    run = None if is_deleted(job) else resume_uid(job)
    with pod_with_checkpoints(connection, job, place, image) as container:
        try:
            return _read(_Source(container, place.directory, run), request)
        except ClusterError:
            if container.name == CONTAINER or _is_running(connection, name, container.pod):
                raise
    return _read_volume(connection, name, image, request)  # the pod ended, but its volume may remain


def _read(source: _Source, request: _Request, prefix: str = "") -> list[File]:
    which = "newest" if source.run is None else "this"
    if request.has_several_sources:
        which = "part"
    action = "list" if request.out is None else "send"
    command = ["python3", "-c", FILES_SCRIPT, source.directory, which, action, *request.paths]
    with CommandOutput(source.container, command) as output:
        stream = io.BufferedReader(output, _CHUNK)
        files = list(receive(stream, request.out, source.run, overwrite=request.overwrite, prefix=prefix))
        output.finish()
    return files


def _merge(on_volume: list[File], apart: list[File], request: _Request, run: str | None) -> list[File]:
    """Move the files of waiting workers out of their own directories, as the copy to the volume would.

    A file stays `apart` if its name is taken, and is dropped if an equal file has taken it.
    """
    out = request.out
    saver = None if out is None else _FileSaver(out, request.overwrite)
    files = {file.path: file for file in on_volume}
    folders = {str(parent) for path in files for parent in PurePosixPath(path).parents}
    for file in apart:
        path = file.path.partition("/")[2]
        parents = set(map(str, PurePosixPath(path).parents))
        if path not in files and path not in folders and parents.isdisjoint(files):
            if saver is not None:
                saver.move(file.path, path, run)
            files[path] = msgspec.structs.replace(file, path=path)
            folders |= parents
        elif out is not None and path in files and filecmp.cmp(out / path, out / file.path, shallow=False):
            (out / file.path).unlink()
            files.pop(file.path, None)
        else:
            files[file.path] = file
    if out is not None:
        for folder in {(out / file.path).parent for file in apart}:
            with suppress(OSError):  # it is not empty
                os.removedirs(folder)
    return [files[path] for path in sorted(files)]


def _is_running(connection: Connection, job: str, name: str) -> bool:
    pods = list_pods(connection, connection.namespace, job)
    return any(pod["metadata"]["name"] == name and is_running(replica, pod) for replica, pod in pods)


def receive(
    stream: IO[bytes], out: Path | None, run: str | None = None, *, overwrite: bool = False, prefix: str = ""
) -> Iterator[File]:
    """Yield the files that `FILES_SCRIPT` sends, and save them below `out`; None means a listing.

    `run` defaults to the one after which their directory is named. `prefix` is put before each path.
    """
    saver = None if out is None else _FileSaver(out, overwrite)
    written: dict[str, list[str]] = defaultdict(list)
    skipped = []
    while line := stream.readline():
        try:
            file = msgspec.json.decode(line, type=File, strict=False)
            directory = msgspec.json.decode(line, type=_Origin).directory
        except msgspec.MsgspecError as error:
            raise ClusterError(f"the list of files was truncated: {error}; try again") from error
        file = msgspec.structs.replace(file, path=prefix + file.path)
        similar = written[unicodedata.normalize("NFD", file.path.casefold())]
        if run is None and re.fullmatch(UID_PATTERN, directory):
            run = directory
        if out is None or saver is None:
            yield file
        elif other := next((path for path in similar if _is_same_file(out / path, out / file.path)), None):
            _read_content(stream, file, lambda _chunk: None)
            skipped.append(f"{file.path} would overwrite {other}")
        else:
            yield saver.save(stream, file, run)
            similar.append(file.path)
    if skipped:
        raise ClusterError(
            f"{out}: this file system does not distinguish some names: {', '.join(skipped)}; all other files "
            "were saved, so download each skipped file by its name, with another --out"
        )


def _is_same_file(path: Path, other: Path) -> bool:
    with suppress(OSError):
        return os.path.samestat(path.lstat(), other.lstat())
    return False


def _read_content(stream: IO[bytes], file: File, write: Callable[[bytes], object]) -> bool:
    """Pass one downloaded file's bytes to `write`, and return whether it changed while the pod sent it."""
    for start in range(0, file.size, _CHUNK):
        write(stream.read(min(_CHUNK, file.size - start)))
    if (ending := stream.readline()) not in (b"same\n", b"changed\n"):
        raise ClusterError(f"the download of {file.path} was truncated; try again")
    return ending == b"changed\n"


class _FileSaver:
    def __init__(self, out: Path, overwrite: bool) -> None:
        self._out = out
        self._overwrite = overwrite
        self._log = DownloadLog(out)
        self._created: list[Path] = []

    def save(self, stream: IO[bytes], file: File, run: str | None) -> File:
        """Save the next file. One from the same `run` is replaced once the new one is complete."""
        target = self._out / _checked_path(file)
        part = target.with_name(f".backupsync-{os.getpid()}")
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            try:
                with part.open("wb") as written:
                    changed = _read_content(stream, file, written.write)
                if not os.path.lexists(target):
                    self._created.append(target)
                self._put(part, file.path, run)
            finally:
                part.unlink(missing_ok=True)
        except Conflict:
            # The directory must not mix two runs.
            for created in self._created:
                created.unlink(missing_ok=True)
            raise
        except OSError as error:
            raise _cannot_write(target, error) from error
        return msgspec.structs.replace(file, changed=changed)

    def move(self, saved_path: str, path: str, run: str | None) -> None:
        """Give a saved file another path. Raises Conflict if a file there is not from `run`."""
        try:
            (self._out / path).parent.mkdir(parents=True, exist_ok=True)
            self._put(self._out / saved_path, path, run)
        except OSError as error:
            raise _cannot_write(self._out / path, error) from error

    def _put(self, content: Path, path: str, run: str | None) -> None:
        if not self._overwrite and not self._log.has(path, run):
            require_replaceable(self._out / path, content, run)
        content.replace(self._out / path)
        self._log.add(path, run)


def _cannot_write(target: Path, error: OSError) -> ClusterError:
    return ClusterError(f"cannot write {target}: {error.strerror}; choose another directory")


def _checked_path(file: File) -> PurePosixPath:
    path = PurePosixPath(file.path)
    if path.is_absolute() or ".." in path.parts or not path.parts:
        raise ClusterError(f"the download failed: the pod sent a path outside its directory, {file.path!r}")
    if sys.platform == "win32" and any(map(_INVALID_ON_WINDOWS.search, path.parts)):
        raise ClusterError(
            f"{file.path}: Windows does not allow this name; select the other files, or use WSL"
        )
    return path
