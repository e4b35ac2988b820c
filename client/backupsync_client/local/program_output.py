"""Reads and prints the output and the Python warnings that the workers of a local job pass on."""

import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Final

import msgspec

from backupsync.runtime.formatting import format_count
from backupsync.runtime.output_records import OutputRecord

MAX_CHARACTERS: Final = 4 << 20
"""The most output that is shown per pass of the loop; the rest is only in the logs. A slow terminal would
otherwise fall ever further behind, and with it the handling of Ctrl-C and of crashed workers.
"""
_DECODER: Final = msgspec.json.Decoder(OutputRecord)
QUIET_SECONDS: Final = 10.0
"""How long the program must be silent before the job's progress may interrupt its progress bar."""


class OutputReader:
    """Follows the file to which a local job's workers append their program's output and Python warnings."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._offset = 0
        self._warning_hashes: set[int] = set()

    def read(self) -> tuple[OutputRecord, ...]:
        """Return the output since the last call, up to about `MAX_CHARACTERS`, and each warning once."""
        records = []
        characters = 0
        omitted_lines = 0
        for record in self._new_records():
            if record.kind == "warning":
                if hash(record.text) not in self._warning_hashes:
                    self._warning_hashes.add(hash(record.text))
                    records.append(record)
            elif characters < MAX_CHARACTERS:
                characters += len(record.text)
                records.append(record)
            else:
                omitted_lines += record.text.count("\n")
        if omitted_lines:
            lines = format_count(omitted_lines, "line")
            note = f"note: the program prints too fast to show everything; its log has {lines} more\n"
            records.append(OutputRecord("warning", note))
        return tuple(
            OutputRecord(kind, "".join(record.text for record in group))
            for kind, group in groupby(records, lambda record: record.kind)
        )

    def remove_file(self) -> None:
        """Delete the file of forwarded output. Nothing is lost, because the workers' logs have it too."""
        with suppress(OSError):
            self.file.unlink()

    def _new_records(self) -> Iterator[OutputRecord]:
        with suppress(OSError), self.file.open("rb") as file:
            end = self.file.stat().st_size
            file.seek(self._offset)
            while self._offset < end and (line := file.readline()).endswith(b"\n"):
                self._offset += len(line)
                with suppress(ValueError, msgspec.DecodeError):  # a full disk has cut it short
                    yield _DECODER.decode(line)


class OutputPrinter:
    """Prints a program's output unchanged, and tracks whether its last line is still unfinished."""

    def __init__(self) -> None:
        self._is_line_open = False
        self._printed_at = 0.0

    @property
    def is_drawing(self) -> bool:
        """Whether the program has recently left a line unfinished, as a progress bar does."""
        return self._is_line_open and time.monotonic() - self._printed_at < QUIET_SECONDS

    def write(self, records: Iterable[OutputRecord]) -> None:
        """Print the program's output: its stdout to stdout, and its stderr and warnings to stderr."""
        for record in records:
            if record.kind == "warning":
                self.end_line()
            stream = sys.stdout if record.kind == "stdout" else sys.stderr
            try:
                stream.write(record.text)
                stream.flush()
            except (OSError, UnicodeError):  # the job continues without its output
                continue
            if record.kind != "stdout" or os.path.sameopenfile(1, 2):
                is_erased = record.text.endswith("  \r")  # as by tqdm with leave=False
                self._is_line_open = not (record.text.endswith("\n") or is_erased)
                self._printed_at = time.monotonic()

    def end_line(self) -> None:
        """Print a newline if the user's program has left a line of its output unfinished."""
        if self._is_line_open:
            self._is_line_open = False
            sys.stderr.write("\n")
