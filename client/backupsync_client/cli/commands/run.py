"""`backupsync run` and `backupsync validate`."""

import os
import sys
from contextlib import AbstractContextManager, nullcontext, suppress
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from backupsync.checkpoints.resume_iteration import already_used
from backupsync.errors import BackupSyncError
from backupsync.inject import Profile, load_profile
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.runtime.file_status import is_file
from backupsync.runtime.formatting import format_count
from backupsync.runtime.import_path import program_directory_of
from backupsync.runtime.operating_system import require_linux
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync.spec.defaults import Backend, defaults_of, resolved_job
from backupsync.spec.manifest import manifest_warnings, parse_manifest_file
from backupsync.spec.overrides import Override
from backupsync_client.cli.commands.run_debug import check_debug_options, run_debug
from backupsync_client.cli.job_source import DryRunOption, JobOptions, JobSource, is_script, to_yaml
from backupsync_client.cli.options import Manifest, SetOption, StateDir, option_group, parse_overrides
from backupsync_client.cli.output import INTERRUPTED, print_message, print_warning
from backupsync_client.cli.script_rerun import local_rank_warning, reason_to_replace
from backupsync_client.cli.validation import check_job, raise_problems, read_job
from backupsync_client.cli.worker_template import parse_variables
from backupsync_client.console import LiteralConsole, print_text
from backupsync_client.formatting import defaults_text, with_option
from backupsync_client.local.events import Observer
from backupsync_client.local.job_setup import (
    PreparedJob,
    RunOptions,
    admitted,
    checkpoint_path,
    due_resume_iteration,
    start,
)
from backupsync_client.local.outputs import Outputs
from backupsync_client.local.progress.reporters import DdpProgress, LiveProgress, PlainProgress
from backupsync_client.local.progress.summary import render_summary
from backupsync_client.local.signals import SecondInterrupt
from backupsync_client.local.state_directory import JobDirectory, state_dir_option, state_root
from backupsync_client.local.validation import can_resume, torch_warnings
from backupsync_client.local.virtual_time import virtual_profile

_RESUME_ITERATION: Final = "checkpoint.resumeIteration"


class LogFormat(StrEnum):
    """Log format of the job's processes."""

    TEXT = "text"
    JSON = "json"


_Inject = Annotated[
    Path | None,
    typer.Option(
        metavar="PROFILE",
        help="Inject the artificial worker delays that this YAML file describes. Use 'none' to resume a "
        "job without its earlier delays.",
    ),
]
_Trace = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE",
        help="Also write the trace (a JSONL record of every gradient and update) to this file.",
    ),
]
_Report = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="Write a JSON report of the run's speed, losses and workers to this file."
    ),
]
_Replay = Annotated[
    Path | None,
    typer.Option(
        metavar="TRACE", help="Repeat an earlier run bit for bit, from the file that it wrote with --trace."
    ),
]
_Replace = Annotated[
    bool, typer.Option("--replace", help="Delete any earlier run with this name and start from scratch.")
]
_Resume = Annotated[
    bool, typer.Option("--resume", help="Resume from the latest checkpoint even if the job has ended.")
]
_LogFormat = Annotated[
    LogFormat,
    typer.Option(metavar="text|json", help="Format of the log lines that the job's processes write."),
]
_Quiet = Annotated[
    bool,
    typer.Option("--quiet", "-q", help="Print only the summary, without progress or the program's output."),
]
_Debug = Annotated[
    bool,
    typer.Option(
        "--debug",
        help="Train a Program with one worker in this process, where breakpoint() and debuggers work. "
        "Nothing times out or restarts, and the job's checkpoints and state are left alone.",
    ),
]
_Local = Annotated[
    bool,
    typer.Option(
        "--local", help="Run the job as processes on this machine. This is the default.", show_default=False
    ),
]
_Context = Annotated[
    str | None,
    typer.Option(
        metavar="CONTEXT",
        help="This option is rejected, because `run` only runs jobs on this machine. Use `backupsync "
        "submit` for a cluster.",
    ),
]
_Virtual = Annotated[
    Path | None,
    typer.Option(
        metavar="PROFILE",
        help="Train the real model on a simulated clock (virtual time). This YAML file sets how long each "
        "worker's steps take.",
    ),
]
_Processes = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="COUNT",
        help="With a script, the number of processes per worker, which use one GPU each (default: 1). With "
        "--virtual, the number of real processes that compute gradients for the simulated workers "
        "(default: one per core; one per worker if the job uses program.script or aggregation.localSteps).",
    ),
]
_Standalone = Annotated[
    bool,
    typer.Option(
        "--standalone",
        help="In DDP mode, give the script what `torchrun --standalone` does: all workers form one node, so "
        "LOCAL_RANK equals RANK and all GPUs are visible, and Ctrl-C arrives as SIGINT. Without it, each "
        "worker is a node, as on a cluster. A resumed job keeps this option.",
    ),
]


@option_group("job_options", JobOptions)
def run(
    job_options: JobOptions,
    standalone: _Standalone = False,
    inject: _Inject = None,
    trace: _Trace = None,
    report: _Report = None,
    replay: _Replay = None,
    replace: _Replace = False,
    resume: _Resume = False,
    log_format: _LogFormat = LogFormat.TEXT,
    quiet: _Quiet = False,
    local: _Local = True,  # noqa: ARG001 -- accepted for symmetry with the other commands
    context: _Context = None,
    state_dir: StateDir = None,
    virtual: _Virtual = None,
    processes: _Processes = None,
    dry_run: DryRunOption = False,
    debug: _Debug = False,
) -> None:
    """Run a job on this machine.

    Starts one aggregator and N+b workers as local processes. Ctrl-C writes a checkpoint and stops the job;
    run the command again without --replace to resume. A second Ctrl-C stops immediately.

    `backupsync init --template program` writes an example, which `backupsync run job.yaml` trains.

    A torchrun script needs no manifest, and runs in DDP mode: `backupsync run --standalone --workers 7
    --backup-workers 1 train.py --lr 3e-4`. Ctrl-C sends it SIGINT, or SIGTERM with --script-saves-on-sigterm
    or without --standalone. The same command then resumes the job only with --script-resumes. With other
    arguments, or after the script has ended, it starts a new run.
    """
    if job_options.module or is_script(job_options.file):
        source = job_options.source(processes)
        processes = None
    else:  # --processes belongs to --virtual
        source = job_options.source()
    _reject_context(source, context)
    _check_virtual_options(virtual, inject, replay, processes)
    text = source.text()
    job = _read(source, text, dry_run, standalone)
    manifest = source.manifest
    require_linux()
    directory = JobDirectory(state_root(state_dir), job.metadata.name)
    _export(parse_variables(source.env))
    if debug:
        timings = {"--inject": inject, "--virtual": virtual, "--replay": replay}
        check_debug_options(directory.name, resume, timings)
        raise typer.Exit(
            run_debug(
                job, manifest, directory, trace=trace, report=report, log_format=log_format, quiet=quiet
            )
        )
    if replay is not None:
        # Imported late, because it needs torch.
        from backupsync_client.local.replay import replay as recompute  # noqa: PLC0415

        raise typer.Exit(recompute(job, manifest, replay, checkpoint_path(job, directory)))
    replaced = reason_to_replace(job, directory) if source.is_script and not (replace or resume) else ""
    arguments = _resume_arguments(source, text, job)
    options = RunOptions(
        replace=replace or bool(replaced),
        resume=resume,
        log_format=log_format,
        injection=_profile(inject) if virtual is None else virtual_profile(virtual, job.spec),
        virtual=virtual is not None,
        processes=processes,
        standalone=standalone,
        shows_output=not quiet,
        command_line=with_option(arguments, "--standalone") if standalone else arguments,
    )
    outputs = Outputs(directory, trace, report, traced=job.spec.trace.limit_mebibytes > 0)
    outputs.check()
    with admitted(job, manifest, directory, options, _import_spinner(quiet)) as prepared:
        if replaced:
            print_message(f"job {directory.name}: starting a new run, because the earlier one {replaced}")
        if prepared.settings.standalone and not standalone:
            print_message(f"job {directory.name}: keeps --standalone from its earlier run, until --replace")
        warning = local_rank_warning(job.spec, program_directory_of(manifest))
        if warning and not prepared.settings.standalone:
            print_message(warning)
        raise typer.Exit(_run(prepared, outputs, options, quiet))


def validate(manifest: Manifest, settings: SetOption = None) -> None:
    """Validate a manifest and report all of its problems.

    Your training code is not run, so errors in it or in spec.program.args appear only when the job starts.
    """
    job = read_job(manifest, parse_overrides(settings, None))
    problems, warnings = check_job(manifest, job)
    raise_problems(manifest, problems)
    aggregation = job.spec.aggregation
    processes = job.spec.worker.process_count
    facts = [
        f"job {job.metadata.name}",
        f"mode {aggregation.mode}",
        format_count(aggregation.workers, "worker"),
        format_count(aggregation.backup_workers, "backup worker"),
        _training_summary(job.spec),
    ]
    if aggregation.steps > 1:
        facts.append(f"{aggregation.steps} local steps")
    if aggregation.wire.compresses:
        facts.append(f"{aggregation.wire.compression} compression")
    if processes > 1:
        facts.append(f"{processes} processes per worker")
    print_text(f"{manifest}: valid: {', '.join(facts)}")
    for place, resolved in (("locally", resolved_job(job, Backend())), ("on a cluster", expected_job(job))):
        if values := defaults_of(resolved):
            print_text(f"  defaults {place}: {defaults_text(values)}")
    for remark in (*warnings, *manifest_warnings(manifest), *torch_warnings(job)):
        print_message(f"{manifest}: {remark}")


def _training_summary(spec: JobSpec) -> str:
    if spec.is_ddp:
        return f"{spec.program.target} in DDP mode"
    training = spec.training
    ends = {"iteration": training.iterations, "example": training.examples, "epoch": training.epochs}
    end = next(format_count(value, unit) for unit, value in ends.items() if value is not None)
    return f"batch size {training.batch_size}, {end}"


def _read(source: JobSource, text: str, dry_run: bool, standalone: bool) -> BackupSyncJob:
    if is_script(source.file) and not is_file(source.file):
        raise BackupSyncError(f"{source.file}: no such script in {Path.cwd()}")
    job = read_job(source.manifest, source.changes, text)
    if standalone and not job.spec.is_ddp:
        raise BackupSyncError(
            "--standalone: applies only to a torchrun script; set spec.program.ddp to true, or omit the "
            "option"
        )
    if dry_run:
        parsed = parse_manifest_file(text, str(source.manifest), source.changes)
        typer.echo(to_yaml(*parsed.others, parsed.document), nl=False)
        for option, given in {"--env": parse_variables(source.env), "--standalone": standalone}.items():
            if given:
                print_message(
                    f"note: a local job's manifest does not hold {option}; pass it again when you run it"
                )
        raise typer.Exit
    return job


def _resume_arguments(source: JobSource, text: str, job: BackupSyncJob) -> str:
    """Return the arguments that resume `job`, without its `resumeIteration`, which applies only once."""
    if job.spec.checkpoint.resume_iteration is None:
        return source.command_line
    removal = Override.parse(f"{_RESUME_ITERATION}=null")
    settings = [setting for setting in source.changes.settings if setting.path != removal.path]
    changes = source.changes._replace(settings=tuple(settings))
    if read_job(source.manifest, changes, text).spec.checkpoint.resume_iteration is not None:
        changes = changes._replace(settings=(*settings, removal))
    return source._replace(changes=changes).command_line


def _export(variables: dict[str, str]) -> None:
    """Set variables, and the entries of a PYTHONPATH among them, for the job's processes to inherit."""
    os.environ.update(variables)
    sys.path += [
        str(Path(entry).absolute()) for entry in variables.get("PYTHONPATH", "").split(os.pathsep) if entry
    ]


def _reject_context(source: JobSource, context: str | None) -> None:
    if context is not None:
        raise BackupSyncError(
            f"--context {context}: `run` only runs jobs locally; for a cluster, use: "
            f"backupsync submit {with_option(source.command_line, f'--context {context}')}"
        )


def _check_virtual_options(
    virtual: Path | None, inject: Path | None, replay: Path | None, processes: int | None
) -> None:
    if virtual is None and processes is not None:
        raise BackupSyncError(
            f"--processes {processes}: requires --virtual PROFILE; without it, each worker always has its "
            "own process"
        )
    if virtual is not None and (inject or replay):
        other = "--inject" if inject else "--replay"
        raise BackupSyncError(
            f"--virtual and {other} are mutually exclusive: each of them controls when the workers' "
            "gradients arrive; pass only one"
        )


def _run(prepared: PreparedJob, outputs: Outputs, options: RunOptions, quiet: bool) -> int:
    observer = _observer(prepared, quiet)
    _warn_about_used_iteration(prepared)
    mode = prepared.directory.read_job().spec.stragglers.mode
    if prepared.settings.virtual_processes and mode != "Observe":
        print_message(
            "spec.stragglers.mode has no effect with --virtual, because slow workers are not replaced in "
            "virtual time; use `backupsync simulate` to see what it would do"
        )
    outputs.link_trace()
    engine = start(prepared, observer, options)
    try:
        status = engine.run(outputs.link_trace)
    except SecondInterrupt:
        observer.close()
        print_message(f"job {prepared.directory.name}: all processes were killed; {_resume_hint(prepared)}")
        return INTERRUPTED
    finally:
        observer.close()
        outputs.finish()
    summary = outputs.summary(engine.job, status, _resume_hint(prepared))
    # Do not wrap lines in redirected output, so that it can be searched.
    console = LiteralConsole(stderr=True, width=None if sys.stderr.isatty() else 1000)
    console.print(render_summary(summary))
    if outputs.problem:
        print_message(outputs.problem)
    if status.phase == "Succeeded":
        return 0
    return 1 if status.phase == "Failed" else INTERRUPTED


def _import_spinner(quiet: bool) -> AbstractContextManager[object]:
    console = LiteralConsole(stderr=True)
    return console.status("importing torch …") if console.is_terminal and not quiet else nullcontext()


def _observer(prepared: PreparedJob, quiet: bool) -> Observer:
    if quiet:
        return Observer()
    observer: Observer = PlainProgress()
    if prepared.directory.read_job().spec.is_ddp:
        observer = DdpProgress(prepared.directory)
    elif sys.stderr.isatty():
        observer = LiveProgress()
    if prepared.resumed_from is not None:
        injected = ""
        if prepared.settings.virtual_processes:
            injected = "; it still runs in virtual time (the simulated clock of --virtual)"
        elif (prepared.settings.injection or {}).get("rules"):
            injected = "; artificial stragglers are still injected (pass --inject none to turn them off)"
        changed = f"; with these changes: {prepared.changes}" if prepared.changes else ""
        print_message(f"job {prepared.directory.name}: resuming from {_origin(prepared)}{changed}{injected}")
    return observer


def _origin(prepared: PreparedJob) -> str:
    spec = prepared.directory.read_job().spec
    if (iteration := due_resume_iteration(spec, prepared.settings.checkpoint_directory)) is not None:
        return f"its checkpoint of iteration {iteration}, and abandoning the later ones"
    return "the script's latest checkpoint" if spec.is_ddp else "its latest checkpoint"


def _warn_about_used_iteration(prepared: PreparedJob) -> None:
    """Warn of a used `resumeIteration`. The aggregator cannot tell a resume from its own restart."""
    spec = prepared.directory.read_job().spec
    location = prepared.settings.checkpoint_directory
    iteration = spec.checkpoint.resume_iteration
    if iteration is not None and due_resume_iteration(spec, location) is None:
        print_warning("; ".join(already_used(iteration, location)))


def _resume_hint(prepared: PreparedJob) -> str:
    arguments = prepared.settings.manifest_source
    spec = prepared.directory.read_job().spec
    iteration = spec.checkpoint.resume_iteration
    with suppress(BackupSyncError):  # an unreachable object store must not cost the summary
        iteration = due_resume_iteration(spec, prepared.settings.checkpoint_directory)
    if iteration is not None:  # the job has yet to go back
        arguments = with_option(arguments, f"--set {_RESUME_ITERATION}={iteration}")
    if option := state_dir_option(prepared.directory.root):
        arguments = with_option(arguments, option)
    if not can_resume(spec):
        arguments = with_option(arguments, "--script-resumes")
        return f"if the script loads its own checkpoints, resume with `backupsync run {arguments}`"
    return f"resume with `backupsync run {arguments}`"


def _profile(path: Path | None) -> dict[str, Any] | None:
    if path is None:
        return None
    return (Profile() if str(path) == "none" else load_profile(path)).dump()
