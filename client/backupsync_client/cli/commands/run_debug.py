"""`backupsync run --debug`: its options, its progress and its result."""

import sys
from bdb import BdbQuit
from collections.abc import Mapping
from pathlib import Path

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.report.comparison import label_metrics
from backupsync.runtime.formatting import format_count
from backupsync.runtime.import_path import require_utf8_paths
from backupsync.spec import BackupSyncJob
from backupsync_client.cli.output import INTERRUPTED, print_message
from backupsync_client.cli.program_exception import ProgramRaised
from backupsync_client.formatting import count, evaluation_text, metrics_text, number
from backupsync_client.local.debug_run import debug_job, train
from backupsync_client.local.outputs import Outputs
from backupsync_client.local.sockets import temporary_directory
from backupsync_client.local.state_directory import JobDirectory
from backupsync_client.local.validation import require_training_packages
from backupsync_client.local.warm_start import resolve_warm_start, without_continuing


def check_debug_options(name: str, resume: bool, timings: Mapping[str, Path | None]) -> None:
    """Raise BackupSyncError if `--debug` is combined with `--resume`, or with an option in `timings`."""
    if resume:
        raise BackupSyncError(
            "--resume: a run with --debug always starts at iteration 0; to start from the job's latest "
            f"weights, pass --set checkpoint.from.job={name} instead"
        )
    for option, file in timings.items():
        if file is not None:
            raise BackupSyncError(
                f"{option} {file}: sets the timing of several workers, but --debug runs one; pass only one "
                "of these options"
            )


def run_debug(
    job: BackupSyncJob,
    manifest: Path,
    own_state: JobDirectory,
    *,
    trace: Path | None,
    report: Path | None,
    log_format: str,
    quiet: bool,
) -> int:
    """Train with this process as the only worker, and return the exit code.

    `own_state` only serves to find the starting weights. Raises ProgramRaised if the program raises.
    """
    job = resolve_warm_start(without_continuing(debug_job(job)), own_state)
    require_training_packages()
    require_utf8_paths(manifest)
    name = job.metadata.name
    started_by_debugger = sys.gettrace() is not None

    def show(status: AggregatorStatus) -> None:
        if status.iteration and not quiet:
            print_message(f"{name}: iteration {count(status.iteration)}  {_metrics(status)}")

    with temporary_directory() as root:
        directory = JobDirectory(root, name)
        directory.create()
        outputs = Outputs(
            directory,
            trace and trace.absolute(),  # the program may change the working directory
            report and report.absolute(),
            traced=job.spec.trace.limit_mebibytes > 0,
        )
        outputs.check()
        if not quiet:
            print_message(f"{name}: debugging with one worker; no checkpoint or model is saved")
        result = train(job, manifest, directory, log_format, show)
        if trace or report:
            outputs.finish()
    if outputs.problem:
        print_message(outputs.problem)
    if isinstance(result, BdbQuit) and not started_by_debugger:  # `python -m pdb` needs it in order to quit
        print_message(f"{name}: stopped from the debugger")
        return INTERRUPTED
    if isinstance(result, BackupSyncError):
        raise result
    if isinstance(result, Exception):
        raise ProgramRaised(result)
    _print_result(result)
    return 0 if result.phase == "Succeeded" else 1


def _print_result(status: AggregatorStatus) -> None:
    phase = "Stopped" if status.phase == "Suspended" else status.phase
    iterations = format_count(status.iteration, "iteration")
    print_message(f"{status.job}: {phase} after {iterations}  {_metrics(status)}")
    if phase == "Stopped":
        print_message("the program ended before the job did")
    elif status.reason != reasons.COMPLETED:
        print_message(f"{status.reason}: {status.message}")
    for remark in status.remarks:
        print_message(f"note: {remark.message}")


def _metrics(status: AggregatorStatus) -> str:
    logged, evaluated = label_metrics(status.metrics, status.evaluation)
    parts = [
        f"loss {number(status.loss)}" if status.loss is not None else "",
        metrics_text(logged),
        evaluation_text(evaluated, status.evaluation_iteration, status.iteration),
    ]
    return "  ".join(filter(None, parts))
