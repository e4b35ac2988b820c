"""Finds out why NCCL cannot use the RDMA devices that a worker has.

Without them NCCL uses TCP, and says so only with NCCL_DEBUG=INFO. Only DDP jobs use NCCL between machines.
This module does not import torch, because a script may first set variables for it.
"""

import errno
import mmap
import os
import resource
import subprocess
import sys
from pathlib import Path
from typing import Final

from backupsync import reasons
from backupsync.reasons import Remark
from backupsync_worker.runtime.device_access import DeviceProblem, find_access_problem

_DEVICE_DIRECTORY: Final = Path("/dev/infiniband")
_LIBRARY: Final = "libibverbs.so.1"
_NEEDED_LOCKED_BYTES: Final = 2**30
"""NCCL locks several MiB for each channel and peer, and its manual asks for no limit at all. This is well
above the usual defaults, from 64 KiB to 64 MiB, and below a limit that was raised for RDMA."""
_TOO_FEW_LOCKED_BYTES: Final = 16 * 2**20
"""Below this limit, as with systemd's default of 8 MiB, NCCL fails when it registers its first buffers."""
_MAP_LOCKED: Final = 0x2000
"""The value of Linux's `mmap` flag MAP_LOCKED on amd64 and arm64, which Python's mmap module lacks."""
_NO_LIBRARY: Final = "no library"
_COUNT_DEVICES: Final = f"""
import ctypes
try:
    library = ctypes.CDLL({_LIBRARY!r})
except OSError:
    print({_NO_LIBRARY!r})
else:
    count = ctypes.c_int()
    library.ibv_get_device_list(ctypes.byref(count))
    print(count.value)
"""
"""It runs in another process, as libibverbs reads its variables once, and the script may still set some."""
_COUNT_SECONDS: Final = 10.0
"""A driver that does not answer must not keep the script from starting."""


def rdma_warning(where: str) -> Remark | None:
    """Return a warning that lists what keeps NCCL from using this machine's RDMA devices, or None."""
    devices = _devices()
    if not devices or _is_turned_off():
        return None
    access = find_access_problem(devices)
    # The library leaves out the devices that it may not open.
    problems = [p for p in (access, _library_problem(expects_devices=not access), _locking_problem()) if p]
    if not problems:
        return None
    causes = "; ".join(problem.cause for problem in problems)
    remedies = "; ".join(problem.remedy for problem in problems)
    return Remark(
        reasons.RDMA_UNUSABLE,
        f"{where} has RDMA devices, but NCCL may use TCP instead, or fail: {causes}",
        f"{remedies}. To use TCP on purpose, set NCCL_IB_DISABLE=1",
    )


def use_tcp_if_rdma_must_fail() -> None:
    """Disable RDMA if too little memory can be locked, since NCCL would choose it and then fail."""
    if _devices() and not _can_lock(_TOO_FEW_LOCKED_BYTES):
        os.environ.setdefault("NCCL_IB_DISABLE", "1")


def _devices() -> list[Path]:
    return sorted(_DEVICE_DIRECTORY.glob("uverbs*"))


def _is_turned_off() -> bool:
    return os.environ.get("NCCL_IB_DISABLE") == "1" or os.environ.get("NCCL_NET", "").lower() == "socket"


def _library_problem(*, expects_devices: bool) -> DeviceProblem | None:
    command = [sys.executable, "-I", "-S", "-c", _COUNT_DEVICES]
    try:
        result = subprocess.run(command, capture_output=True, timeout=_COUNT_SECONDS, check=False)  # noqa: S603
    except (OSError, subprocess.TimeoutExpired):
        return None
    answer = result.stdout.decode(errors="replace").strip()
    if answer == _NO_LIBRARY:
        return DeviceProblem(
            f"{_LIBRARY} cannot be loaded", "install the packages libibverbs1 and ibverbs-providers"
        )
    if answer == "0" and expects_devices:
        return DeviceProblem(
            f"{_LIBRARY} finds no device", "install ibverbs-providers, or the driver of the adapter's vendor"
        )
    return None


def _locking_problem() -> DeviceProblem | None:
    if _can_lock(_NEEDED_LOCKED_BYTES):
        return None
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    return DeviceProblem(
        f"user {os.getuid()} may lock only {limit_bytes // 1024:,} KiB of memory",
        "give the container runAsUser: 0 and the capability IPC_LOCK, or remove the machine's limit on "
        "locked memory (ulimit -l)",
    )


def _can_lock(size_bytes: int) -> bool:
    try:
        # Only the kernel knows whether IPC_LOCK is in effect. A mapping without access takes no memory.
        mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | _MAP_LOCKED, prot=0).close()
    except OSError as error:
        return error.errno not in (errno.EAGAIN, errno.EPERM)
    return True
