"""Observes a rank that has `BACKUPSYNC_OBSERVE` set, without a change to its script.

torch has no entry point for this, so the wheel's `backupsync-startup.pth` calls `install()` when Python
starts. Every program pays for that, which is why this package imports only modules that are loaded by then.
"""

import os


def install() -> None:
    """If `BACKUPSYNC_OBSERVE` is set, arrange to measure the script's training once torch is imported."""
    if "BACKUPSYNC_OBSERVE" in os.environ:
        from backupsync_startup.observation import observe_after_import  # noqa: PLC0415

        observe_after_import()
