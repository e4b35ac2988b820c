"""Shows a local job with the shared status view, and says what it waits for while it starts."""

import re
from collections.abc import Callable

from rich.console import Group, RenderableType
from rich.text import Text

from backupsync import reasons
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import SHARD_LOST, AggregatorStatus
from backupsync.runtime.formatting import shorten
from backupsync.spec import BackupSyncJob
from backupsync_client import status as status_text
from backupsync_client.formatting import clock
from backupsync_client.local.events import Snapshot
from backupsync_client.local.progress.details import details_of, stored_details
from backupsync_client.status import MAX_ROWS, render_progress

_OUTPUT_LENGTH = 120
"""The characters of a worker's last output that the progress line has room for."""
_TERMINAL_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x1f]")
"""Matches escape sequences, such as colours, and control characters."""


def startup_message(
    status: JobStatus,
    aggregator: AggregatorStatus | None,
    seconds: float,
    last_line: Callable[[int, int], str],
) -> str:
    """Say what a starting job has waited `seconds` for, or "". `last_line` takes a rank and attempt."""
    if not status.active or (aggregator is not None and aggregator.phase != "Joining"):
        return ""
    since = f"for {clock(seconds)}"
    if aggregator is None:
        return f"{since}: the aggregator is starting"
    if aggregator.reason == SHARD_LOST:
        return f"{since}: a parameter server shard was lost, and the aggregator is being replaced"
    shards = {shard.index for shard in status.shards}
    if absent := shards - {shard.index for shard in aggregator.shards}:
        return f"{since}: {len(absent)} of {len(shards)} parameter server shards are starting"
    joined = {member.rank for member in aggregator.members if member.state == "Live"}
    missing = [member for member in status.members if member.rank not in joined]
    if not missing:
        return ""
    trains_alone = any(remark.reason == reasons.TRAINS_WITHOUT_JOINING for remark in aggregator.remarks)
    doing = (
        "are training without calling join() to connect to the job"
        if trains_alone
        else "are loading the program, model and data"
    )
    text = f"{since}: {len(missing)} of {len(status.members)} workers {doing}"
    printed = _TERMINAL_CODES.sub("", last_line(missing[0].rank, missing[0].attempt))
    return (
        f"{text}; last output of worker {missing[0].rank}: {shorten(printed, _OUTPUT_LENGTH)}"
        if printed
        else text
    )


def render(snapshot: Snapshot, rows: int = MAX_ROWS, width: int | None = None) -> RenderableType:
    """Render a job's progress, with up to about `rows` lines of workers and shards."""
    return render_progress(details_of(snapshot), rows, width)


def render_live(snapshot: Snapshot, rows: int) -> RenderableType:
    """Render the live view of `backupsync run`. The only condition that it shows is Redistributed."""
    missing = [
        Text(condition.message, "yellow")
        for condition in snapshot.status.conditions
        if condition.reason == reasons.REDISTRIBUTED
    ]
    return Group(render(snapshot, rows), *missing)


def render_status(
    job: BackupSyncJob, status: JobStatus, pid: int | None, manifest: str = "MANIFEST"
) -> RenderableType:
    """Render a job for `backupsync status`; `pid` is that of its `backupsync run` process, if any."""
    details = stored_details(job, status, pid, manifest)
    where = "no `backupsync run` process is running this job"
    if pid is not None:
        where = f"`backupsync run` is running this job (pid {pid})"
    shown = status_text.render_status(details)
    return shown if details.unattended else Group(shown, Text(where, style="dim"))
