"""`backupsync get-model` and `backupsync checkpoints`."""

import os
import signal
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from backupsync.checkpoints.layout import AVERAGED, BEST, CLAIMS, MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.safetensors_file import model_iteration
from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import is_dir
from backupsync.runtime.formatting import format_size
from backupsync.spec.store_urls import is_store_url, store_url_problem
from backupsync_client.cli.backend import CommandResult, ModelOptions
from backupsync_client.cli.backend_selection import Backend, with_cluster_default
from backupsync_client.cli.cluster_backend import ClusterBackend
from backupsync_client.cli.local_backend import LocalBackend
from backupsync_client.cli.options import JobName, Output, OutputOption, ReaderImage, option_group
from backupsync_client.cli.output import print_result
from backupsync_client.cluster import Conflict, Run, SavedCheckpoint
from backupsync_client.cluster.stored_run import stored_runs
from backupsync_client.formatting import number

_TIME: Final = "%Y-%m-%d %H:%M UTC"


@with_cluster_default
@option_group("choice", ModelOptions)
def get_model(
    jobs: Backend,
    job: JobName,
    out: Annotated[
        str,
        typer.Option(
            metavar="DIRECTORY",
            help="Directory or object store URL (such as s3://…) to save the model in.",
        ),
    ] = ".",
    *,
    choice: ModelOptions,
    output: OutputOption = Output.TEXT,
) -> None:
    """Download a job's model as model.safetensors.

    Downloads the final model, or the model in the latest checkpoint if the job has not finished. It warns if
    that model is untrained, and says how many iterations it is behind the job. A damaged checkpoint is
    skipped with a warning. A different file is replaced only if it is a model of the same run.

    The job is looked up on the cluster unless you pass --local, even if BACKUPSYNC_TARGET is local. The
    model is read from the pod of the aggregator (the parameter server), or through a temporary pod that
    mounts the checkpoint volume. Checkpoints in an object store are read directly, with your credentials.

    The download is verified against the checkpoint's SHA-256 and the file's header. The temporary pod mounts
    the volume read-only and is as restricted as the job's pods. It is deleted even on Ctrl-C, and exits after
    an hour if this command is killed. For a job that was deleted, pass --image.
    """
    if choice.averaged and choice.best:
        raise BackupSyncError(
            "--ema and --best are mutually exclusive: if the job keeps a moving average of its weights, "
            "--best already downloads the averaged weights"
        )
    if choice.best and choice.iteration is not None:
        raise BackupSyncError(
            f"--iteration {choice.iteration} and --best each choose a model; pass only one of them"
        )
    # Handle SIGTERM like Ctrl-C, so that the temporary pod is deleted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    store = _store_at(str(out))
    sizes = {}
    iteration = choice.iteration
    existing = set(store.names()) if store else {file.name for file in Path(out).glob("*.safetensors")}
    with tempfile.TemporaryDirectory(prefix="backupsync-") as staging:
        fetch = partial(jobs.get_model, job, choice=choice)
        if store is None:
            files = fetch(Path(out))
        else:
            models = [BEST] if choice.best else [MODEL, *([AVERAGED] if choice.averaged else [])]
            files = _fetch_for_store(fetch, store, () if choice.overwrite else models, Path(staging))
        for file in files:
            iteration = model_iteration(file)
            if store:
                store.upload(file, file.name)
            sizes[f"{store.address}/{file.name}" if store else str(file)] = file.stat().st_size
    replaced = ", replaced an existing file"
    origin = "" if iteration is None else f"iteration {iteration:,}, "
    text = [
        f"{file}  ({origin}{size:,} bytes{replaced if Path(file).name in existing else ''})"
        for file, size in sizes.items()
    ]
    print_result(
        CommandResult(text=text, data={"job": job, "files": list(sizes), "iteration": iteration}), output
    )


def _fetch_for_store(
    fetch: Callable[[Path], Sequence[Path]], store: ObjectStore, protected: Sequence[str], staging: Path
) -> Sequence[Path]:
    """Fetch a model onto copies of the store's claims and `protected` files, so that they are checked too."""
    (staging / CLAIMS).mkdir()
    for name in store.names():
        if name in protected or name.rpartition("/")[0] == CLAIMS:
            store.download(name, staging / name)
    try:
        return fetch(staging)
    except Conflict as error:
        raise Conflict(str(error).replace(str(staging), store.address)) from error


def _store_at(out: str) -> ObjectStore | None:
    if not is_store_url(out):
        existing = next(
            place for place in (Path(out).absolute(), *Path(out).absolute().parents) if os.path.lexists(place)
        )
        if not is_dir(existing) or not os.access(existing, os.W_OK):
            raise BackupSyncError(f"--out {out}: {existing} is not a writable directory; choose another")
        return None
    if problem := store_url_problem(out):
        raise BackupSyncError(f"--out {problem}")
    return ObjectStore(out, "--out")


@with_cluster_default
def checkpoints(
    jobs: Backend,
    job: JobName,
    remove: Annotated[
        list[str] | None,
        typer.Option(
            metavar="UID",
            help="Delete the checkpoints of the earlier job with this UID; can be repeated. Use 'all' to "
            "delete those of every earlier job with this name.",
        ),
    ] = None,
    image: ReaderImage = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """List a job's checkpoints, or remove those of earlier jobs.

    On a cluster, successive jobs with the same name share one volume. The list has a table for each of these
    runs, with the iterations that get-model --iteration, checkpoint.from.iteration and
    checkpoint.resumeIteration can choose, and the mean training loss of the last ten updates before each. The
    volume is read through the pod of the aggregator (the parameter server) or through a temporary pod, and an
    object store with your credentials. The job is looked up on the cluster unless you pass --local.
    """
    # Handle SIGTERM like Ctrl-C, so that the temporary pod is deleted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if isinstance(jobs, ClusterBackend):
        with jobs.client(announce=bool(remove)) as client:
            runs = client.checkpoints(job, remove=remove or (), image=image)
    else:
        runs = _local_runs(jobs, job, remove, image)
    text: list[str] = []
    for run in runs:
        if text:
            text.append("")
        text.append(_heading(job, run))
        if run.checkpoints and not run.removed:
            text.append(f"  {'ITERATION':>9}  {'LOSS':>9}  WRITTEN")
            text.extend(map(_checkpoint_line, run.checkpoints))
    print_result(CommandResult(text=text or [f"job {job}: no checkpoints yet"], data=runs), output)


def _local_runs(jobs: LocalBackend, job: str, remove: list[str] | None, image: str | None) -> list[Run]:
    if remove:
        raise BackupSyncError(
            f"--remove {remove[0]}: a local job keeps no checkpoints of earlier jobs; to delete this one's, "
            f"run `backupsync delete {job} --local --checkpoints`"
        )
    settings = jobs.settings_for_checkpoints(job, image, "its own checkpoints")
    return stored_runs(settings.checkpoint_directory, settings.uid)


def _checkpoint_line(checkpoint: SavedCheckpoint) -> str:
    note = "  abandoned" if checkpoint.abandoned else ""
    return f"  {checkpoint.iteration:>9}  {number(checkpoint.loss):>9}  {checkpoint.written:{_TIME}}{note}"


def _heading(job: str, run: Run) -> str:
    owner = f"job {job}" if run.current else "an earlier job"
    if run.script_files:
        contents = "its script's files"
    elif run.model:
        contents = "its final model"
    elif run.iteration is None:
        contents = "no checkpoint"
    else:
        contents = "no final model"
    state = "removed" if run.removed else f"last written {run.written:{_TIME}}"
    return f"{owner} (UID {run.uid}): {format_size(run.size)} with {contents}, {state}"
