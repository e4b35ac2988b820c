"""Writes the trace file, and compacts it to stay within its size limit.

Compaction is crash-safe: the compacted trace is written to a second file, which replaces the first after it
has been synced to disk.
"""

import logging
import math
import os
import re
import shutil
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Final

import msgspec

from backupsync.errors import BackupSyncError
from backupsync.report.trace_accumulator import Accumulator
from backupsync.runtime.file_status import exists
from backupsync.trace import SUMMED_VERSION, Header, Iteration, Line, Resumed, TraceError, TraceWriter
from backupsync.trace.files import MIN_TRACE_BYTES, decode, encode, resumed_in

_PRESERVED: Final = "whole-"
"""Prefix for the preserved copy of a trace that was started by a version without a size limit."""
Work = Generator[bool, None, None]
"""A long computation in small steps. Each yields True if it is only waiting, such as for the disk."""
_SPACE_DIVISOR: Final = 4
"""The trace may use its disk space divided by this, or `MIN_TRACE_BYTES`. The rest is for checkpoints."""
_TRIGGER_PERCENT: Final = 60
"""The percentage of its limit at which the trace is compacted to half, so that both files fit."""
_MIN_GROWTH_PERCENT: Final = 25
"""The growth before the next compaction. With many workers, the summary alone can exceed the trigger."""
_CHECK_SECONDS: Final = 1.0
_RETRY_SECONDS: Final = 60.0
_STEP_SECONDS: Final = 0.002
"""How long the event loop compacts at a time, before it handles workers' messages again."""
_URGENT_STEP_SECONDS: Final = 0.01
"""The same while the file exceeds its limit, as it can when the limit falls."""
_NUMBERED_NAME: Final = re.compile(r"(?P<prefix>.+-epoch-)(?P<number>\d+)\.jsonl")

_log = logging.getLogger(__name__)


class Compaction:
    """Shrinks the `files` of a trace to about `keep` bytes, in small steps, by summarizing old lines."""

    def __init__(self, files: Sequence[Path], keep: int) -> None:
        self.temporary = files[-1].with_name(f".{files[-1].name}.shorter")
        self.iteration = 0
        """The first iteration whose trace lines are kept in full; earlier ones are summarized."""
        self._files = files
        self._keep = keep
        self._work = self._compact()

    def step(self, seconds: float) -> bool:
        """Work for about `seconds`, and return whether it is done. Raises OSError or TraceError."""
        until = time.perf_counter() + seconds
        try:
            return all(not waits and time.perf_counter() < until for waits in self._work)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise TraceError(f"it contains an invalid line: {error}") from error

    def finish(self) -> None:
        """Replace the trace, which must have been flushed, with the compacted file. Raises OSError."""
        *earlier, current = self._files
        with current.open("rb") as old, self.temporary.open("ab") as new:
            old.seek(self._copied)
            shutil.copyfileobj(old, new)
        for path in filter(_had_no_limit, self._files):
            with suppress(FileExistsError):
                path.with_name(_PRESERVED + path.name).hardlink_to(path)
        self.temporary.replace(current)
        for path in earlier:  # the summary covers their content
            path.unlink(missing_ok=True)

    def cancel(self) -> None:
        """Cancel the compaction and leave the trace unchanged."""
        self._work.close()
        with suppress(OSError):
            self.temporary.unlink(missing_ok=True)

    def _compact(self) -> Work:
        with ExitStack() as opened:
            files = [opened.enter_context(path.open("rb")) for path in self._files]
            resumed: list[int] = []
            for raw in _lines(files):
                if (number := resumed_in(raw)) is not None:
                    resumed.append(number)
                yield False
            new = opened.enter_context(self.temporary.open("wb"))
            for file in files:
                file.seek(0)
            yield from self._summarize(files, resumed, new)
            for raw in _lines(files):
                new.write(raw)
                yield False
            self._copied = files[-1].tell()
            new.flush()
            yield from _to_disk(new)

    def _summarize(self, files: Sequence[IO[bytes]], resumed: list[int], new: IO[bytes]) -> Work:
        """Write the header and a summary to `new`, and leave `files` at the first line to keep."""
        bytes_left = sum(os.fstat(file.fileno()).st_size for file in files) - self._keep
        lines = _lines(files)
        header = decode(next(lines, b""))
        if not isinstance(header, Header):
            raise TraceError("it does not start with a header")
        accumulator = Accumulator(header, resumed)
        at = 0.0
        pace = header.pace
        for raw in lines:
            line = decode(raw)
            accumulator.take(line)
            bytes_left -= len(raw)
            pace = line.pace if isinstance(line, Resumed) else pace
            if isinstance(line, Iteration):
                at = line.at
                self.iteration = line.iteration + 1
                if bytes_left <= 0:
                    break
            yield False
        new.write(encode(msgspec.structs.replace(header, trace_version=SUMMED_VERSION, pace=pace)))
        new.write(encode(accumulator.sums().line(at)))


def _had_no_limit(trace: Path) -> bool:
    """Whether the trace was started by a version of BackupSync that did not limit its size."""
    with trace.open("rb") as file:
        header = decode(file.readline())
    if not isinstance(header, Header) or header.trace_version >= SUMMED_VERSION:
        return False
    return "trace" not in header.manifest.get("spec", {})


def _lines(files: Sequence[IO[bytes]]) -> Iterator[bytes]:
    """Yield the complete lines of `files` from their current positions; an unfinished one stays unread."""
    for file in files:
        while (raw := file.readline()).endswith(b"\n"):
            yield raw
        file.seek(-len(raw), os.SEEK_CUR)  # a torn or unfinished line


def _to_disk(file: IO[bytes]) -> Work:
    """Sync the file in another thread, yielding until that is done."""
    with ThreadPoolExecutor(1) as pool:
        written = pool.submit(os.fsync, file.fileno())
        while not written.done():
            yield True
        written.result()


class TraceFile:
    """Appends to the trace, and keeps it within `limit` and a share of the pod's storage `capacity`."""

    def __init__(self, path: Path, limit: int, capacity: int | None = None) -> None:
        self.path = path
        self.problem = ""
        """Why writing the trace has failed, such as a full disk, so that it ends early; "" if it has not."""
        self.asked = limit
        """The limit on the trace's size that the manifest sets, in bytes."""
        self.allowed = limit if capacity is None else min(limit, _share_of(capacity))
        """The bytes that the trace may take: the manifest's limit, or less if disk space is short."""
        self.reserved = 0
        """The free bytes on the trace's volume that future checkpoints and models will need."""
        self._limit = self.allowed
        self._min_size = 0
        """The size that the trace must exceed before it is compacted again."""
        self._trigger_size = 0.0
        """The size of this aggregator's own file above which compaction starts, as of the last check."""
        self._earlier: list[Path] = []
        self._writer: TraceWriter | None = None
        self._compaction: Compaction | None = None
        self._checked_at = float("-inf")

    @property
    def exists(self) -> bool:
        """Whether an earlier aggregator left a trace to append to."""
        return exists(self.path) and self.path.stat().st_size > 0

    @property
    def opened(self) -> bool:
        """Whether the file is open for writing."""
        return self._writer is not None

    def open(self, *, truncate: bool) -> None:
        """Open the trace for appending, and empty it first with `truncate`. Raises BackupSyncError."""
        try:
            if truncate:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self.path.write_bytes(b"")  # truncate in place: the user may have linked the file
            self._writer = TraceWriter(self.path)
            self._earlier = earlier_traces(self.path)
        except OSError as error:
            raise BackupSyncError(f"cannot write the trace file {self.path}: {error}") from error

    def write(self, line: Line) -> None:
        """Append one line. A full disk ends the trace, but not the training."""
        if self._writer is not None:
            try:
                self._writer.write(line)
            except OSError as error:
                self._fail(error)

    def flush(self) -> None:
        """Flush the written lines to the operating system."""
        if self._writer is not None:
            try:
                self._writer.flush()
            except OSError as error:
                self._fail(error)

    def compact(self, now: float) -> int | None:
        """Do a short step of any due compaction. At its end, return the first iteration kept in full."""
        writer = self._writer
        if writer is None:
            return None
        is_check_due = now - self._checked_at >= _CHECK_SECONDS or writer.tell() > self._trigger_size
        if self._compaction is None and not is_check_due:
            return None
        try:
            if self._compaction is not None:
                return self._compact(self._compaction, writer)
            self._compaction = self._start_if_due(writer)
            self._checked_at = now
        except (OSError, TraceError) as error:
            _log.warning("cannot compact the trace %s: %s", self.path, error)
            self._cancel_compaction()
            self._checked_at = now + _RETRY_SECONDS
            self._trigger_size = math.inf
            if writer.tell() > self.allowed:
                self._fail(error)
        return None

    def close(self) -> None:
        """Close the trace."""
        self._cancel_compaction()
        writer = self._writer
        self._writer = None
        if writer is not None:
            try:
                writer.close()
            except OSError as error:
                self._report_incomplete(error)

    def _start_if_due(self, writer: TraceWriter) -> Compaction | None:
        """Update the trace's size limit from the free space; return a new compaction if near it, or None."""
        earlier_size = _size(self._earlier)
        size = writer.tell() + earlier_size
        self.allowed = min(self._limit, _share_of(_free(self.path) + size - self.reserved))
        trigger_size = max(self.allowed * _TRIGGER_PERCENT // 100, self._min_size)
        self._trigger_size = trigger_size - earlier_size
        return Compaction([*self._earlier, self.path], trigger_size // 2) if size > trigger_size else None

    def _compact(self, compaction: Compaction, writer: TraceWriter) -> int | None:
        urgent = writer.tell() > self.allowed
        if not compaction.step(_URGENT_STEP_SECONDS if urgent else _STEP_SECONDS):
            return None
        writer.flush()
        compaction.finish()
        self._compaction = None
        self._earlier = []
        try:
            writer.close()
            self._writer = TraceWriter(self.path)
            self._min_size = self._writer.tell() * (100 + _MIN_GROWTH_PERCENT) // 100
        except OSError as error:
            self._fail(error)
        return compaction.iteration

    def _cancel_compaction(self) -> None:
        if self._compaction is not None:
            self._compaction.cancel()
            self._compaction = None

    def _fail(self, error: OSError | TraceError) -> None:
        self._report_incomplete(error)
        writer = self._writer
        self._writer = None
        if writer is not None:
            with suppress(OSError):
                writer.close()

    def _report_incomplete(self, error: OSError | TraceError) -> None:
        self.problem = f"the trace {self.path} is incomplete: {error}"
        _log.error("%s", self.problem)


def earlier_traces(path: Path) -> list[Path]:
    """Return the trace files of earlier aggregators in the same directory, oldest first."""
    own = _NUMBERED_NAME.fullmatch(path.name)
    if own is None:
        return []
    earlier: list[tuple[int, Path]] = []
    for other in path.parent.iterdir():
        match = _NUMBERED_NAME.fullmatch(other.name)
        if match and match["prefix"] == own["prefix"] and int(match["number"]) < int(own["number"]):
            earlier.append((int(match["number"]), other))
    return [other for _, other in sorted(earlier)]


def _size(paths: Iterable[Path]) -> int:
    size = 0
    for path in paths:
        with suppress(OSError):  # deleted meanwhile
            size += path.stat().st_size
    return size


def _share_of(space: int) -> int:
    return max(space // _SPACE_DIVISOR, MIN_TRACE_BYTES)


def _free(path: Path) -> int:
    return shutil.disk_usage(path.parent).free
