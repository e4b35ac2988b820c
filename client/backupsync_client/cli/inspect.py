"""Commands that look at a job and change nothing."""

from typing import Annotated

import typer

from backupsync_client.cli.answers import give
from backupsync_client.cli.jobs import Jobs, LogChoice
from backupsync_client.cli.options import JobName, Output, OutputOption
from backupsync_client.cli.target import targeted


@targeted
def list_jobs(
    jobs: Jobs,
    all_namespaces: Annotated[
        bool, typer.Option("--all-namespaces", "-A", help="Those of every namespace of the cluster.")
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """List the jobs that are known there."""
    give(jobs.list(all_namespaces=all_namespaces), output)


@targeted
def status(
    jobs: Jobs,
    job: JobName,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            "-f",
            help="On a cluster: show it until it ends; exit with 0 if it succeeds, with 1 if it fails.",
        ),
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Show how the job stands."""
    give(jobs.status(job, follow=follow), output)


@targeted
def events(jobs: Jobs, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Show what happened, and why, in order."""
    give(jobs.events(job), output)


@targeted
def explain(jobs: Jobs, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Say why the job stands as it does: conditions, what was decided and why, what is in its way."""
    give(jobs.explain(job), output)


@targeted
def logs(
    jobs: Jobs,
    job: JobName,
    rank: Annotated[
        int | None, typer.Option("--rank", metavar="R", help="A worker's; the aggregator's without it.")
    ] = None,
    aggregator: Annotated[bool, typer.Option("--aggregator", help="The aggregator's (default).")] = False,
    everyone: Annotated[
        bool, typer.Option("--all", help="Everyone's, merged, each line with whose it is.")
    ] = False,
    attempt: Annotated[
        int | None,
        typer.Option("--attempt", metavar="A", help="This attempt's (or epoch's); the newest one's without."),
    ] = None,
    previous: Annotated[
        bool, typer.Option("--previous", "-p", help="Those of the attempt before the newest.")
    ] = False,
    follow: Annotated[
        bool,
        typer.Option("--follow", "-f", help="Wait for more: for the first pod, and for each next attempt."),
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Print the log of a worker, of the aggregator, or of everyone."""
    choice = LogChoice(rank, aggregator, everyone, attempt, previous, follow)
    choice.check()
    jobs.print_logs(job, choice, output)


@targeted
def metrics(jobs: Jobs, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Print where /metrics are served; with -o json as Prometheus file_sd targets."""
    give(jobs.metrics(job), output)
