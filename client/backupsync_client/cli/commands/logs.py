"""`backupsync logs`."""

from typing import Annotated

import typer

from backupsync_client.cli.backend import Backend, LogOptions
from backupsync_client.cli.backend_selection import with_backend
from backupsync_client.cli.options import JobName, Output, OutputOption


@with_backend
def logs(
    jobs: Backend,
    job: JobName,
    rank: Annotated[
        int | None, typer.Option(metavar="RANK", help="Print the log of the worker with this rank.")
    ] = None,
    shard: Annotated[
        int | None,
        typer.Option(metavar="INDEX", help="Print the log of the parameter server shard with this index."),
    ] = None,
    aggregator: Annotated[
        bool,
        typer.Option(
            "--aggregator",
            help="Print the log of the aggregator (the job's parameter server). This is the default.",
        ),
    ] = False,
    everyone: Annotated[
        bool,
        typer.Option(
            "--all", help="Print the logs of all of the job's processes, prefixing each line with its source."
        ),
    ] = False,
    attempt: Annotated[
        int | None,
        typer.Option(
            metavar="NUMBER",
            help="Print the log of this attempt. A process starts as attempt 1, and each restart adds 1. "
            "(default: the latest)",
        ),
    ] = None,
    previous: Annotated[
        bool,
        typer.Option("--previous", "-p", help="Print the log from before the process was last restarted."),
    ] = False,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Stream the log, and wait for pods that start later.")
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Print the logs of a job's workers, parameter server or other processes."""
    choice = LogOptions(rank, aggregator, everyone, attempt, previous, follow, shard)
    choice.check()
    jobs.print_logs(job, choice, output)
