"""Standard streams that tolerate closed descriptors, broken pipes and full disks."""

import errno
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TextIO

_NAMES: Final = ("stdin", "stdout", "stderr")


class _LossyFile(io.FileIO):
    """A file that discards its output if the disk is full or the reader is gone."""

    def write(self, data: Any, /) -> int:
        with suppress(OSError):
            return super().write(data)
        return memoryview(data).nbytes


class _CopyingFile(_LossyFile):
    """A file that ignores write errors, and also passes the bytes written to the callback `copy`."""

    def __init__(self, descriptor: int, copy: Callable[[bytes], None]) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._copy = copy

    def write(self, data: Any, /) -> int:
        written = super().write(data)
        self._copy(bytes(data)[:written])
        return written


class _ExitingFile(io.FileIO):
    """A file that exits the process when its reader is gone, like `cat` in `cat FILE | head`."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data) or 0
        except OSError as error:
            # Keep the final flush from failing again.
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, self.fileno())
            os.close(nowhere)
            is_closed_on_windows = sys.platform == "win32" and error.errno == errno.EINVAL
            is_reader_gone = isinstance(error, BrokenPipeError) or is_closed_on_windows
            raise SystemExit(0 if is_reader_gone else f"cannot write the output: {error.strerror}") from None


def lossy_stream(descriptor: int) -> TextIO:
    """Return a line-buffered stream for `descriptor` that ignores errors and never closes it."""
    return _line_buffered(_LossyFile(descriptor, "w", closefd=False), "utf-8")


def copy_stream(name: str, copy: Callable[[bytes], None]) -> None:
    """Pass everything that is written to "stdout" or "stderr" of `sys` to `copy` as well."""
    setattr(sys, name, _line_buffered(_CopyingFile(_NAMES.index(name), copy), "utf-8"))


def reopen_closed_streams() -> None:
    """Point closed standard streams (`>&-`) to /dev/null. Call this before opening anything else.

    Otherwise the next file or pipe would take that descriptor, and receive the output.
    """
    for number, name in enumerate(_NAMES):
        try:
            os.fstat(number)
        except OSError:
            # Takes the lowest free number, which is this one.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)
        if getattr(sys, name) is None:
            mode = "r" if number == 0 else "w"
            setattr(sys, name, open(number, mode, encoding="utf-8", closefd=False))  # noqa: SIM115


def handle_broken_pipes(*, keep_running: bool) -> None:
    """Choose what happens when the reader of stdout or stderr, or the terminal, goes away.

    With `keep_running` the process continues without output. Otherwise it exits, quietly for a broken pipe.
    """
    kind = _LossyFile if keep_running else _ExitingFile
    for name in _NAMES[1:]:
        stream = getattr(sys, name)
        if sys.platform == "win32" and stream.isatty():
            continue  # only Python's own stream writes Unicode to a Windows console
        # Windows defaults to a legacy code page, but kubectl and JSON parsers expect UTF-8.
        encoding = "utf-8" if sys.platform == "win32" else stream.encoding
        with suppress(OSError, ValueError):  # not a file, as when a test captures the output
            setattr(sys, name, _line_buffered(kind(stream.fileno(), "w", closefd=False), encoding))


def _line_buffered(file: io.FileIO, encoding: str) -> TextIO:
    # Escape characters that the terminal's encoding lacks.
    return io.TextIOWrapper(io.BufferedWriter(file), encoding, errors="backslashreplace", line_buffering=True)
