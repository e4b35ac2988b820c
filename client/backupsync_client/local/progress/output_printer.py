"""Prints a program's output between the lines of the job's own progress."""

import os
import sys
import time
from collections.abc import Iterable
from typing import Final

from backupsync.runtime.output_records import OutputRecord

QUIET_SECONDS: Final = 10.0
"""How long the program must be silent before the job's progress may interrupt its progress bar."""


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
