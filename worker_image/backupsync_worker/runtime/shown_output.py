"""Passes a program's output and Python warnings to the local backend, which shows them.

One worker is shown at a time: worker 0 while it starts, and then the first worker that gets a mini-batch,
since a short job may end without worker 0. That worker holds a lock, so another takes over when it exits.
An evaluation and a warning are passed on by any worker. The worker's log still gets everything.

The records go through a file, so that a slow terminal cannot make the shown worker a straggler.
"""

import fcntl
import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from backupsync.protocol.launch_config import WORKER_VARIABLE, WorkerLaunch, from_environment
from backupsync.runtime.output_records import OutputKind, OutputRecord
from backupsync.runtime.stdio import copy_stream, lossy_stream

_WARNINGS_LOGGER: Final = "py.warnings"


class ShownOutput:
    """Once installed, copies this process's output to the terminal of `backupsync run`."""

    def __init__(self) -> None:
        self._records = -1
        self._lock = -1
        """The descriptor of the lock file, into which the shown worker has written its `_name`."""
        self._name = b""
        self._wants_lock = False
        self._is_starting = False
        self._is_evaluating = False

    def install(self, launch: WorkerLaunch, process: int, *, is_script: bool) -> None:
        """Start copying, after logging is configured. A `process` other than 0 copies only its warnings."""
        if self._start(launch, copies_streams=process == 0) and process == 0:
            self._is_starting = launch.rank == 0
            self._wants_lock = launch.rank == 0 or not is_script  # a script may print only in rank 0

    def install_in_loader(self) -> None:
        """Start copying a data loader process's output to `backupsync run` while its worker is shown."""
        if WORKER_VARIABLE in os.environ:
            self._start(from_environment(WorkerLaunch), copies_streams=True)

    def begin_step(self) -> None:
        """At the start of a step, try to become the one worker whose output `backupsync run` shows."""
        self._is_starting = False
        if self._wants_lock:
            with suppress(OSError):
                fcntl.lockf(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                os.pwrite(self._lock, self._name, 0)
                self._wants_lock = False

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Let `backupsync run` show the block's output, even if it otherwise shows another worker's."""
        self._is_evaluating = True
        try:
            yield
        finally:
            with suppress(OSError, ValueError, AttributeError):  # the program may have closed or replaced it
                sys.stdout.flush()
            self._is_evaluating = False

    def _start(self, launch: WorkerLaunch, *, copies_streams: bool) -> bool:
        if not launch.output_file or not launch.run_directory:
            return False
        try:
            self._lock = os.open(Path(launch.run_directory, "shown-worker"), os.O_RDWR | os.O_CREAT, 0o600)
            self._records = os.open(launch.output_file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        except OSError:  # the job continues with a full disk
            return False
        self._name = f"{launch.rank} {launch.attempt} {launch.start}\n".encode()
        _log_without_copying("backupsync", "backupsync_worker", _WARNINGS_LOGGER)
        logging.captureWarnings(True)
        logging.getLogger(_WARNINGS_LOGGER).addFilter(self._copy_warning)
        if copies_streams:
            copy_stream("stdout", partial(self._copy, "stdout"))
            copy_stream("stderr", partial(self._copy, "stderr"))
        return True

    def _copy(self, kind: OutputKind, data: bytes) -> None:
        with suppress(OSError):
            if self._is_starting or self._is_evaluating or self._holds_lock():
                self._append(kind, data)

    def _holds_lock(self) -> bool:
        return os.pread(self._lock, len(self._name), 0) == self._name

    def _copy_warning(self, record: logging.LogRecord) -> bool:
        with suppress(OSError):
            self._append("warning", record.getMessage().encode(errors="backslashreplace"))
        return True

    def _append(self, kind: OutputKind, data: bytes) -> None:
        record = OutputRecord(kind, data.decode(errors="replace"))
        os.write(self._records, msgspec.json.encode(record) + b"\n")


def _log_without_copying(*names: str) -> None:
    """Keep these loggers off the terminal, where `backupsync run` reports the same things itself."""
    handler = logging.StreamHandler(lossy_stream(2))
    handler.setFormatter(next((ours.formatter for ours in logging.getLogger().handlers), None))
    for logger in map(logging.getLogger, names):
        logger.addHandler(handler)
        logger.propagate = False


SHOWN_OUTPUT: Final = ShownOutput()
