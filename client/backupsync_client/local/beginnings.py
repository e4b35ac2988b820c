"""What the forkserver begins with, and so every process of a local job: settings, signals, names.

Each of these holds for the body of a `with` alone; this process stays as it is.
"""

import os
import signal
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.launch import HASH_SEED_VARIABLE

AT_START: Final = {
    "GOMP_SPINCOUNT": "3000",
    "GLIBC_TUNABLES": "glibc.cpu.x86_non_temporal_threshold=0x100000",
}
"""What libraries read once, when a process begins, unless somebody has set it.

Idle threads of OpenMP would spin for milliseconds after each operation, on the CPUs of other workers. And
what is copied by the megabyte, as a gradient into shared memory, passes by the cache: there each line
would be read before it is overwritten, and drive out what others compute with. That halves its time.
"""
SAFE_PATH: Final = ("PYTHONSAFEPATH", "backupsync")
"""Keeps an interpreter that is starting off modules in the working directory; `preload` takes it away again,
since what a program starts is to begin as at home."""
LONGEST_DIRECTORY: Final = 70
"""Bytes. A socket's path holds at most 107 (unix(7)), and multiprocessing's names below it take 33."""
_OF_THE_TERMINAL: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP)


@contextmanager
def settings(hash_seed: str) -> Iterator[None]:
    """Let interpreters begin with this hash seed, with `AT_START`, and without the working directory."""
    name, value = SAFE_PATH
    wanted = {**AT_START, name: value, **os.environ, HASH_SEED_VARIABLE: hash_seed}
    before = dict(os.environ)
    os.environ.update(wanted)
    try:
        yield
    finally:
        for name in wanted.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


@contextmanager
def signals_of_the_terminal_ignored() -> Iterator[None]:
    """Let what is started inherit that the terminal's signals are not for it."""
    kept = {}
    try:
        # Elsewhere than in the main thread: whoever runs the engine there has no terminal to guard.
        with suppress(ValueError):
            for number in _OF_THE_TERMINAL:
                kept[number] = signal.signal(number, signal.SIG_IGN)
        yield
    finally:
        for number, handler in kept.items():
            signal.signal(number, handler)


@contextmanager
def short_temporary_names() -> Iterator[None]:
    """Let multiprocessing find a directory for its socket, however long TMPDIR is."""
    kept = tempfile.tempdir
    tempfile.tempdir = directory_for_sockets()
    try:
        yield
    finally:
        tempfile.tempdir = kept


def directory_for_sockets() -> str:
    """Return where sockets can lie: the usual place of temporary files, or one with a shorter name.

    Raises BackupSyncError where there is none.
    """
    places = ["/tmp", "/var/tmp", os.environ.get("XDG_RUNTIME_DIR", ""), "/dev/shm"]  # noqa: S108
    with suppress(FileNotFoundError):  # none that can be written, as far as Python looks
        places.insert(0, tempfile.gettempdir())
    for place in places:
        if place and len(os.fsencode(place)) <= LONGEST_DIRECTORY:
            with suppress(OSError):
                os.rmdir(tempfile.mkdtemp(dir=place))  # noqa: PTH106
                return place
    raise BackupSyncError(
        f"TMPDIR = {os.environ.get('TMPDIR')}: there is no place for sockets: "
        f"name a directory that can be written and whose path has at most {LONGEST_DIRECTORY} bytes"
    )


@contextmanager
def without_a_word() -> Iterator[None]:
    """Let what is started write its errors nowhere, instead of on the terminal.

    The tracker of semaphores and shared memory tidies up after workers that were killed, and would complain
    of it.
    """
    kept, nowhere = os.dup(2), os.open(os.devnull, os.O_WRONLY)
    try:
        os.dup2(nowhere, 2)
        yield
    finally:
        os.dup2(kept, 2)
        os.close(kept)
        os.close(nowhere)
