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
    """Whether this is Linux, with the signal handling that supervises a job's processes."""
    return sys.platform == "linux" and all(hasattr(signal, name) for name in ("SIGKILL", "sigwaitinfo"))


def require_linux() -> None:
    """Raise BackupSyncError unless local jobs can run here."""
    if not supports_local_jobs():
        raise BackupSyncError(NEEDS_LINUX)
