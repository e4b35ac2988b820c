"""Copies a DDP worker's stdout and stderr to its log and to those of this process.

If an output is a terminal, the worker writes to a pseudo-terminal, so that it draws its progress bars.
"""

import os
import selectors
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

with suppress(ImportError):  # the command line also imports this module on Windows
    import termios
    import tty

_CHUNK_BYTES: Final = 1 << 16
_FINISH_SECONDS: Final = 2.0
"""The wait for a script's last output. A subprocess that left its group may keep the streams open."""


class OutputCopier:
    """Copies a script's output, in a thread, to its log and, if `shown`, to this process's streams."""

    def __init__(self, log: Path, *, shown: bool) -> None:
        self.log = log
        self._is_shown = shown
        # One channel keeps the order of the lines if both streams have the same destination.
        self._destinations = (2,) if not shown or os.path.sameopenfile(1, 2) else (1, 2)
        self._readers: dict[int, int] = {}
        self._thread = threading.Thread(target=self._copy, name="script-output", daemon=True)

    @contextmanager
    def streams(self) -> Iterator[tuple[Connection, Connection]]:
        """Start copying, and yield the write ends that the new process should use as stdout and stderr."""
        writers = []
        for destination in self._destinations:
            reader, writer = _open_channel(destination if self._is_shown else None)
            self._readers[reader] = destination
            writers.append(writer)
        self._thread.start()
        with Connection(os.dup(writers[0])) as stdout, Connection(os.dup(writers[-1])) as stderr:
            for writer in writers:
                os.close(writer)
            yield stdout, stderr

    def finish(self) -> None:
        """Wait briefly until the remaining output of the exited process has been copied."""
        self._thread.join(_FINISH_SECONDS)

    def _copy(self) -> None:
        with selectors.DefaultSelector() as selector:
            for reader in self._readers:
                selector.register(reader, selectors.EVENT_READ)
            while self._readers:
                selector.select()
                # Read stderr first and write it last, so that no earlier print follows a traceback.
                chunks = [(reader, _read(reader)) for reader in reversed(self._readers)]
                for reader, chunk in reversed(chunks):
                    if chunk:
                        self._pass_on(reader, chunk)
                    elif chunk is not None:
                        selector.unregister(reader)
                        os.close(reader)
                        del self._readers[reader]

    def _pass_on(self, reader: int, chunk: bytes) -> None:
        with suppress(OSError):  # the job continues with a full disk
            log = os.open(self.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            _write(log, chunk)
            os.close(log)
        if self._is_shown:
            _write(self._readers[reader], chunk)
            _copy_size(self._readers[reader], reader)


def _open_channel(destination: int | None) -> tuple[int, int]:
    if destination is not None and os.isatty(destination):
        reader, writer = os.openpty()
        tty.setraw(writer)  # the real terminal translates the line ends
        _copy_size(destination, reader)
    else:
        reader, writer = os.pipe()
    os.set_blocking(reader, False)
    return reader, writer


def _copy_size(terminal: int, pseudo_terminal: int) -> None:
    with suppress(termios.error):  # not a terminal, or it was closed
        termios.tcsetwinsize(pseudo_terminal, termios.tcgetwinsize(terminal))


def _read(reader: int) -> bytes | None:
    """Read what is available from a non-blocking file descriptor: b"" at its end, None if nothing is yet."""
    try:
        return os.read(reader, _CHUNK_BYTES)
    except BlockingIOError:
        return None
    except OSError:  # the end of a pseudo-terminal
        return b""


def _write(descriptor: int, data: bytes) -> None:
    with suppress(OSError):  # the job continues with a full disk or a closed terminal
        while data:
            data = data[os.write(descriptor, data) :]
