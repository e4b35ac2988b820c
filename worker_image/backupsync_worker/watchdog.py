"""A small process that has a worker's stacks written to its log when a library holds the interpreter.

No thread of the worker can run then. `faulthandler.dump_traceback_later` would do, but it goes by the clock:
after a pause of the process or its machine it reads stacks that are moving again, and that can crash. This
one counts only time in which the worker could run. It is run as a file, with the standard library alone.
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

_HELD_SECONDS: Final = 10.0
_LOOKS: Final = 10
"""In that time. A pause of both processes, however long, is one."""
_STACKS: Final = signal.SIGRTMAX - 2


class Watchdog:
    """The worker's end."""

    def __init__(self) -> None:
        self._installed = False
        self._watching: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def install(self) -> None:
        """Let `begin` work: this process is a worker."""
        self._installed = True
        faulthandler.register(_STACKS, 2)

    def begin(self, thread: int | None, interval: float) -> None:
        """Watch the thread of this native id, which calls `put_off` every `interval`."""
        if not self._installed:
            return
        ours, theirs = socket.socketpair()
        words = [sys.executable, "-IS", __file__, str(thread), str(max(_HELD_SECONDS, 3 * interval))]
        with theirs, suppress(OSError):  # training needs none
            process = subprocess.Popen(  # noqa: S603 -- this file, and two numbers
                words, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
            )
            self._watching = process, ours

    def put_off(self) -> None:
        """Say that the interpreter is free."""
        if self._watching is not None:
            with suppress(OSError):
                self._watching[1].send(b".", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def end(self) -> None:
        """Watch no more."""
        if self._watching is not None:
            (process, line), self._watching = self._watching, None
            line.close()
            process.kill()
            process.wait()


WATCHDOG: Final = Watchdog()
"""The process's own; `main` installs it."""


def _watch(thread: int, seconds: float) -> None:
    silent = 0
    while True:
        heard = select.select([0], [], [], seconds / _LOOKS)[0]
        if heard and not os.read(0, 4096):
            return
        state = Path(f"/proc/{thread}/stat").read_bytes().rpartition(b")")[2].split()[0]
        silent = 0 if heard or state in (b"T", b"t") else silent + 1
        if silent == _LOOKS:
            os.write(2, f"something has held the interpreter for {seconds:.0f} s:\n".encode())
            os.kill(thread, _STACKS)  # goes to that thread, so no call of the program is interrupted


if __name__ == "__main__":
    with suppress(OSError):  # the worker has gone
        _watch(int(sys.argv[1]), float(sys.argv[2]))
