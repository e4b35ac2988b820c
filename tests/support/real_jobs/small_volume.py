"""Gives a folder a limited size, which would otherwise need root."""

import errno
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

_BLOCK = 4096


class SmallVolume:
    """The files below `path` are real. A flush fails if they exceed `size`, which a test may change."""

    def __init__(self, path: Path, size: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = path
        self.size = size
        self.reported: int | None = None
        """The size that the file system reports, if it is not `size`, as under a quota."""
        self.refusals = 0
        path.mkdir(parents=True, exist_ok=True)
        self._real_usage = shutil.disk_usage
        self._real_fsync = os.fsync
        monkeypatch.setattr(shutil, "disk_usage", self._disk_usage)
        monkeypatch.setattr(os, "fsync", self._fsync)

    @property
    def used(self) -> int:
        return bytes_on_disk(self.path)

    def fill(self) -> Path:
        """Take all free space with somebody else's file."""
        file = self.path / "other.bin"
        file.write_bytes(bytes((self.size - self.used) // _BLOCK * _BLOCK))
        return file

    def _disk_usage(self, path: Path):
        if not Path(path).is_relative_to(self.path):
            return self._real_usage(path)
        total = self.size if self.reported is None else self.reported
        return SimpleNamespace(total=total, used=self.used, free=max(0, total - self.used))

    def _fsync(self, handle: int) -> None:
        file = Path(f"/proc/self/fd/{handle}").readlink()
        if file.is_relative_to(self.path) and file.is_file() and self.used > self.size:
            self.refusals += 1
            os.ftruncate(handle, 0)
            code = errno.ENOSPC if self.reported is None else errno.EDQUOT
            raise OSError(code, os.strerror(code))
        self._real_fsync(handle)


def bytes_on_disk(path: Path) -> int:
    """Return the size of a file, or of all files below a folder, each in whole blocks."""
    files = [path] if path.is_file() else [file for file in path.rglob("*") if file.is_file()]
    return sum(-(-file.stat().st_size // _BLOCK) * _BLOCK for file in files)


def checkpoints_in(path: Path) -> list[int]:
    """Return the iterations of the checkpoints in a directory."""
    return sorted(int(folder.name.split("-")[1]) for folder in path.glob("checkpoint-*"))
