"""`backupsync submit` and `backupsync wait`."""

from pathlib import Path
from typing import Annotated, Final

import typer

from backupsync.errors import BackupSyncError
from backupsync.runtime.import_path import program_directory_of
from backupsync.spec.overrides import Overrides
from backupsync_client.cli.backend_selection import with_cluster
from backupsync_client.cli.cluster_backend import ClusterBackend
from backupsync_client.cli.cluster_status import ENDED, follow_job, job_line
from backupsync_client.cli.job_source import (
    BackupWorkersOption,
    DdpOption,
    DryRunOption,
    JobFile,
    ModuleOption,
    ScriptArguments,
    ScriptResumesOption,
    ShardsOption,
    WorkersOption,
    aggregation_fields,
    ddp_fields,
    job_source,
    to_yaml,
)
from backupsync_client.cli.options import JobName, NameOption, Output, OutputOption, SetOption
from backupsync_client.cli.output import print_json, print_message
from backupsync_client.cli.script_submission import DEFAULT_STORAGE, PodOptions, submission_of
from backupsync_client.cli.validation import check_entrypoint, raise_problems
from backupsync_client.cluster import Client, Ended, Job, TimedOut
from backupsync_client.cluster.submission import Submission
from backupsync_client.cluster.watch import UNTIL, failure_reason

TIMED_OUT: Final = 124
"""Exit code for a timeout, as in timeout(1)."""


@with_cluster
def submit(
    target: ClusterBackend,
    file: JobFile,
    arguments: ScriptArguments = None,
    workers: WorkersOption = None,
    backup_workers: BackupWorkersOption = None,
    shards: ShardsOption = None,
    ddp: DdpOption = False,
    module: ModuleOption = False,
    script_resumes: ScriptResumesOption = False,
    image: Annotated[
        str | None,
        typer.Option(
            "--image",
            metavar="IMAGE",
            help="With a script, the image of the workers and the chief. Any image with Python 3.11 to 3.13 "
            "and torch 2.6 or newer works. (default: the operator's worker image)",
        ),
    ] = None,
    packages: Annotated[
        list[str] | None,
        typer.Option(
            "--package",
            metavar="REQUIREMENT",
            help="With a script, a package that pip installs when a pod starts, such as 'peft>=0.15'; can be "
            "repeated.",
        ),
    ] = None,
    gpus: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="COUNT",
            help="With a script, the number of NVIDIA GPUs per worker, which runs one process for each. A "
            "chief then gets one GPU too.",
        ),
    ] = None,
    processes: Annotated[
        int | None,
        typer.Option(
            min=1, metavar="COUNT", help="Number of processes per worker. (default: --gpus, or else 1)"
        ),
    ] = None,
    storage: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="With a script, the size of the volume that holds its working directory. With "
            f"--script-resumes, it is ReadWriteMany. (default: {DEFAULT_STORAGE})",
        ),
    ] = None,
    name: NameOption = None,
    settings: SetOption = None,
    program: Annotated[
        Path | None,
        typer.Option(
            metavar="PATH",
            help="File or directory with your training code. It is uploaded in a ConfigMap and mounted at "
            "/program. (default: a script with the modules beside it that it imports; for a manifest, the "
            "code that spec.program names, unless the worker template has a custom image or mounts /program)",
        ),
    ] = None,
    no_program: Annotated[
        bool,
        typer.Option(
            "--no-program",
            help="Do not upload the training code. Use this if the worker image already contains it.",
        ),
    ] = False,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            "-f",
            help="Watch the job until it ends. Exits with 0 if it succeeds, 1 if it fails. Ctrl-C leaves "
            "the job running.",
        ),
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Submit a job and its training code to a Kubernetes cluster.

    The manifest is validated locally and by the API server before anything is created.

    A script needs no manifest: `backupsync submit --workers 6 --backup-workers 2 train.py --lr 3e-4`.
    With --dry-run, the output includes the uploaded code, so that `kubectl apply` can create the job.
    """
    if program is not None and no_program:
        raise BackupSyncError("--program and --no-program are mutually exclusive; pass only one")
    fields = ddp_fields(ddp, script_resumes) | aggregation_fields(workers, backup_workers, shards)
    fields["--processes"] = ("worker.processes", processes)
    source = job_source(file, arguments, Overrides.parse(settings, name), fields, module)

    def read(default_namespace: str) -> Submission:
        pods = PodOptions(image, gpus, storage, packages)
        found = submission_of(source, pods, target.namespace, default_namespace, program, pack=not no_program)
        _check_program(source.manifest, program, found)
        return found

    if dry_run:
        _print_objects(read(""), output)
        return
    with target.client() as client:
        submission = read(client.namespace)
        job = client.send(submission)
        print_message(
            f"job {job.name}: submitted to namespace {job.namespace}; program: {submission.program_source}"
        )
        if submission.note:
            print_message(f"note: {submission.note}")
        if follow:
            job = _follow(client.within(job.namespace), job, target)
    if output is Output.JSON:
        print_json(job)
    elif not follow:
        runs = submission.job["spec"]["program"]
        whose = "--chief" if runs.get("chief") else "--rank 0" if runs.get("ddp") else "--all"
        typer.echo(
            f"job {job.name}: follow it with `backupsync logs {job.name} {whose} -f {_flags(target, job)}`"
        )
    if follow and job.state != "Succeeded":
        raise typer.Exit(ENDED)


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
    state = next((known for known in UNTIL if known == until.lower()), None)
    if state is None:
        raise BackupSyncError(f"--for {until!r}: unknown state; choose from: {', '.join(UNTIL)}")
    with target.client() as client:
        try:
            found = client.wait(job, state, timeout=timeout)
        except (Ended, TimedOut) as error:
            print_message(str(error))
            raise typer.Exit(ENDED if isinstance(error, Ended) else TIMED_OUT) from None
    if output is Output.JSON:
        print_json(found)
    else:
        typer.echo(f"job {job}: deleted" if state == "deleted" else job_line(found))


def _check_program(manifest: Path, program: Path | None, submission: Submission) -> None:
    """Raise ManifestError if the uploaded code lacks the entrypoint."""
    entrypoint = submission.job["spec"]["program"].get("entrypoint")
    if submission.program is None or entrypoint is None:
        return
    place = program_directory_of(manifest)
    if program is not None:
        place = program if program.is_dir() else program.parent
    raise_problems(manifest, check_entrypoint(entrypoint, place)[0])


def _print_objects(submission: Submission, output: Output) -> None:
    """Print the objects that would be created. They name a namespace only if the user did."""
    objects = [*submission.others]
    for each in filter(None, (submission.program, submission.job)):
        metadata = {key: value for key, value in each["metadata"].items() if value}
        objects.append(each | {"metadata": metadata})
    if output is Output.JSON:
        print_json({"apiVersion": "v1", "kind": "List", "items": objects})
    else:
        typer.echo(to_yaml(*objects), nl=False)
    if submission.note:
        print_message(f"note: {submission.note}")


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
    """Return the options that select the job's cluster and namespace, for use in hints."""
    flags = target.flags
    return (
        flags if target.namespace else f"{flags.replace('--cluster', '').strip()} -n {job.namespace}".strip()
    )
