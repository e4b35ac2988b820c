"""Waiting for a predicate, in an event loop or without one."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

import psutil

DEADLINE = 60.0


async def until(holds: Callable[[], Any], told: Callable[[], str] = str, pause: float = 0.005) -> Any:
    """Return the first true answer of `holds`, awaited if need be; a failure ends with what is `told`."""
    try:
        async with asyncio.timeout(DEADLINE) as deadline:
            while True:
                found = holds()
                if found := await found if inspect.isawaitable(found) else found:
                    return found
                await asyncio.sleep(pause)
    except TimeoutError:
        assert not deadline.expired(), f"not within {DEADLINE} s: {told()}"
        raise


def wait_until(
    holds: Callable[[], Any], failed: Callable[[], Any] = lambda: None, seconds: float = DEADLINE
) -> Any:
    """Wait until the predicate holds; fail at once when `failed` says why it never will."""
    deadline = time.monotonic() + seconds
    while not (value := holds()):
        assert not (why := failed()), why
        assert time.monotonic() < deadline, "the predicate did not hold in time"
        time.sleep(0.02)
    return value


def runs(process: psutil.Process | int) -> bool:
    """Whether it is neither gone nor a zombie."""
    try:
        found = psutil.Process(process) if isinstance(process, int) else process
        return found.is_running() and found.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
