"""What a script has written to a worker's working directory, and where another worker's file belongs in it.

A file that has not changed since before the script started is the program's, or an earlier run's. It is not
offered to worker 0. In worker 0 it gives way to another worker's file, as it would in a shared directory.
Otherwise a job that is run again would keep the old parts of a distributed checkpoint beside the new ones.
"""

import hashlib
import itertools
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from backupsync.runtime.file_status import is_dir, is_symlink
from backupsync.runtime.working_directory import OWN_DIRECTORY, collision_directory

_NOT_COPIED: Final = frozenset({OWN_DIRECTORY, "__pycache__"})


class Entry(Struct, frozen=True):
    """A file or a symbolic link that a script has written. Names are relative to the working directory."""

    name: str
    size: int = 0
    sha256: str = ""
    is_executable: bool = False
    link_target: str = ""  # empty for a file

    def __post_init__(self) -> None:
        for name in (self.name, self.link_target or self.name):
            if not _is_inside(name):
                raise ValueError(f"{name!r} is not a name inside the working directory")


class Offer(Struct):
    """All that a worker's script has written."""

    entries: list[Entry]
    problems: list[str]  # the errors of what could not be read


class _Version(NamedTuple):
    """What changes when a file is written or replaced."""

    inode: int
    size: int
    modified_ns: int


class WorkingFiles:
    """The files in a worker's working directory. Create it before the script starts."""

    def __init__(self, directory: Path) -> None:
        self.root = directory.resolve()
        self._earlier = {name: _version(self.root / name) for name in self._names(lambda _: None)}
        self._digests: dict[tuple[str, _Version | None], str] = {}

    def offer(self) -> Offer:
        """Return what the script has written, without special files and links that leave the directory."""
        offer = Offer([], [])
        for name in sorted(self._names(lambda error: offer.problems.append(str(error)))):
            try:
                if not self._is_earlier(name) and (entry := self._describe(name)):
                    offer.entries.append(entry)
            except OSError as error:
                offer.problems.append(str(error))
        return offer

    def make_room(self, entry: Entry, name: str) -> None:
        """Remove the file `name` if it is from before the script started, and differs from `entry`."""
        if not (self._has_plain_parents(name) and self._is_earlier(name)):
            return
        del self._earlier[name]
        if self.has(entry, name):
            os.utime(self.root / name, follow_symlinks=False)  # `get-files` omits an untouched uploaded file
        else:
            (self.root / name).unlink()

    def choose_name(self, entry: Entry, worker: int) -> str:
        """Return the first name for the `entry` of `worker` that is free, or already has its content."""
        directory = collision_directory(worker)
        numbered = (f"{directory}-{number}/{entry.name}" for number in itertools.count(2))
        names = itertools.chain((entry.name, f"{directory}/{entry.name}"), numbered)
        return next(name for name in names if self._claim(entry, name))

    def has(self, entry: Entry, name: str) -> bool:
        """Whether the file or link `name` exists with the content of `entry`."""
        version = _version(self.root / name)
        if version is None or not (entry.link_target or version.size == entry.size):
            return False
        own = self._describe(name)
        return own is not None and (own.sha256, own.link_target) == (entry.sha256, entry.link_target)

    def store(self, entry: Entry, name: str, chunks: Iterable[bytes]) -> None:
        """Write the content of the file `entry`, which gets the free `name` once it is whole and durable."""
        part = self.root / OWN_DIRECTORY / "copy.part"
        part.parent.mkdir(exist_ok=True)
        part.unlink(missing_ok=True)
        digest = hashlib.sha256()
        try:
            mode = 0o777 if entry.is_executable else 0o666
            with os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                for chunk in chunks:
                    digest.update(chunk)
                    file.write(chunk)
                file.flush()
                os.fsync(file.fileno())
            if digest.hexdigest() != entry.sha256:
                raise ValueError(f"{entry.name!r} has changed during the copy")
            part.replace(self._with_parents(name))
            self._digests[name, _version(self.root / name)] = entry.sha256
        finally:
            part.unlink(missing_ok=True)

    def link(self, entry: Entry, name: str) -> None:
        """Create the symbolic link `entry` under the free `name`."""
        path = self._with_parents(name)
        path.symlink_to(os.path.relpath(self.root / entry.link_target, path.parent))

    def sync(self, names: Iterable[str]) -> None:
        """Make the names of new files survive a crash of the node."""
        for directory in {parent for name in names for parent in Path(name).parents}:
            descriptor = os.open(self.root / directory, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def _names(self, on_error: Callable[[OSError], None]) -> Iterator[str]:
        """Yield the names of all but directories, without following a link or entering another volume."""
        for folder, folders, files in os.walk(self.root, onerror=on_error):
            links = [name for name in folders if is_symlink(Path(folder, name))]
            folders[:] = [
                name for name in folders if name not in _NOT_COPIED and not Path(folder, name).is_mount()
            ]
            yield from (str(Path(folder, name).relative_to(self.root)) for name in (*files, *links))

    def _is_earlier(self, name: str) -> bool:
        earlier = self._earlier.get(name)
        return earlier is not None and earlier == _version(self.root / name)

    def _describe(self, name: str) -> Entry | None:
        path = self.root / name
        status = path.lstat()
        if not _is_inside(name):
            return None
        if stat.S_ISLNK(status.st_mode):
            target = os.path.relpath(os.path.realpath(path), self.root)
            return Entry(name, link_target=target) if _is_inside(target) else None
        if not stat.S_ISREG(status.st_mode):
            return None
        return Entry(name, status.st_size, self._digest(name), bool(status.st_mode & stat.S_IXUSR))

    def _digest(self, name: str) -> str:
        key = (name, _version(self.root / name))
        if key not in self._digests:
            with (self.root / name).open("rb") as file:
                self._digests[key] = hashlib.file_digest(file, "sha256").hexdigest()
        return self._digests[key]

    def _claim(self, entry: Entry, name: str) -> bool:
        self.make_room(entry, name)
        if not self._has_plain_parents(name):
            return False
        return _version(self.root / name) is None or self.has(entry, name)

    def _has_plain_parents(self, name: str) -> bool:
        """Whether no parent of `name` is a file, or a link, which might lead out of the directory."""
        parents = (self.root / parent for parent in reversed(Path(name).parents))
        return all(_version(path) is None or (is_dir(path) and not is_symlink(path)) for path in parents)

    def _with_parents(self, name: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        return path


def _is_inside(name: str) -> bool:
    return {"", ".", "..", OWN_DIRECTORY}.isdisjoint(name.split("/"))


def _version(path: Path) -> _Version | None:
    try:
        status = path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return _Version(status.st_ino, status.st_size, status.st_mtime_ns)
