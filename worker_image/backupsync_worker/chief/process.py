"""A process's role in a job with a chief, which its child processes can read too."""

import logging
import os
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Final, Literal, NamedTuple

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.launch_config import WORKER_VARIABLE, WorkerLaunch, from_environment
from backupsync.runtime.exit_codes import CHIEF_STARTS_OVER
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.runtime.program_digests import is_user_file
from backupsync_worker.runtime.stacks import Stack
from backupsync_worker.session import current as current_session

OR_USE_DDP: Final = "if the script cannot work with a chief, run its DDP version with --ddp"
_warned: set[str] = set()

_log = logging.getLogger(__name__)


class Job(NamedTuple):
    """The launch configuration of this process, and the spec of its job."""

    launch: WorkerLaunch
    spec: JobSpec


def current_job() -> Job | None:
    """Return the launch configuration and spec of this process's job, or None outside a job.

    Raises ProgramError if the job has no chief, the extra copy of the script that runs its own optimizer.
    """
    return _read_job() if WORKER_VARIABLE in os.environ else None


@cache
def _read_job() -> Job:
    launch = from_environment(WorkerLaunch)
    spec = BackupSyncJob.model_validate(launch.manifest).spec
    if not spec.has_chief:
        raise ProgramError(
            "spec.program.chief: is not set, but the script uses its own optimizer, which needs a chief; set "
            "it to true, and remove spec.training"
        )
    return Job(launch, spec)


def role() -> Literal["chief", "worker"] | None:
    """Return "chief" in the copy of the script that runs the optimizer, and "worker" in the others.

    Returns None outside a job. Raises ProgramError in a job that has no such copy.
    """
    if (job := current_job()) is None:
        return None
    return "chief" if job.launch.chief else "worker"


def is_chief() -> bool:
    """Tell whether this process should evaluate, log and save, like `rank == 0` under DDP.

    Returns:
        True in the chief, the copy of the script that runs the optimizer, and in a script that runs without
        BackupSync. False in a worker.

    Raises:
        ProgramError: The job does not let the script run its own optimizer (`spec.program.chief`).
    """
    return role() != "worker"


def world_size() -> int:
    """Return the number of DDP processes that would train on the same global batch.

    Returns:
        N × `worker.processes`, or 1 in a script that runs without BackupSync.

    Raises:
        ProgramError: The job does not let the script run its own optimizer (`spec.program.chief`).
    """
    job = current_job()
    return 1 if job is None else job.spec.aggregation.workers * job.spec.worker.process_count


def job_uid() -> str:
    """Return the job's unique ID. Put it into a checkpoint's name, so that no other job resumes from it.

    Returns:
        An ID that stays the same when the job resumes, and changes when it starts over. It is empty in a
        script that runs without BackupSync.

    Raises:
        ProgramError: The job does not let the script run its own optimizer (`spec.program.chief`).
    """
    job = current_job()
    return "" if job is None else job.launch.uid


def run_directory() -> Path:
    """Return a directory that this machine's or pod's processes share, and that is removed when they end.

    Outside a job, or if the job has none, it is the system's temporary directory, which is not removed.
    """
    job = current_job()
    directory = None if job is None else job.launch.run_directory
    return Path(directory or tempfile.gettempdir())


def must_resume() -> bool:
    """Return whether this process's script must load a checkpoint, because it has been restarted.

    That is so only in the chief, the copy of the script that runs the optimizer and saves, and only if the
    job had already trained before the restart.
    """
    job = current_job()
    return job is not None and bool(job.launch.resume)


def starts_over_error(remedy: str, cause: str = "has not resumed from a checkpoint") -> ProgramError:
    """Build the error for a restarted script that has loaded no checkpoint, and so would train from step 0.

    It is for the chief, the copy of the script that runs the optimizer and saves. Raising it fails the job
    with the reason NoCheckpoint. In the message, `cause` follows "the restarted chief", and `remedy` is the
    advice at the end.
    """
    return ProgramError(f"the restarted chief {cause}, so it {CHIEF_STARTS_OVER}; {remedy}")


def script_frames() -> Iterator[FrameType]:
    """Yield the frames of the user's own code that have led to this call, the innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        is_main = frame.f_globals.get("__name__") == "__main__"
        if is_main or _is_script(frame.f_code.co_filename):
            yield frame
        if is_main and frame.f_code.co_name == "<module>":
            return  # the frames beyond it have started the script
        frame = frame.f_back


@cache
def _is_script(filename: str) -> bool:
    path = Path(filename)
    return path.is_absolute() and is_user_file(path)


def script_line() -> str:
    """Name the line of the user's code that has led to this call, as in `train.py, line 12`."""
    frame = next(script_frames(), None)
    if frame is None:
        return "the script"
    return f"{frame.f_code.co_filename.rpartition('/')[2]}, line {frame.f_lineno}"


def script_line_in(stack: Stack) -> str:
    """Name the innermost line of the user's code in another thread's stack; empty if there is none."""
    for frame in reversed(stack.frames):
        if frame.module == "__main__" or _is_script(frame.file):
            return f"{frame.file.rpartition('/')[2]}, line {frame.line}"
    return ""


def notice(reason: reasons.Reason, fact: str, remedy: str) -> None:
    """Warn about the script in the log and the job's status, at most once per process for each `reason`.

    `fact` says what has happened, and `remedy` what the user should do about it.
    """
    if reason not in _warned:
        _warned.add(reason)
        _log.warning("%s: %s; %s", reason, fact, remedy)
        NOTE_SENDER.send(reason, fact, remedy)
        if current_session() is not None:  # a job could end before a worker's warning arrives
            NOTE_SENDER.flush()
