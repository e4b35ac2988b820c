"""Shared memory through which processes on one Linux host exchange tensors.

The aggregator creates it and sends its location as a `Region`, and a worker maps it. It has no file name, so
a killed process leaves nothing behind. Its size is sealed, so pages cannot vanish under a reader.
"""

import ctypes
import fcntl
import itertools
import mmap
import os
import weakref
from typing import Final

from backupsync.protocol.wire.messages import Region

# Python from conda-forge is built for an old glibc, and lacks `os.memfd_create` and these constants of Linux.
_MFD_CLOEXEC: Final = 0x1
_MFD_ALLOW_SEALING: Final = 0x2
_F_ADD_SEALS: Final = 1033
_SIZE_SEALS: Final = 0x7  # F_SEAL_SEAL, F_SEAL_SHRINK and F_SEAL_GROW
_numbers = itertools.count(1)
_MAP_FIXED: Final = 0x10
_FAILED: Final = ctypes.c_void_p(-1).value


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new anonymous file in memory. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor: int = libc.memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if descriptor < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return descriptor


class SharedMemory:
    """`size` zeroed bytes that other processes can map. They are freed when the last user is gone."""

    def __init__(self, size: int) -> None:
        """Create `size` bytes of shared memory. Raises OSError if memory or file descriptors run out."""
        descriptor = create_memory_file("backupsync")
        weakref.finalize(self, os.close, descriptor)
        os.ftruncate(descriptor, size)
        fcntl.fcntl(descriptor, _F_ADD_SEALS, _SIZE_SEALS)
        self.data = mmap.mmap(descriptor, size)
        """This process's mapping of the shared memory, which stays valid while any view of it exists."""
        self.given_up = False
        """Set if a process that can no longer be reached may still read it, so that it is never reused."""
        self.region: Final = Region(f"/proc/{os.getpid()}/fd/{descriptor}", next(_numbers), size)
        """The handle with which another process on this host maps the shared memory."""


class ReadOnlyMapping(mmap.mmap):
    """A read-only mapping of another process's memory."""

    descriptor: int

    def map_at(self, address: int) -> None:
        """Map this shared memory a second time, copy-on-write, at `address`. Raises OSError.

        That replaces whatever is mapped there, which must be a private mapping of the caller's. Writes there
        are invisible to other processes, and are lost with the next mapping at that address.
        """
        libc_mmap = ctypes.CDLL(None, use_errno=True).mmap
        libc_mmap.restype = ctypes.c_void_p
        libc_mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
        protection = mmap.PROT_READ | mmap.PROT_WRITE
        flags = mmap.MAP_PRIVATE | _MAP_FIXED
        if libc_mmap(address, len(self), protection, flags, self.descriptor, 0) == _FAILED:
            error = ctypes.get_errno()
            raise OSError(error, f"cannot map {len(self)} bytes of shared memory: {os.strerror(error)}")


def map_writable(region: Region) -> mmap.mmap:
    """Map another process's memory for writing. Raises OSError, also if its size differs."""
    descriptor = _open(region, os.O_RDWR)
    try:
        return mmap.mmap(descriptor, region.size)
    finally:
        os.close(descriptor)


def map_readable(region: Region) -> ReadOnlyMapping:
    """Map another process's memory for reading. Raises OSError, also if its size differs."""
    descriptor = _open(region, os.O_RDONLY)
    try:
        mapping = ReadOnlyMapping(descriptor, region.size, mmap.MAP_SHARED, mmap.PROT_READ)
    except OSError:
        os.close(descriptor)
        raise
    weakref.finalize(mapping, os.close, descriptor)
    mapping.descriptor = descriptor
    return mapping


def _open(region: Region, flags: int) -> int:
    descriptor = os.open(region.path, flags | os.O_CLOEXEC)
    size = os.fstat(descriptor).st_size
    if size != region.size:
        os.close(descriptor)
        raise OSError(
            f"the shared memory file {region.path} has {size} bytes, not the expected {region.size}"
        )
    return descriptor
