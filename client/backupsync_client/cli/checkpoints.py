"""`backupsync checkpoints`: what jobs of one name have left on their common claim."""

import signal
from typing import Annotated

import typer

from backupsync_client.cli.answers import print_structures
from backupsync_client.cli.options import JobName, Output, OutputOption, ReaderImage
from backupsync_client.cli.target import Cluster, on_cluster
from backupsync_client.cluster import Run


@on_cluster
def checkpoints(
    target: Cluster,
    job: JobName,
    remove: Annotated[
        list[str] | None,
        typer.Option(
            "--remove",
            metavar="RUN",
            help="Remove what this run has left; may be repeated. `all`: every run but the present job's.",
        ),
    ] = None,
    image: ReaderImage = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """List what this job and earlier ones of its name keep on their common claim, and remove what is old.

    It is read as by `get-model`. Each run is named by the uid of its job.
    """
    # What ends it politely must not leave its pod behind, either.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with target.client() as client:
        runs = client.checkpoints(job, remove=remove or (), image=image)
    if output is Output.JSON:
        print_structures(runs)
        return
    for run in runs:
        typer.echo(_line(run))
    if not runs:
        typer.echo(f"job {job}: nothing is kept yet")


def _line(run: Run) -> str:
    newest = "no checkpoint" if run.iteration is None else f"iteration {run.iteration}"
    held = "model" if run.model else newest
    note = "removed" if run.removed else "this job" if run.current else ""
    written = run.written.strftime("%Y-%m-%d %H:%M")
    return f"{run.uid}  {written}  {run.size / 1e6:>10,.1f} MB  {held:<18}{note}".rstrip()
