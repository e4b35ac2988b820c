"""Tells whether this machine can run a job's processes. The cluster commands also work where it cannot."""

import signal
import sys
from typing import Final

from backupsync.errors import BackupSyncError

NEEDS_LINUX: Final = (
    "local jobs need Linux: use WSL on Windows, or a Linux container or virtual machine on macOS; "
    "`backupsync submit` and the other cluster commands work here"
)


def supports_local_jobs() -> bool:
    """Whether `backupsync run` can run a job here, which needs Linux with SIGKILL and `sigwaitinfo`."""
    return sys.platform == "linux" and all(hasattr(signal, name) for name in ("SIGKILL", "sigwaitinfo"))


def require_linux() -> None:
    """Raise BackupSyncError unless this is a Linux system on which `backupsync run` can run a job."""
    if not supports_local_jobs():
        raise BackupSyncError(NEEDS_LINUX)
