"""The logs of a local job: one file for each process."""

import time
from collections.abc import Callable
from pathlib import Path

import typer

from backupsync.errors import BackupSyncError
from backupsync_client.cli.jobs import LogChoice
from backupsync_client.cli.options import Output
from backupsync_client.local.home import JobDirectory


def print_logs(directory: JobDirectory, choice: LogChoice, output: Output) -> None:
    """Print what was asked for. Raises BackupSyncError where nothing was written."""
    if output is Output.JSON:
        raise BackupSyncError(
            "logs: -o json is for clusters; local processes write JSON by --log-format json"
        )
    if not choice.everyone:
        path = _file(directory, choice.rank, choice.attempt, choice.previous)
        _print_one(directory, path, choice.follow)
        return
    if choice.attempt is not None or choice.previous:
        raise BackupSyncError("logs: --all prints everyone's newest log; name one by --rank R for another")
    _print_all(directory, choice.follow, "{} | {}".format)


def _file(directory: JobDirectory, rank: int | None, attempt: int | None, previous: bool) -> Path:
    """Return a log of a worker or of the aggregator: the newest, or another attempt's."""
    stem = "aggregator-" if rank is None else f"worker-{rank}-"
    pattern = f"{stem}*.log" if attempt is None else f"{stem}{attempt}[-.]*"
    found = sorted(directory.logs.glob(pattern), key=lambda path: path.stat().st_mtime_ns)
    if len(found) <= previous:
        whose = "the aggregator" if rank is None else f"worker {rank}"
        whose += f" (attempt {attempt})" if attempt is not None else " before its newest" * previous
        ranks = sorted({int(path.name.split("-")[1]) for path in directory.logs.glob("worker-*.log")})
        raise BackupSyncError(f"job {directory.name}: {whose} has written no log; ranks with one: {ranks}")
    return found[-2] if previous else found[-1]


def _newest(directory: JobDirectory) -> list[Path]:
    """Return the newest log of everyone, the aggregator's first."""
    ranks = {int(path.name.split("-")[1]) for path in directory.logs.glob("worker-*.log")}
    whose = [*([None] if any(directory.logs.glob("aggregator-*.log")) else []), *sorted(ranks)]
    return [_file(directory, rank, None, previous=False) for rank in whose]


def _print_one(directory: JobDirectory, path: Path, follow: bool) -> None:
    """Print a log; with `follow` until the job's engine ends."""
    with path.open("r", encoding="utf-8", errors="replace") as file:
        while True:
            text = file.read()
            if text:
                typer.echo(text, nl=False)
            elif not follow or directory.lock.holder() is None:
                return
            else:
                time.sleep(0.2)


def _print_all(directory: JobDirectory, follow: bool, prefix: Callable[[str, str], str]) -> None:
    """Print the newest logs of everyone, line by line, each with whose it is."""
    at: dict[Path, int] = {}
    while True:
        running = directory.lock.holder() is not None
        quiet = True
        for path in _newest(directory):
            data = path.read_bytes()[at.get(path, 0) :]
            if running:
                data = data[: data.rfind(b"\n") + 1]  # the rest of its last line is still to come
            at[path] = at.get(path, 0) + len(data)
            for line in data.decode("utf-8", "replace").splitlines():
                quiet = False
                typer.echo(prefix(path.stem, line))
        if quiet and (not follow or not running):
            return
        if quiet:
            time.sleep(0.2)
