"""Shows a running job, local or on a cluster: redrawn in place on a terminal, as plain lines otherwise."""

import sys
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable
from typing import IO, Final

from rich.console import Group, RenderableType
from rich.live import Live
from rich.spinner import Spinner
from rich.text import Text

from backupsync.runtime.logs import printable_lines
from backupsync_client.console import LiteralConsole

EVERY_SECONDS: Final = 2.0
_INTERVAL_DIVISOR: Final = 10
"""The pause between plain lines grows to the elapsed time divided by this, to keep long logs short."""
_RECENT_EVENTS: Final = 3


class Display(ABC):
    """Shows a job's status and events on stderr."""

    @abstractmethod
    def update(self, phase: str, line: str, render: Callable[[int], RenderableType]) -> None:
        """Show `line`, or what `render` returns for the terminal's height. A new `phase` shows at once."""

    @abstractmethod
    def add_event(self, line: str, *, warning: bool) -> None:
        """Show one of the job's events to the user; `warning` says whether it is a warning."""

    @abstractmethod
    def close(self) -> None:
        """Stop showing the job's status, so that other output can follow."""


class PlainDisplay(Display):
    """Prints the status and the events as lines."""

    def __init__(self, stream: IO[str] | None = None, max_interval: float = 60.0) -> None:
        super().__init__()
        self._stream = stream or sys.stderr
        self._min_interval = EVERY_SECONDS
        self._max_interval = max_interval
        self._began = time.monotonic()
        self._line = ""
        self._phase = ""
        self._printed_at = 0.0

    def update(self, phase: str, line: str, render: Callable[[int], RenderableType]) -> None:  # noqa: ARG002
        """Print `line` if it has changed, and is due or has a new `phase`."""
        elapsed_seconds = self._printed_at - self._began
        pause = min(self._max_interval, max(self._min_interval, elapsed_seconds / _INTERVAL_DIVISOR))
        recent = time.monotonic() - self._printed_at < pause
        if line == self._line or (phase == self._phase and recent):
            return
        self._line = line
        self._phase = phase
        self._printed_at = time.monotonic()
        self._print(line)

    def add_event(self, line: str, *, warning: bool) -> None:  # noqa: ARG002
        """Print one of the job's events as a line."""
        self._print(line)

    def close(self) -> None:
        """Flush the stream to which the job's status lines are printed."""
        self._stream.flush()

    def _print(self, line: str) -> None:
        print(printable_lines(line), file=self._stream, flush=True)


class LiveDisplay(Display):
    """Shows a job's status and recent events on a terminal, and redraws them in place."""

    def __init__(self) -> None:
        super().__init__()
        self._console = LiteralConsole(stderr=True)
        self._events: deque[Text] = deque(maxlen=_RECENT_EVENTS)
        self._status: RenderableType = Spinner("dots", Text("starting …", style="dim"))
        self._start_drawing()

    def _start_drawing(self) -> None:
        self._live = Live(
            self._status, console=self._console, refresh_per_second=8, transient=True, redirect_stdout=False
        )
        self._live.start(refresh=True)

    def update(self, phase: str, line: str, render: Callable[[int], RenderableType]) -> None:  # noqa: ARG002
        """Redraw the job's status and its recent events on the terminal."""
        gap = [Text()] if self._events else []
        self._status = Group(render(self._console.height), *gap, *self._events)
        self._live.update(self._status)

    def add_event(self, line: str, *, warning: bool) -> None:
        """Print a warning permanently above the status. Other events appear briefly below it."""
        if warning:
            self._console.print(Text(line, style="yellow"), soft_wrap=True)
        else:
            self._events.append(Text(line, style="dim", overflow="ellipsis", no_wrap=True))

    def close(self) -> None:
        """Stop redrawing the job's status, and erase it from the terminal."""
        self._live.stop()
