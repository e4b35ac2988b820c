"""Tunes glibc's allocator to reuse freed memory. With another C library, it does nothing.

By default glibc returns large blocks to the kernel at once, so every iteration's gradients land in new pages.
The page faults took half of a worker's time on a model with 25 M parameters and little compute.
"""

import ctypes
import os
from contextlib import suppress
from typing import Final

# The numbers of mallopt's parameters, from malloc.h.
_TRIM_THRESHOLD: Final = -1
_MMAP_THRESHOLD: Final = -3
_ARENA_MAX: Final = -8
_INITIAL_THRESHOLD: Final = 128 << 10
"""glibc's initial mmap threshold in bytes, which grows dynamically unless it is set."""
_LARGE_THRESHOLD: Final = 1 << 30
_OLD_GLIBC_MAX_THRESHOLD: Final = 32 << 20


def prepare_for_torch() -> None:
    """Apply the memory allocator settings that only work before torch is imported.

    Use one arena for all threads. Otherwise ZeroMQ's receive buffers get their own, and glibc releases empty
    arenas regardless of the thresholds. It also reuses arenas of torch's threads, even from before a fork.

    Enable torch's huge pages, which align large tensors to pages. With 64-byte alignment, glibc before 2.38
    fragments the heap, and backward touches new memory for a hundred iterations.
    """
    _set(_ARENA_MAX, 1)
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")


def release_freed_memory() -> None:
    """Release large blocks as soon as they are freed, until `keep_freed_memory` is called.

    Call this before start-up allocations such as the initial parameters. They would leave holes in the heap,
    and gradients would then move between the holes instead of staying in the CPU cache.
    """
    _set(_MMAP_THRESHOLD, _INITIAL_THRESHOLD)


def keep_freed_memory() -> None:
    """Make malloc keep freed blocks of up to 1 GiB (32 MiB in older glibc) for reuse, to avoid page faults.

    Call this after the start-up allocations.
    """
    if not _set(_MMAP_THRESHOLD, _LARGE_THRESHOLD):
        _set(_MMAP_THRESHOLD, _OLD_GLIBC_MAX_THRESHOLD)
    _set(_TRIM_THRESHOLD, _LARGE_THRESHOLD)


def trim_memory() -> None:
    """Return all currently free memory to the kernel, once."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)


def _set(parameter: int, value: int) -> bool:
    try:
        return bool(ctypes.CDLL(None).mallopt(parameter, value))
    except (OSError, AttributeError):
        return False
