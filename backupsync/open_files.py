"""How many files a process may have open, and whether that is enough for the workers of a job."""

import resource
import sys
from contextlib import suppress
from typing import Final

from backupsync.errors import BackupSyncError

OWN_FILES: Final = 64
"""What an engine or an aggregator needs whatever its workers: logs, a trace, a checkpoint, HTTP."""


class TooFewFiles(BackupSyncError):  # noqa: N818 -- what is the case
    """The hard limit of open files is too low for so many workers."""


def allowed_files() -> int:
    """How many files this process may have open now."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def allow_all_files() -> None:
    """Raise the soft limit to the hard one: it is 1024 for the sake of `select`, which nothing here uses."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def require_files(workers: int, *, each: int) -> None:
    """See to it that this process may open `each` files for every worker. Raises TooFewFiles."""
    needed = OWN_FILES + each * workers
    if needed > allowed_files():
        allow_all_files()
    if needed > (allowed := allowed_files()):
        raise TooFewFiles(
            f"spec.aggregation: {workers} workers need {needed} open files, and the limit is {allowed} "
            "(ulimit -Hn): raise it (nofile in /etc/security/limits.conf, LimitNOFILE of a service or of a "
            f"node's container runtime), or run at most {max(0, allowed - OWN_FILES) // each} workers"
        )
