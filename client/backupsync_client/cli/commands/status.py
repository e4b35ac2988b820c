"""Commands that show the state of jobs: `status`, `list`, `events`, `explain` and `logs`."""

import shutil
import sys
from typing import Annotated

import typer

from backupsync_client.cli.backend import LogOptions
from backupsync_client.cli.backend_selection import Backend, with_backend
from backupsync_client.cli.options import JobName, Output, OutputOption, option_group
from backupsync_client.cli.output import print_json, print_result
from backupsync_client.console import print_text
from backupsync_client.formatting import wrap_lines


@with_backend
def list_jobs(
    jobs: Backend,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="List jobs in all namespaces (cluster only).")
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """List jobs."""
    print_result(jobs.list_jobs(all_namespaces=all_namespaces), output)


@with_backend
def status(
    jobs: Backend,
    job: JobName,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            "-f",
            help="Keep showing the status until the job ends, and exit with 1 if it fails (cluster only).",
        ),
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Show a job's state, progress and workers."""
    print_result(jobs.status(job, follow=follow), output)


@with_backend
def events(jobs: Backend, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """List a job's events, oldest first."""
    print_result(jobs.events(job), output)


@with_backend
def explain(
    jobs: Backend,
    job: JobName,
    everything: Annotated[
        bool,
        typer.Option("--all", help="Also show normal conditions, and earlier decisions with their times."),
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Explain why a job is in its current state.

    The first three lines say how the job is doing, why, and what happens next or what to do.
    """
    if output is Output.JSON:
        print_json({"job": job, "reasons": jobs.explain(job)})
        return
    text = "\n".join(jobs.describe(job, everything=everything))
    if sys.stdout.isatty():  # in a pipe, `head -3` gets the whole answer
        text = "\n".join(wrap_lines(text, shutil.get_terminal_size().columns))
    print_text(text)


@with_backend
@option_group("choice", LogOptions)
def logs(jobs: Backend, job: JobName, choice: LogOptions, output: OutputOption = Output.TEXT) -> None:
    """Print the logs of a job's workers, parameter server or other processes."""
    choice.check()
    jobs.print_logs(job, choice, output)
