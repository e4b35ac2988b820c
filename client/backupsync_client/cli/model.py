"""`backupsync get-model`: a job's model, from wherever it lies to a directory or a store."""

import os
import signal
import tempfile
from pathlib import Path
from typing import Annotated

import typer

from backupsync.errors import BackupSyncError
from backupsync.stores import ObjectStore, address_problem, is_address
from backupsync_client.cli.answers import give
from backupsync_client.cli.jobs import CommandResult, Jobs
from backupsync_client.cli.options import JobName, Output, OutputOption, ReaderImage
from backupsync_client.cli.target import on_cluster_unless_said


@on_cluster_unless_said
def get_model(
    jobs: Jobs,
    job: JobName,
    out: Annotated[
        str,
        typer.Option(
            "--out",
            metavar="DIRECTORY",
            help="Where the files are written, over those of the same name; may be s3://…",
        ),
    ] = ".",
    ema: Annotated[
        bool, typer.Option("--ema", help="The moving average of the parameters (model-ema.safetensors) too.")
    ] = False,
    best: Annotated[
        bool, typer.Option("--best", help="That of the best evaluation instead (model-best.safetensors).")
    ] = False,
    image: ReaderImage = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Fetch the job's model (model.safetensors): the finished one, or that of its newest checkpoint.

    On a cluster it is read in the aggregator's pod while that runs, else from the checkpoint volume by a
    short-lived pod. An object store is read from here, with your own credentials.
    """
    if ema and best:
        raise BackupSyncError(
            "--ema and --best exclude each other: the best is an average where the job keeps one"
        )
    # What ends it politely must not leave its pod behind, either.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    store = _store_at(str(out))
    sizes = {}
    there = set(store.names()) if store else {file.name for file in Path(out).glob("*.safetensors")}
    with tempfile.TemporaryDirectory(prefix="backupsync-") as passing:
        for file in jobs.get_model(
            job, Path(passing if store else out), averaged=ema, best=best, image=image
        ):
            if store:
                store.upload(file, file.name)
            sizes[f"{store.address}/{file.name}" if store else str(file)] = file.stat().st_size
    text = [
        f"{file}  ({size:,} bytes{', in place of an earlier one' if Path(file).name in there else ''})"
        for file, size in sizes.items()
    ]
    give(CommandResult(text=text, data={"job": job, "files": list(sizes)}), output)


def _store_at(out: str) -> ObjectStore | None:
    if not is_address(out):
        there = next(
            place for place in (Path(out).absolute(), *Path(out).absolute().parents) if os.path.lexists(place)
        )
        if not there.is_dir() or not os.access(there, os.W_OK):
            raise BackupSyncError(f"--out {out}: {there} is no directory that can be written; name one")
        return None
    if problem := address_problem(out):
        raise BackupSyncError(f"--out {problem}")
    return ObjectStore(out, "--out")
