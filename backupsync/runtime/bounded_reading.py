"""Reads files and lines up to a limit, so that a wrong file cannot exhaust the memory."""

import errno
import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

MAX_STORED_BYTES: Final = 256 << 20
"""The limit for a report or a local job's state. The largest possible report has half of it."""
MAX_LINE_BYTES: Final = 128 << 20
"""The limit for a line of a trace or of events. It fits the summary line of such a report's trace."""
_BLOCK_BYTES: Final = 1 << 18


class _UnusableFileError(OSError):
    """Callers report it like any file that cannot be read."""

    def __str__(self) -> str:
        return str(self.strerror)


class TooLargeError(_UnusableFileError):
    """A file or one of its lines exceeds its limit."""

    def __init__(self, part: str, limit_bytes: int, remedy: str) -> None:
        super().__init__(errno.EFBIG, f"{part} is larger than {limit_bytes >> 20} MiB; {remedy}")


class NotTextError(_UnusableFileError):
    """A file is binary, or has another encoding."""

    def __init__(self, reason: str, position: int) -> None:
        why = f"it is not plain text in UTF-8 ({reason} at position {position}): save it as that"
        super().__init__(errno.EILSEQ, why)


def read_bounded_text(path: Path, limit_bytes: int, remedy: str) -> str:
    """Like `read_bounded`, for UTF-8 with or without a byte order mark, and with any line endings."""
    data = read_bounded(path, limit_bytes, remedy)
    try:
        return io.TextIOWrapper(io.BytesIO(data), encoding="utf-8-sig").read()
    except UnicodeDecodeError as error:
        raise NotTextError(error.reason, error.start) from error


def read_bounded(path: Path, limit_bytes: int, remedy: str) -> bytes:
    """Return the contents of a file or pipe. Raises OSError, with `remedy` if it is too large."""
    blocks: list[bytes] = []
    read_bytes = 0
    with path.open("rb") as file:
        stated_bytes = os.fstat(file.fileno()).st_size  # 0 for a pipe
        while max(stated_bytes, read_bytes) <= limit_bytes:
            block = file.read(_BLOCK_BYTES)
            if not block:
                return b"".join(blocks)
            blocks.append(block)
            read_bytes += len(block)
    raise TooLargeError("it", limit_bytes, remedy)


def line_blocks(file: IO[bytes], remedy: str) -> Iterator[bytes]:
    """Yield blocks of complete lines, and then the rest. Raises OSError, with `remedy` for a long line."""
    rest = bytearray()
    while block := file.read(_BLOCK_BYTES):
        if len(rest) + len(block.partition(b"\n")[0]) > MAX_LINE_BYTES:
            raise TooLargeError("one of its lines", MAX_LINE_BYTES, remedy)
        end = block.rfind(b"\n") + 1
        if end:
            lines = b"".join((rest, block[:end]))
            rest = bytearray(block[end:])
            yield lines
        else:
            rest += block
    if rest:
        yield bytes(rest)
