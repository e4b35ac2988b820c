"""Reports where a chief is that takes no step. It may just be evaluating, so it is never stopped."""

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from backupsync.spec.aggregation import WireSpec
from backupsync_worker.chief.connection import ChiefConnection
from backupsync_worker.chief.process import script_line_in
from backupsync_worker.runtime.hang_detector import format_stacks
from backupsync_worker.runtime.stacks import Stack, read_stacks

_LONGEST_PERIOD_SECONDS: Final = 5.0

_log = logging.getLogger(__name__)


@contextmanager
def monitoring_stalls(connection: ChiefConnection, wire: WireSpec) -> Iterator[None]:
    """Within the block, report the script's current line whenever it takes no training step for a while.

    This is for the chief, the copy of the script that runs the optimizer and evaluates. A background thread
    watches the calling thread. It only reports, and never stops the script.
    """
    ended = threading.Event()
    arguments = (connection, wire, threading.get_ident(), ended)
    thread = threading.Thread(target=_monitor, args=arguments, name="stall-monitor", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def _monitor(connection: ChiefConnection, wire: WireSpec, script_thread: int, ended: threading.Event) -> None:
    """Until `ended` is set, report the script's current line whenever it takes no training steps.

    This runs in the chief, the copy of the script that runs the optimizer. The line goes into the job's
    status. The stacks are logged after `wire.stallSeconds`, and again whenever that time has doubled.
    """
    period_seconds = min(_LONGEST_PERIOD_SECONDS, wire.stall_seconds / 2)
    polls = 0
    stalled_seconds = 0.0
    log_after_seconds = wire.stall_seconds
    while not ended.wait(period_seconds):
        if connection.polls != polls:
            polls = connection.polls
            stalled_seconds = 0.0
            log_after_seconds = wire.stall_seconds
            continue
        stalled_seconds += period_seconds
        stacks = read_stacks()
        connection.busy_at = script_line_in(stacks.get(script_thread, Stack([]))) or "the script"
        if stalled_seconds >= log_after_seconds:
            log_after_seconds *= 2
            _log.warning(
                "the chief has taken no step for %.0f s, which is normal while it loads or evaluates:\n%s",
                stalled_seconds,
                _format_user_stacks(stacks, script_thread),
            )
            connection.connect_early(ended)


def _format_user_stacks(stacks: dict[int, Stack], script_thread: int) -> str:
    """Format the stacks, keyed by thread ID, of `script_thread` and other threads in the user's code."""
    shown = {
        thread: stack for thread, stack in stacks.items() if thread == script_thread or script_line_in(stack)
    }
    return format_stacks(shown, prefix="the chief is in ")
