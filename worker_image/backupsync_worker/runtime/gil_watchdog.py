"""A helper process that dumps the worker's stacks to its log when a library holds the GIL too long.

`faulthandler.dump_traceback_later` uses wall time, so after a pause of the process or machine it reads stacks
that are changing again, which can crash. This watchdog counts only time in which the worker could run. It
runs as a standalone file and may import only the standard library and psutil.
"""

import faulthandler
import os
import select
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

_HELD_SECONDS: Final = 10.0
_CHECKS: Final = 10
"""How many checks in a row the watchdog must get no sign of life before it dumps the worker's stacks. They
are spread over at least `_HELD_SECONDS`. A pause of both processes counts as one check, however long it
is."""
_DUMP_STACKS: Final = signal.SIGRTMAX - 2


class Watchdog:
    """The worker's handle on a helper process that dumps its stacks if the GIL is held for too long."""

    def __init__(self) -> None:
        self._installed = False
        self._watching: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def install(self) -> None:
        """Register the signal handler that dumps the stacks. Without it, `begin` does nothing."""
        self._installed = True
        faulthandler.register(_DUMP_STACKS, 2)

    def begin(self, thread: int | None, interval: float) -> None:
        """Start the watchdog. The native thread `thread` must then call `reset` every `interval` seconds."""
        if not self._installed:
            return
        worker_end, watchdog_end = socket.socketpair()
        command = [sys.executable, "-SP", __file__, str(thread), str(max(_HELD_SECONDS, 3 * interval))]
        # Without `site` and the user's PYTHONPATH, none of the program's modules is imported.
        environment = os.environ | {"PYTHONPATH": str(Path(psutil.__file__).parents[1])}
        with watchdog_end, suppress(OSError):  # training works without a watchdog
            process = subprocess.Popen(  # noqa: S603 -- this file, and two numbers
                command,
                env=environment,
                stdin=watchdog_end.fileno(),
                stdout=subprocess.DEVNULL,
                start_new_session=True,
            )
            self._watching = process, worker_end

    def reset(self) -> None:
        """Send the watchdog process a sign of life, which shows that no thread is hogging the GIL."""
        if self._watching is not None:
            _, connection = self._watching
            with suppress(OSError):
                connection.send(b".", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def end(self) -> None:
        """Stop the helper process that watches for a GIL that is held too long, if it is running."""
        if self._watching is not None:
            process, connection = self._watching
            self._watching = None
            connection.close()
            process.kill()
            process.wait()


WATCHDOG: Final = Watchdog()


def _watch(thread: int, seconds: float) -> None:
    silent_checks = 0
    while True:
        readable = select.select([0], [], [], seconds / _CHECKS)[0]
        if readable and not os.read(0, 4096):
            return
        is_stopped = psutil.Process(thread).status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
        silent_checks = 0 if readable or is_stopped else silent_checks + 1
        if silent_checks == _CHECKS:
            os.write(2, f"a thread has held the interpreter lock (GIL) for {seconds:.0f} s:\n".encode())
            os.kill(thread, _DUMP_STACKS)  # sent to that thread, so the program's calls are not interrupted


if __name__ == "__main__":
    with suppress(OSError, psutil.Error):  # the worker has exited
        _watch(int(sys.argv[1]), float(sys.argv[2]))
