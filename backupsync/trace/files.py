"""Reads and writes trace files, tolerating a last line that was cut off by a crash."""

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from itertools import chain
from os import SEEK_END
from pathlib import Path
from typing import IO, Final, Self

import msgspec

from backupsync.errors import BackupSyncError
from backupsync.runtime.bounded_reading import line_blocks
from backupsync.trace.records import Header, Line, Resumed

READABLE: Final = (1, 2, 3)
MIN_TRACE_BYTES: Final = 1 << 18
"""Bytes that a trace may use even on a nearly full disk."""
_REMEDY: Final = "name a trace that BackupSync wrote, and unpack it if it is compressed"
_RESUMED: Final = b'"resumed"'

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

    def with_resumes(self) -> tuple[Iterator[Line], list[int]]:
        """Return the lines, and the resumes' iterations from an earlier scan. Raises TraceError."""
        next(self._blocks(), None)  # refuses a file that is no trace before all of it is scanned
        try:
            with ExitStack() as on_error:
                file = on_error.enter_context(self._path.open("rb"))
                resumed = list(_resumes(file))
                file.seek(0)
                on_error.pop_all()
        except OSError as error:
            raise self._unreadable(error) from error
        return chain.from_iterable(self._blocks(file)), resumed

    def _blocks(self, file: IO[bytes] | None = None) -> Iterator[list[Line]]:
        """Yield the lines in blocks, which is several times faster, and close `file`. Raises TraceError."""
        try:
            with file or self._path.open("rb") as opened:
                number = 1
                for block in line_blocks(opened, _REMEDY):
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
    if _RESUMED in raw:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, TraceError):  # reported when it is read
            line = decode(raw)
            return line.iteration if isinstance(line, Resumed) else None
    return None


def _resumes(file: IO[bytes]) -> Iterator[int]:
    for block in line_blocks(file, _REMEDY):
        if _RESUMED in block:
            yield from (number for raw in block.split(b"\n") if (number := resumed_in(raw)) is not None)


def encode(line: Line) -> bytes:
    """Encode a trace line as JSON, including its newline."""
    return _encoder.encode(line) + b"\n"


def decode(raw: bytes) -> Line:
    """Parse one JSON line of a trace. Raises MsgspecError, UnicodeDecodeError or TraceError."""
    try:
        line = _decoder.decode(raw)
    except RecursionError as error:
        raise TraceError("it is nested too deeply") from error
    if isinstance(line, Header) and line.trace_version not in READABLE:
        readable = f"{', '.join(map(str, READABLE[:-1]))} and {READABLE[-1]}"
        raise TraceError(
            f"trace_version is {line.trace_version}, but this version of BackupSync reads {readable}"
        )
    return line


def _decoded(block: bytes, path: Path, number: int) -> list[Line]:
    if b'"header"' not in block:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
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
