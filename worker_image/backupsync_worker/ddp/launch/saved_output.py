"""Copies the output of a DDP worker's pod to its working directory, where it outlives the pod."""

import os
import select
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final

from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.working_directory import saved_output_paths

_FIRST_WORKER_BYTES: Final = 8 << 20
_OTHER_WORKER_BYTES: Final = 256 << 10
_READ_BYTES: Final = 64 << 10
_DRAIN_SECONDS: Final = 2.0
"""The wait for the last output is limited, as a process that the script has left may keep a pipe open."""


class SavedOutput:
    """Saves the end of a worker's output, in two rotating files for each `attempt`."""

    def __init__(self, launch: WorkerLaunch) -> None:
        self.attempt = launch.attempt
        self._launch = launch
        self._limit = _OTHER_WORKER_BYTES if launch.rank else _FIRST_WORKER_BYTES
        self._file: BinaryIO | None = None

    def write(self, data: bytes) -> None:
        """Append output to the current log file, and rotate that if it is full. Errors are ignored."""
        launch = self._launch
        older, newer = saved_output_paths(
            launch.working_directory or ".", launch.uid, launch.rank, self.attempt
        )
        with suppress(OSError):  # a full volume must not stop the script
            if self._file is None or self._file.name != str(Path(newer)):
                self.close()
                Path(newer).parent.mkdir(parents=True, exist_ok=True)
                self._file = Path(newer).open("ab", buffering=0)  # noqa: SIM115 -- `close` closes it
            self._file.write(data)
            if self._file.tell() >= self._limit:
                self.close()
                Path(newer).replace(older)

    def close(self) -> None:
        """Close the current file."""
        file = self._file
        self._file = None
        if file is not None:
            file.close()


@contextmanager
def saved_output(launch: WorkerLaunch) -> Iterator[SavedOutput]:
    """Copy stdout and stderr, also of children, to a file in any working directory, but not a terminal's."""
    streams = [fd for fd in (1, 2) if launch.working_directory and not os.isatty(fd)]
    originals = {fd: os.dup(fd) for fd in streams}
    targets = {}
    for fd in streams:
        source, sink = os.pipe()
        os.dup2(sink, fd)
        os.close(sink)
        targets[source] = originals[fd]
    file = SavedOutput(launch)
    copier = threading.Thread(target=_copy, args=(targets, file), name="saved-output", daemon=True)
    copier.start()
    try:
        yield file
    finally:
        sys.stdout.flush()
        for fd, original in originals.items():
            os.dup2(original, fd)
        copier.join(_DRAIN_SECONDS)


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        written = os.write(descriptor, data)
        data = data[written:]


def _copy(targets: dict[int, int], file: SavedOutput) -> None:
    """Copy each pipe to its original stream, which `targets` gives, and to the file, until all have ended."""
    while targets:
        readable, _, _ = select.select(list(targets), [], [])
        for source in readable:
            data = os.read(source, _READ_BYTES)
            with suppress(OSError):
                _write_all(targets[source], data)
            file.write(data)
            if not data:
                del targets[source]
    with suppress(OSError):
        file.close()
