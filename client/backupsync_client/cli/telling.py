"""How far a long calculation is, on stderr: in place on a terminal, a line now and then elsewhere."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from rich.console import Console

from backupsync_client.cli.boundary import say

SILENCE_SECONDS: Final = 5.0
"""How long nothing is said where there is no terminal."""


@contextmanager
def telling(what: str) -> Iterator[Callable[[float], None]]:
    """Yield what is told the share that is done."""
    console = Console(stderr=True, highlight=False)
    if console.is_terminal:
        with console.status(f"{what} …") as status:
            yield lambda share: status.update(f"{what} … {share:.0%}")
        return
    spoke = time.monotonic()

    def tell(share: float) -> None:
        nonlocal spoke
        if time.monotonic() - spoke > SILENCE_SECONDS:
            spoke = time.monotonic()
            say(f"{what}: {share:.0%} done")

    yield tell
