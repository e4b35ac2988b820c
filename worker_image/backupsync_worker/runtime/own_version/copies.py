"""The directory in which all workers of a DDP job keep the first version of each of the program's files."""

import hashlib
import os
import shutil
from contextlib import suppress
from pathlib import Path

from backupsync.runtime.file_status import exists


class Copies:
    """Stores contents by a kind, such as "source", and a file's name. The first to store one fixes it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def remove_earlier(self) -> None:
        """Remove the directories beside this one, which the job has used before it was resumed."""
        for other in self._directory.parent.iterdir():
            if other != self._directory:
                shutil.rmtree(other, ignore_errors=True)

    def has(self, kind: str, name: str) -> bool:
        """Whether anything is stored for the name."""
        return exists(self._file(kind, name))

    def read(self, kind: str, name: str) -> bytes | None:
        """Return what is stored for the name, or None. Raises OSError."""
        try:
            return self._file(kind, name).read_bytes()
        except FileNotFoundError:
            return None

    def keep(self, kind: str, name: str, content: bytes = b"") -> bytes:
        """Store `content` unless the name has one already, and return the one that counts. Raises OSError."""
        if not self.has(kind, name):
            with suppress(OSError):  # a full disk must not end a job that trains
                self._create(self._file(kind, name), content)
        kept = self.read(kind, name)
        return content if kept is None else kept

    def _create(self, file: Path, content: bytes) -> None:
        part = self._directory / f"{os.urandom(8).hex()}.part"
        try:
            part.write_bytes(content)
            try:
                os.link(part, file)  # unlike a rename, it never replaces another rank's copy
            except OSError:
                if not exists(file):  # the file system has no hard links
                    part.replace(file)
        finally:
            part.unlink(missing_ok=True)

    def _file(self, kind: str, name: str) -> Path:
        return self._directory / f"{hashlib.sha256(os.fsencode(name)).hexdigest()}.{kind}"
