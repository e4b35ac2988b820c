"""Lets the pod of a DDP worker end as `Completed` when its script was stopped without an error.

Such a process exits with RESTART, because 0 means that the script has finished. kubectl shows every code but
0 as `Error`, so the container exits with 0 and a termination message from which the operator restores it.
"""

import os
from collections.abc import Mapping
from typing import Final

from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import STOPPED_WITH_OTHERS, message_path

VARIABLE: Final = "BACKUPSYNC_EXIT_ZERO_ON_STOP"
"""The environment variable that lets a container exit with 0 instead of RESTART (75) when its script was
stopped without an error. The operator sets it, and restores the real code from the termination message."""
UNFINISHED: Final = "the script was stopped before it had finished"
"""Starts the termination message of a container that exits with 0 although its script was stopped early.
Operators and images of different versions rely on these words."""


def container_exit_code(code: int, environment: Mapping[str, str] = os.environ) -> int:
    """Return the container's exit code: 0 if the script was stopped without an error, else `code`.

    The pod then shows as Completed. Only the code RESTART (75) is converted, and only if the operator has
    allowed that through `VARIABLE`, the process has reported no error, and the stop could be recorded in the
    termination message.
    """
    if code != Exit.RESTART or not environment.get(VARIABLE):
        return code
    try:
        with message_path(environment).open("r+", encoding="utf-8", errors="replace") as file:
            message = file.read()
            if message not in ("", STOPPED_WITH_OTHERS):
                return code
            file.seek(0)
            file.write(f"{UNFINISHED}\n{message}".strip())
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        return code
    return Exit.SUCCESS


def process_exit_code(code: int, message: str) -> int:
    """Return the real exit code of a container's process, given the container's code and message.

    That is RESTART (75) if the container exited with 0, only so that its pod shows as Completed, but its
    termination message says that the script was stopped before its end. Otherwise it is `code`.
    """
    was_stopped = code == Exit.SUCCESS and UNFINISHED in message
    return int(Exit.RESTART) if was_stopped else code
