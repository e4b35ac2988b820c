"""The connection of a worker's agent to the aggregator.

Its heartbeats show that the worker's machine is alive, even while a rank holds the GIL. On request, it reads
the stack of such a rank, which `faulthandler` writes to a file when it gets a signal. `read_stacks` cannot
do that, as it needs the GIL. `faulthandler` is safe only while the stacks do not change, so the signal is
sent only to a rank in which no Python code has run for some seconds.
"""

import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.ddp_messages import AgentProof, Heartbeat, Position, RankProof
from backupsync.runtime.crash_output import parse_frames
from backupsync.spec import JobSpec
from backupsync_worker.ddp.connection import Connection, Credentials
from backupsync_worker.ddp.measurement.heartbeat import position_of
from backupsync_worker.runtime.stacks import Frame

_SIGNAL: Final = getattr(signal, "SIGRTMAX", 0) - 2
_DUMP_SECONDS: Final = 0.3
_TOUCH_SECONDS: Final = 1.0
"""How often a rank touches a file, which shows the agent that no native call is holding the GIL."""
_BLOCKED_SECONDS: Final = 3 * _TOUCH_SECONDS
"""Python code hands over the GIL within milliseconds, so none has run if the file is this old."""


def worker_credentials(launch: WorkerLaunch, spec: JobSpec, proof: type[RankProof]) -> Credentials:
    """Return the credentials of a worker's agent or supervisor, which `proof` tells apart."""
    # Neither is a rank itself, so both use the worker's first rank.
    rank = launch.rank * spec.worker.process_count
    wire = spec.aggregation.wire
    return Credentials(launch.endpoint, launch.uid, launch.key(), rank, launch.attempt, wire, proof)


@contextmanager
def agent_connected(launch: WorkerLaunch, spec: JobSpec, directory: Path) -> Iterator[Connection]:
    """Connect the agent during the block, for heartbeats and the stacks of blocked ranks."""
    connection = Connection()
    connection.heartbeat = Heartbeat
    connection.read_stack = partial(_read_stack, directory)
    connection.start(worker_credentials(launch, spec, AgentProof))
    try:
        yield connection
    finally:
        connection.say_goodbye(finished=True, prints=False)
        connection.close()


def offer_stack(directory: Path, rank: int) -> None:
    """In a rank, let the agent read its stack. The signal has its own thread, so it interrupts no call."""
    if sys.platform == "linux" and signal.getsignal(_SIGNAL) == signal.SIG_DFL:
        marker = directory / f"running-{rank}"
        marker.touch()
        thread = threading.Thread(target=_keep_touching, args=[marker], name="backupsync-stack", daemon=True)
        thread.start()
        file = directory / f"stack-{rank}-{thread.native_id}"
        faulthandler.register(_SIGNAL, os.open(file, os.O_WRONLY | os.O_CREAT | os.O_APPEND))


def _keep_touching(marker: Path) -> None:
    while True:
        time.sleep(_TOUCH_SECONDS)
        with suppress(OSError):
            os.utime(marker)


def _read_stack(directory: Path, rank: int) -> Position | None:
    for file in directory.glob(f"stack-{rank}-*"):
        with suppress(OSError, psutil.Error):
            touched_at = (directory / f"running-{rank}").stat().st_mtime
            if time.time() - touched_at < _BLOCKED_SECONDS:
                return None
            thread = int(file.name.rpartition("-")[2])
            # A stopped process would get the signal when it continues, while its stacks are changing.
            if psutil.Process(thread).status() != psutil.STATUS_SLEEPING:
                continue
            file.write_bytes(b"")
            os.kill(thread, _SIGNAL)
            time.sleep(_DUMP_SECONDS)
            main_stack = file.read_text(errors="replace").rpartition("\n\n")[2]  # it comes last
            if frames := parse_frames(main_stack):
                return position_of([Frame(*frame) for frame in frames])
    return None
