"""Shows the upload of a project: as a progress bar on a terminal, and as plain lines otherwise."""

import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager

from rich.console import RenderableType
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn
from rich.text import Text

from backupsync_client.cluster.project_upload.upload import UploadProgress
from backupsync_client.display import LiveDisplay, PlainDisplay


@contextmanager
def upload_progress(archive: bytes | None) -> Iterator[UploadProgress | None]:
    """Yield a callback that shows how much of a project's archive is uploaded; None without an archive."""
    if archive is None:
        yield None
        return
    total = len(archive)
    bar = Progress("uploading", BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    task = bar.add_task("", total=total)
    with closing(LiveDisplay() if sys.stderr.isatty() else PlainDisplay()) as display:

        def show(sent: int, waiting: str) -> None:
            bar.update(task, completed=sent)
            line = waiting or f"uploading: {sent / 1e6:.1f} of {total / 1e6:.1f} MB"
            shown: RenderableType = Text(waiting, style="dim") if waiting else bar
            display.update("done" if sent == total else "running", line, lambda _height: shown)

        yield show
