"""Processes from a preloaded forkserver: torch is imported once, not once per worker.

Nine imports of torch cost 8-10 s on a small machine; nine forks of a process that has it, next to nothing.
"""

import multiprocessing
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing import forkserver, resource_tracker
from multiprocessing.context import ForkServerProcess
from multiprocessing.util import get_temp_dir
from types import ModuleType
from typing import Any, Final

from backupsync.launch import hash_seed
from backupsync_client.local.beginnings import (
    settings,
    short_temporary_names,
    signals_of_the_terminal_ignored,
    without_a_word,
)
from backupsync_client.local.runtime import remove_after_us

PRELOADED: Final = "backupsync_client.local.preload"
_begun: dict[str, str] = {}
"""The hash seed that the forkserver of this process has begun with, once there is one."""
_beginning: Final = threading.Lock()
"""What is changed for the beginning alone, this process has only once."""


def begin_to_import_torch(seed: str | None = None, also: Sequence[str] = ()) -> None:
    """Start the forkserver, where none runs: while it imports torch, the caller has other things to do.

    `seed` is that of a job's hashes. A forkserver that has begun with another gives way to a new one: name a
    seed only while no process is running. `also`: modules that many jobs in a row would each import.
    """
    with _beginning:
        if _runs() and seed in (None, _begun.get("seed", seed)):  # or begun by somebody else
            return
        with signals_of_the_terminal_ignored(), short_temporary_names(), _bare_main():
            if not _begun:
                remove_after_us(get_temp_dir())
                with without_a_word():
                    resource_tracker.ensure_running()
            if _runs():
                forkserver._forkserver._stop()  # type: ignore[attr-defined]
            _begun["seed"] = seed or _begun.get("seed") or hash_seed()
            multiprocessing.get_context("forkserver").set_forkserver_preload([PRELOADED, *also])
            with settings(_begun["seed"]):
                forkserver.ensure_running()


def _runs() -> bool:
    """Whether there is a forkserver, and it lives."""
    pid = forkserver._forkserver._forkserver_pid  # type: ignore[attr-defined]
    return pid is not None and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None


def start_process(target: Callable[..., None], args: tuple[Any, ...], name: str) -> ForkServerProcess:
    """Start `target` in a fork of the forkserver, which is started first where none runs."""
    begin_to_import_torch()
    process = multiprocessing.get_context("forkserver").Process(target=target, args=args, name=name)
    with _bare_main():
        process.start()
    return process


@contextmanager
def _bare_main() -> Iterator[None]:
    """Hide `__main__`: children must not import the command line, or a user's script, once more."""
    kept = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = kept
