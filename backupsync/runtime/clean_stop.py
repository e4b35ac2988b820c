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
"""The variable with which the operator allows exit code 0 for a stop, since it restores the real one."""
UNFINISHED: Final = "the script was stopped before it had finished"
"""Starts a stopped script's message. Operators and images of different versions rely on these words."""


def container_exit_code(code: int, environment: Mapping[str, str] = os.environ) -> int:
    """Return 0 for a RESTART without an error, if that is allowed and can be recorded; else `code`."""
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
    """Undo `container_exit_code`, given the container's termination message."""
    was_stopped = code == Exit.SUCCESS and UNFINISHED in message
    return int(Exit.RESTART) if was_stopped else code
