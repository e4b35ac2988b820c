"""Copies an uploaded project into a script's working directory, but never over what the job has written.

Each copy is logged with its size and modification time before it gets its name. A file that matches the log
is therefore an unchanged copy, even after an interrupted start, and any other file is the job's.
"""

import ctypes
import filecmp
import hashlib
import json
import os
import secrets
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Final

from backupsync.runtime.file_status import exists, is_dir, is_file, is_symlink

COPY_LOG: Final = "uploaded.log"
"""The log of the copies, with a file's path, size and modification time in each line of JSON."""
_VERSION: Final = "uploaded.version"
"""The file that identifies the upload that was last copied completely."""
_AGE_SECONDS: Final = 2
"""A copy's time is set back by this, so that a later write shows even with coarse timestamps."""


def copy_project(project: Path, records: Path, upload: str) -> None:
    """Copy each `upload` once into the parent of `records`, which holds the log. Raises OSError."""
    import fcntl  # noqa: PLC0415  the client imports this module on Windows too

    version = upload + _config_map_digest(project)
    marker = records / _VERSION
    with (records / COPY_LOG).open("a+", encoding="ascii", errors="replace") as log:
        with suppress(OSError):  # without locks, the workers of a DDP job make the same copies
            fcntl.flock(log, fcntl.LOCK_EX)
        if exists(marker) and marker.read_bytes() == version.encode():
            return
        marker.unlink(missing_ok=True)
        _update(project, records, log)
        if sys.platform == "linux":  # the marker must not survive a node's crash without the files
            ctypes.CDLL(None).syncfs(log.fileno())
        marker.write_bytes(version.encode())


def written_files(records: Path) -> list[str]:
    """Return the relative paths that the job has added or changed in its working copy. Raises OSError."""
    with (records / COPY_LOG).open(encoding="ascii", errors="replace") as log:
        unchanged = _unchanged_copies(records.parent, log)
    paths = (Path(folder, name) for folder, _, files in os.walk(records.parent) for name in files)
    written = (path for path in paths if path.parent.name not in (records.name, "__pycache__"))
    return sorted({str(path.relative_to(records.parent)) for path in written} - unchanged)


def _update(project: Path, records: Path, log: IO[str]) -> None:
    directory = records.parent
    sources = dict(_walk(project))
    unchanged = _unchanged_copies(directory, log)
    for name in unchanged:
        if name not in sources or is_dir(sources[name]):
            (directory / name).unlink(missing_ok=True)
            with suppress(OSError):  # an empty directory could still be imported as a package
                os.removedirs((directory / name).parent)
    for name, source in sources.items():
        target = directory / name
        if is_symlink(target) and target.readlink() == source:  # as earlier versions left it
            target.unlink()
        if not is_dir(target.parent):
            continue
        if is_dir(source):
            _create_directory(source, target)
        elif name in unchanged or not os.path.lexists(target):
            _copy(source, name, records, log)
        elif not (is_file(target) and filecmp.cmp(source, target, shallow=False)):
            sys.stderr.write(
                f"backupsync: keeping {name!r} as the job wrote it, instead of the uploaded file\n"
            )


def _create_directory(source: Path, target: Path) -> None:
    with suppress(FileExistsError):
        if source.is_mount():  # another volume is not copied
            target.symlink_to(source)
        else:
            target.mkdir()


def _copy(source: Path, name: str, records: Path, log: IO[str]) -> None:
    part = records / f"{secrets.token_hex(8)}.part"
    try:
        shutil.copyfile(source, part)
        with suppress(OSError):  # some network file systems support neither
            is_executable = source.stat().st_mode & 0o100
            part.chmod(0o775 if is_executable else 0o664)
            backdated = time.time() - _AGE_SECONDS
            os.utime(part, (backdated, backdated))
        log.write(f"\n{_log_line(name, part)}")  # an interrupted start may have left half a line
        log.flush()
        part.replace(records.parent / name)
    finally:
        part.unlink(missing_ok=True)


def _log_line(name: str, file: Path) -> str:
    status = file.lstat()
    return json.dumps([name, status.st_size, status.st_mtime_ns])


def _unchanged_copies(directory: Path, log: IO[str]) -> set[str]:
    log.seek(0)
    names = set()
    for line in log.read().splitlines():
        with suppress(OSError, ValueError):
            name = json.loads(line)[0]
            if line == _log_line(name, directory / name):
                names.add(name)
    return names


def _walk(directory: Path, prefix: str = "") -> Iterator[tuple[str, Path]]:
    """Yield the relative and the full path of each entry, parents first, without entering other volumes."""
    is_config_map = _is_config_map(directory)
    for entry in sorted(directory.iterdir()):
        if not (is_config_map and entry.name.startswith("..")):
            yield prefix + entry.name, entry
            if is_dir(entry) and not entry.is_mount():
                yield from _walk(entry, f"{prefix}{entry.name}/")


def _is_config_map(directory: Path) -> bool:
    return is_symlink(directory / "..data")


def _config_map_digest(project: Path) -> str:
    """Return a hash of `project` if it is a ConfigMap, which can be edited during a job; else ""."""
    if not _is_config_map(project):
        return ""
    files = [(name, file.read_bytes()) for name, file in _walk(project) if is_file(file)]
    return hashlib.sha256(ascii(files).encode()).hexdigest()
