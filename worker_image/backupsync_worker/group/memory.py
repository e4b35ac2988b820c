"""Memory that a worker's processes share. It has no name, so it is gone with the last of them."""

import os
from collections.abc import Sequence
from mmap import mmap
from pathlib import Path

from backupsync.wire.frames import Buffer


class MemoryFile:
    """A file in memory, made before the fork."""

    def __init__(self) -> None:
        self.descriptor = os.memfd_create("backupsync-group")
        self.path = f"/proc/self/fd/{self.descriptor}"
        self._mapped = memoryview(bytearray())

    def put(self, chunks: Sequence[Buffer]) -> None:
        """Write `chunks` one after the other, from the beginning on."""
        size = sum(map(len, chunks))
        if size > len(self._mapped):
            os.ftruncate(self.descriptor, size)
        whole, at = self.view(size), 0
        for chunk in chunks:
            whole[at : at + len(chunk)] = memoryview(chunk).cast("B")
            at += len(chunk)

    def view(self, size: int) -> memoryview:
        """Return its first bytes, without a copy."""
        if size > len(self._mapped):
            self._mapped = memoryview(mmap(self.descriptor, size))
        return self._mapped[:size]

    def text(self) -> str:
        """Return all that was written to it."""
        return Path(self.path).read_text(encoding="utf-8", errors="replace")


class GroupMemory:
    """Parameters as the first process has received them, and where torch.distributed finds its peers."""

    def __init__(self) -> None:
        self.moving, self.frozen, self.store = MemoryFile(), MemoryFile(), MemoryFile()
