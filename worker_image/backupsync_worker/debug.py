"""Runs the worker of `backupsync run --debug` inside the command's own process.

Unlike `main.py`, it installs no signal handler and no watchdog, and turns no exception into an exit code.
"""

import logging
import os
import sys
from collections.abc import Callable

import torch

from backupsync.errors import ProgramError
from backupsync.protocol.launch_config import WorkerLaunch, to_environment
from backupsync.runtime import logs
from backupsync.runtime.program_digests import user_packages
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.main import run_user_code
from backupsync_worker.runtime.debugging import DEBUGGING, quitting_pdb_raises
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS
from backupsync_worker.runtime.program_errors import trim_traceback
from backupsync_worker.runtime.signals_and_restart import STOP
from backupsync_worker.tensors.device_selection import set_up_device


def train(launch: WorkerLaunch, between_steps: Callable[[], None]) -> int | Exception:
    """Run the worker, and return its exit code, or the exception that ended it without our frames."""
    if DEBUGGING.active:
        return ProgramError("--debug: a process can train only once; quit the debugger and start it again")
    DEBUGGING.active = True
    DEBUGGING.between_steps = between_steps
    logs.configure(launch.log_format, "worker")
    logging.captureWarnings(False)
    for name in ("backupsync", "backupsync_worker"):
        logging.getLogger(name).setLevel(logging.WARNING)
    os.environ.update(to_environment(launch))
    torch.set_num_threads(launch.threads)
    spec = launch.parsed_job.spec
    logs.add_program_packages(user_packages(spec.program.entrypoint))
    command_line = sys.argv
    try:
        set_up_device(launch, spec, SINGLE_PROCESS)
        NOTE_SENDER.configure(launch, spec)
        with quitting_pdb_raises():
            return run_user_code(launch, spec, SINGLE_PROCESS)
    except Exception as error:
        return trim_traceback(_original(error))
    finally:
        sys.argv = command_line
        NOTE_SENDER.flush()


def stop() -> None:
    """Make the worker of `backupsync run --debug` end before its next step. Any thread may call this."""
    STOP.requested = True


def _original(error: Exception) -> Exception:
    """Unwrap the user's own exception, since a post-mortem debugger opens the one raised last."""
    cause = error.__cause__
    if not isinstance(error, ProgramError) or not isinstance(cause, Exception):
        return error
    cause.add_note(str(error))
    return cause
