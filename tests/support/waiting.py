"""Waiting for a predicate, and whether a process still runs."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

import psutil

DEADLINE = 60.0


async def until(holds: Callable[[], Any], reported: Callable[[], str] = str, pause: float = 0.005) -> Any:
    """Return the first true result of `holds`, awaited if needed; a timeout's message includes
    `reported()`.
    """
    try:
        async with asyncio.timeout(DEADLINE) as deadline:
            while True:
                found = holds()
                if found := await found if inspect.isawaitable(found) else found:
                    return found
                await asyncio.sleep(pause)
    except TimeoutError:
        assert not deadline.expired(), f"not within {DEADLINE} s: {reported()}"
        raise


def eventually(holds: Callable[[], Any], failed: Callable[[], Any] = lambda: None) -> Any:
    """Block until `holds` returns a true result; fail at once if `failed` returns a reason."""
    deadline = time.monotonic() + DEADLINE
    while not (found := holds()):
        assert not (why := failed()), why
        assert time.monotonic() < deadline, f"not within {DEADLINE} s"
        time.sleep(0.01)
    return found


def runs(process: psutil.Process | int) -> bool:
    """Whether it is neither gone nor a zombie."""
    try:
        found = psutil.Process(process) if isinstance(process, int) else process
        return found.is_running() and found.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
