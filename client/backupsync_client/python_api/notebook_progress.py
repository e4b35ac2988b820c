"""Progress display for Jupyter notebooks, which updates one cell output and needs no widgets."""

import io
import sys
import time
from typing import Any, Final

from backupsync.spec import JobSpec
from backupsync_client.console import LiteralConsole
from backupsync_client.local.events import Event, Observer, Snapshot
from backupsync_client.local.program_output import OutputPrinter
from backupsync_client.local.progress.reporters import LiveProgress, PlainProgress
from backupsync_client.local.progress.status import render

_EVERY_SECONDS: Final = 0.5
_WIDTH: Final = 96


def default_progress(spec: JobSpec | None = None) -> Observer:
    """Return the display for a notebook, terminal or log. A DDP script may draw its own progress bars."""
    if LiteralConsole().is_jupyter:
        return NotebookProgress()
    redraws = sys.stderr.isatty() and not (spec and spec.is_ddp)
    return LiveProgress() if redraws else PlainProgress()


class NotebookProgress(Observer):
    """Shows a job's progress in a Jupyter notebook, below the cell that runs it."""

    def __init__(self) -> None:
        display: Any = sys.modules["IPython.display"].display
        self._output = display({"text/plain": "starting …"}, raw=True, display_id=True)
        self._warnings = PlainProgress()
        self._program_output = OutputPrinter()
        self._newest: Snapshot | None = None
        self._drawn_at = 0.0

    def show(self, snapshot: Snapshot) -> None:
        """Print the program's new output, and draw the latest state at most twice a second."""
        self._program_output.write(snapshot.output)
        self._newest = snapshot
        if time.monotonic() - self._drawn_at >= _EVERY_SECONDS:
            self._draw(snapshot)

    def show_event(self, event: Event) -> None:
        """Print the event if it is a warning."""
        if event.kind == "Warning":
            self._warnings.show_event(event)

    def close(self) -> None:
        """Draw the final state."""
        if self._newest is not None:
            self._draw(self._newest)

    def _draw(self, snapshot: Snapshot) -> None:
        console = LiteralConsole(
            file=io.StringIO(), record=True, width=_WIDTH, force_jupyter=False, color_system="truecolor"
        )
        console.print(render(snapshot, 16, _WIDTH))
        html = console.export_html(inline_styles=True, code_format="<pre>{code}</pre>", clear=False)
        self._output.update({"text/html": html, "text/plain": console.export_text()}, raw=True)
        self._drawn_at = time.monotonic()
