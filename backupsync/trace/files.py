"""Reads and writes trace files, tolerating a last line that was cut off by a crash."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from os import SEEK_END
from pathlib import Path
from typing import IO, Final, Self

import msgspec

from backupsync.errors import BackupSyncError
from backupsync.trace.records import Header, Line, Resumed

READABLE: Final = (1, 2, 3)
MIN_TRACE_BYTES: Final = 1 << 18
"""Bytes that a trace may use even on a nearly full disk."""
_BLOCK: Final = 1 << 18

_encoder = msgspec.json.Encoder()
_decoder: msgspec.json.Decoder[Line] = msgspec.json.Decoder(Line)


class TraceError(BackupSyncError):
    """A trace that cannot be read."""


class TraceWriter:
    """Appends lines to a trace file, after removing an incomplete last line."""

    def __init__(self, path: Path) -> None:
        self._file: IO[bytes] = _open_for_append(path)

    def write(self, line: Line) -> None:
        """Append one line."""
        self._file.write(encode(line))

    def tell(self) -> int:
        """Return the size of the file, including buffered bytes."""
        return self._file.tell()

    def flush(self) -> None:
        """Flush buffered lines to the operating system."""
        self._file.flush()

    def close(self) -> None:
        """Flush and close the trace file."""
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class TraceReader(Iterator[Line]):
    """Iterates over the lines of a trace.

    It keeps the file open while it reads, since the aggregator may replace it with a compacted one.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lines = chain.from_iterable(self._blocks())

    def __iter__(self) -> Iterator[Line]:
        return self._lines

    def __next__(self) -> Line:
        return next(self._lines)

    def twice(self) -> tuple[Iterator[Line], list[int]]:
        """Return an iterator over the trace's lines, and the iterations at which aggregators resumed.

        The file is scanned once for the resumes, and then read again. Raises TraceError.
        """
        try:
            file = self._path.open("rb")
            resumed = [number for raw in file if (number := resumed_in(raw)) is not None]
            file.seek(0)
        except OSError as error:
            raise self._unreadable(error) from error
        return chain.from_iterable(self._blocks(file)), resumed

    def _blocks(self, file: IO[bytes] | None = None) -> Iterator[list[Line]]:
        """Yield the trace's parsed lines in blocks, which is several times faster than one by one.

        `file` is the trace file if it is already open; it is closed at the end. Raises TraceError.
        """
        try:
            with file or self._path.open("rb") as opened:
                number = 1
                for block in _complete_lines(opened):
                    try:
                        lines = _decoded(block, self._path, number)
                    except TraceError:
                        if not block.endswith(b"\n"):
                            return  # the writer was killed in the middle of this line
                        raise
                    yield lines
                    number += len(lines)
        except OSError as error:
            raise self._unreadable(error) from error

    def _unreadable(self, error: OSError) -> TraceError:
        return TraceError(f"{self._path}: cannot be read: {error}")


def read_trace(path: Path) -> TraceReader:
    """Read a trace file lazily, ignoring an incomplete last line.

    Args:
        path: The trace file.

    Returns:
        An iterator over its lines, which raises TraceError if the file is unreadable or invalid.
    """
    return TraceReader(path)


def resumed_in(raw: bytes) -> int | None:
    """Return the iteration at which a job resumed, if the trace line `raw` records a resume; else None."""
    if b'"resumed"' in raw:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, TraceError):  # reported when it is read
            line = decode(raw)
            return line.iteration if isinstance(line, Resumed) else None
    return None


def encode(line: Line) -> bytes:
    """Encode a trace line as JSON, including its newline."""
    return _encoder.encode(line) + b"\n"


def decode(raw: bytes) -> Line:
    """Parse one JSON line of a trace. Raises MsgspecError, UnicodeDecodeError or TraceError."""
    line = _decoder.decode(raw)
    if isinstance(line, Header) and line.trace_version not in READABLE:
        readable = f"{', '.join(map(str, READABLE[:-1]))} and {READABLE[-1]}"
        raise TraceError(
            f"trace_version is {line.trace_version}, but this version of BackupSync reads {readable}"
        )
    return line


def _decoded(block: bytes, path: Path, number: int) -> list[Line]:
    """Parse a block of the trace file `path` that starts at line `number`. Raises TraceError."""
    if b'"header"' not in block:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            lines = _decoder.decode_lines(block)
            if len(lines) == block.count(b"\n"):  # `decode_lines` skips empty lines
                return lines
    lines = []
    for raw in block.removesuffix(b"\n").split(b"\n"):
        try:
            lines.append(decode(raw))
        except (msgspec.MsgspecError, UnicodeDecodeError, TraceError) as error:
            where = f"{path}:{number + len(lines)}"
            raise TraceError(f"{where}: is not a valid trace line: {error}") from error
    return lines


def _complete_lines(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the file in blocks of complete lines, followed by any incomplete last line."""
    rest = b""
    while block := file.read(_BLOCK):
        end = block.rfind(b"\n") + 1
        if end:
            yield rest + block[:end]
            rest = block[end:]
        else:
            rest += block
    if rest:
        yield rest


def _open_for_append(path: Path) -> IO[bytes]:
    path.parent.mkdir(parents=True, exist_ok=True)
    file = path.open("a+b")
    size = file.seek(0, SEEK_END)
    while size:
        file.seek(size - 1)
        if file.read(1) == b"\n":
            break
        size -= 1
    file.truncate(size)
    return file
