"""Observes a rank that has `BACKUPSYNC_OBSERVE` set, without a change to its script.

torch has no entry point for this, so the wheel's `backupsync-startup.pth` calls `install()` when Python
starts. Every program pays for that, which is why this package imports only modules that are loaded by then.
"""

import os
import sys


def install() -> None:
    """Arrange the observation, and the job's version of the code in a child process of a DDP job's rank."""
    if "BACKUPSYNC_OWN_VERSION" in os.environ and _is_multiprocessing_child():
        from backupsync_worker.runtime.own_version.program import start_in_child  # noqa: PLC0415

        start_in_child()
    else:  # another program runs the current code, and so must its children
        os.environ.pop("BACKUPSYNC_OWN_VERSION", None)
    if "BACKUPSYNC_OBSERVE" in os.environ:
        from backupsync_startup.observation import observe_after_import  # noqa: PLC0415

        observe_after_import()


def _is_multiprocessing_child() -> bool:
    command = " ".join(sys.orig_argv)
    return "from multiprocessing.spawn " in command or "from multiprocessing.forkserver " in command
