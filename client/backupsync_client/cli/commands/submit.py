"""`backupsync submit` and `backupsync wait`."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Annotated, Final

import typer
from rich.console import RenderableType
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn
from rich.text import Text

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync_client.cli.backend_selection import with_cluster
from backupsync_client.cli.cluster_backend import ClusterBackend
from backupsync_client.cli.cluster_status import JOB_ENDED, follow_job, job_line
from backupsync_client.cli.job_source import DryRunOption, JobOptions, to_yaml
from backupsync_client.cli.options import JobName, Output, OutputOption, option_group
from backupsync_client.cli.output import print_json, print_message
from backupsync_client.cli.script_submission import PodOptions, UploadOptions, submission_of
from backupsync_client.cluster import Client, Ended, Job, TimedOut
from backupsync_client.cluster.job_secret import secret_of
from backupsync_client.cluster.project_upload.project_archive import fits_client_side_apply
from backupsync_client.cluster.project_upload.upload import UploadProgress
from backupsync_client.cluster.references import claim_warnings
from backupsync_client.cluster.submission import Submission
from backupsync_client.cluster.watch import UNTIL, failure_reason
from backupsync_client.console import print_text
from backupsync_client.display import LiveDisplay, PlainDisplay

TIMED_OUT: Final = 124
"""Exit code for a timeout, as in timeout(1)."""
_Replace = Annotated[
    bool,
    typer.Option(
        "--replace",
        help="Replace a finished or suspended job with this name, and keep its files. A script runs in the "
        "same working directory, with the new code.",
    ),
]
_Resume = Annotated[
    bool,
    typer.Option(
        "--resume",
        help="Continue a finished, suspended or deleted job with this name from its latest checkpoint, for "
        "example with corrected code or more iterations. Waits for a job that is being suspended.",
    ),
]
_Follow = Annotated[
    bool,
    typer.Option(
        "--follow",
        "-f",
        help="Watch the job until it ends. Exits with 0 if it succeeds, 1 if it fails. Ctrl-C leaves "
        "the job running.",
    ),
]
_Standalone = Annotated[
    bool,
    typer.Option("--standalone", help="This option is rejected, because each worker on a cluster is a node."),
]


@with_cluster
@option_group("job_options", JobOptions)
@option_group("pods", PodOptions)
@option_group("uploads", UploadOptions)
def submit(
    target: ClusterBackend,
    job_options: JobOptions,
    pods: PodOptions,
    uploads: UploadOptions,
    replace: _Replace = False,
    follow: _Follow = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TEXT,
    standalone: _Standalone = False,
    resume: _Resume = False,
) -> None:
    """Submit a job and its training code to a Kubernetes cluster.

    `backupsync submit job.yaml --follow` submits a manifest and watches the job. A torchrun script needs no
    manifest, and runs in DDP mode: `backupsync submit --workers 7 --backup-workers 1 train.py --lr 3e-4`.

    The job is validated locally and by the API server before anything is created. With --dry-run, the output
    includes the uploaded code, so that `kubectl apply` can create the job. It shows the Secret for --env
    and for passwords without its values.

    In a git work tree, or with --project, the whole project is uploaded. Otherwise, only the script, the
    modules and packages beside it that it imports, and the files that its arguments name are uploaded.
    """
    if standalone:
        raise BackupSyncError(
            "--standalone: applies only to `backupsync run`, because each worker on a cluster is a node of "
            "its own; omit the option, and let the script take its rank from RANK and its GPU from LOCAL_RANK"
        )
    if replace and resume:
        raise BackupSyncError("--replace starts a job over, and --resume continues it; use only one of them")
    source = job_options.source(pods.processes)
    selection = uploads.selection(source, dry_run=dry_run)
    read = partial(submission_of, source, pods, namespace=target.namespace)
    if dry_run:
        submission = read(selection, default_namespace="")
        _print_objects(submission, output)
        print_message(f"job {submission.name}: not submitted; program: {submission.program_source}")
        _print_notes([*submission.remarks, submission.note, _secret_note(submission)])
        _print_notes(claim_warnings(submission.job))
        if replace or resume:
            _print_notes([f"this output is for a new job, without {'--resume' if resume else '--replace'}"])
        return
    with target.client() as client:
        submission = read(selection, default_namespace=client.namespace)
        job = _send(client, pods, replace, resume, submission)
        if follow:
            job = _follow(client.within(job.namespace), job, target)
    if output is Output.JSON:
        print_json(job)
    elif not follow:
        print_text(f"job {job.name}: follow it with `{_logs_command(submission, target, job)}`")
    if follow and job.state != "Succeeded":
        raise typer.Exit(JOB_ENDED)


@with_cluster
def wait(
    target: ClusterBackend,
    job: JobName,
    until: Annotated[
        str, typer.Option("--for", metavar="STATE", help=f"State to wait for: {', '.join(UNTIL)}.")
    ] = "succeeded",
    timeout: Annotated[
        float | None, typer.Option(metavar="SECONDS", help="Maximum time to wait. (default: no limit)")
    ] = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Wait for a job on a cluster to reach a state.

    Exits with 0 when the state is reached, and with 124 on timeout. Exits with 1 if the state can no longer
    be reached because the job failed, was deleted or was rejected.
    """
    state = next((name for name in UNTIL if name == until.lower()), None)
    if state is None:
        raise BackupSyncError(f"--for {until!r}: unknown state; choose from: {', '.join(UNTIL)}")
    with target.client() as client:
        try:
            reached = client.wait(job, state, timeout=timeout)
        except (Ended, TimedOut) as error:
            print_message(str(error))
            raise typer.Exit(JOB_ENDED if isinstance(error, Ended) else TIMED_OUT) from None
    if output is Output.JSON:
        print_json(reached)
    else:
        print_text(f"job {job}: deleted" if state == "deleted" else job_line(reached))


def _send(client: Client, pods: PodOptions, replace: bool, resume: bool, submission: Submission) -> Job:
    _print_notes([*submission.remarks, *client.check(submission, pods.references)])
    with _upload_progress(submission.archive) as progress:
        if replace or resume:
            job, about_earlier_job = client.replace(
                submission, progress, resume=resume, on_wait=print_message
            )
        else:
            job = client.send(submission, progress)
            about_earlier_job = ""
    place = f"namespace {job.namespace} of context {client.context}"
    if about_earlier_job:
        print_message(f"job {job.name}: {about_earlier_job}")
    print_message(f"job {job.name}: submitted to {place}; program: {submission.program_source}")
    _print_notes([submission.note])
    return job


def _print_notes(notes: Iterable[str]) -> None:
    for note in filter(None, notes):
        print_message(f"note: {note}")


def _logs_command(submission: Submission, target: ClusterBackend, job: Job) -> str:
    source = "--rank 0" if submission.job["spec"]["program"].get("ddp") else "--all"
    return f"backupsync logs {job.name} {source} -f {_flags(target, job)}"


def _print_objects(submission: Submission, output: Output) -> None:
    """Print the objects of `submit --dry-run`, which have a namespace only if the user named one."""
    if not fits_client_side_apply(submission.program):
        print_message("note: the program's ConfigMap exceeds 256 KiB, so use `kubectl apply --server-side`")
    objects = [*submission.others]
    secret = secret_of(submission.job) if submission.secret_data else None
    for created in filter(None, (secret, submission.program, submission.job)):
        metadata = {key: value for key, value in created["metadata"].items() if value}
        objects.append(created | {"metadata": metadata})
    if output is Output.JSON:
        print_json({"apiVersion": "v1", "kind": "List", "items": objects})
    else:
        typer.echo(to_yaml(*objects), nl=False)


def _secret_note(submission: Submission) -> str:
    """Say how to fill the Secret that `--dry-run` prints. Empty values would let the job run with them."""
    if not submission.secret_data:
        return ""
    name = names.variables_name(submission.name)
    namespace = submission.job["metadata"].get("namespace")
    place = f" -n {namespace}" if namespace else ""
    literals = " ".join(f"--from-literal {key}=VALUE" for key in submission.secret_data)
    return (
        f"Secret {name} is shown without its values, for which the pods would wait; before `kubectl apply`, "
        f"run `kubectl create secret generic {name}{place} {literals}`"
    )


def _follow(client: Client, job: Job, target: ClusterBackend) -> Job:
    try:
        ended = follow_job(client, job.name)
    except KeyboardInterrupt:
        flags = _flags(target, job)
        print_message(
            f"job {job.name}: keeps running; watch it with `backupsync status {job.name} -f {flags}`"
        )
        raise
    print_message(f"{job_line(ended)}{failure_reason(ended)}")
    return ended


def _flags(target: ClusterBackend, job: Job) -> str:
    """Return the options that select the job's cluster and namespace, for commands that messages suggest."""
    if target.namespace:
        return target.flags
    other_flags = target.flags.replace("--cluster", "").strip()
    return f"{other_flags} -n {job.namespace}".strip()


@contextmanager
def _upload_progress(archive: bytes | None) -> Iterator[UploadProgress | None]:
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
