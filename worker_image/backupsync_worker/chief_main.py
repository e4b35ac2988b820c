"""Runs the script of a job with a chief, and decides what its end means in the chief and in a worker."""

import logging
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from subprocess import SubprocessError
from typing import Final

import backupsync_startup
from backupsync_startup.import_callbacks import after_import

from backupsync.errors import BackupSyncError, ProgramError
from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import SAVE_FAILED, write_termination_message
from backupsync.spec import JobSpec
from backupsync_worker.background_threads import finish_background_work, report_thread_errors
from backupsync_worker.checks.missing_join import USE_DDP_MODE
from backupsync_worker.checks.program_arguments import STARTUP_OUTPUT
from backupsync_worker.chief.chief_training import ChiefTraining, report_end
from backupsync_worker.chief.connection import ChiefConnection
from backupsync_worker.chief.distributed.collectives import CALLS
from backupsync_worker.chief.distributed.ranks import retry_with_rank_one
from backupsync_worker.chief.distributed.seeds import SharedSeeds
from backupsync_worker.chief.distributed.torchrun import explaining_ddp_errors, patch_distributed
from backupsync_worker.chief.files.chief_files import ChiefFiles
from backupsync_worker.chief.files.overlay import OVERLAY
from backupsync_worker.chief.files.saved_files import SAVED_FILES
from backupsync_worker.chief.files.worker_files import WORKER_FILES, missing_file_advice
from backupsync_worker.chief.generators import GENERATORS
from backupsync_worker.chief.loop.prepared_loader import patch_cycle, patch_fabric
from backupsync_worker.chief.loop.state import LOOP
from backupsync_worker.chief.loop.tracking import DECIDE_TOGETHER, WorkerTracker
from backupsync_worker.chief.stall_monitor import monitoring_stalls
from backupsync_worker.chief.start import current_training
from backupsync_worker.chief.store import STORE
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.chief.training import SaveAndExit
from backupsync_worker.connection.membership import RestartRequired
from backupsync_worker.integrations.accelerate import patch_accelerate
from backupsync_worker.integrations.collectives import route_collectives
from backupsync_worker.integrations.hydra import patch_hydra
from backupsync_worker.integrations.ranks import patch_framework_ranks
from backupsync_worker.runtime.program_errors import may_recur
from backupsync_worker.runtime.signals_and_restart import STOP
from backupsync_worker.session import current

HOW_TO_JOIN: Final = (
    'use backupsync.prepare() and backupsync.backward(), Lightning\'s strategy="backupsync", or '
    "backupsync.transformers.Trainer"
)
_EMPTY_EPOCH: Final = "an epoch that is empty on the workers, because only the chief has left its loop"
_ON_WORKER: Final = (
    "workers run the whole script, but have no gradients, optimizer state or checkpoints; put code that "
    "needs them under `if backupsync.is_chief():`, or run the script's DDP version with --ddp"
)

_log = logging.getLogger(__name__)


def run_with_chief(launch: WorkerLaunch, spec: JobSpec, script: Callable[[], None]) -> int:
    """Run the user's script as the chief or a worker of a job with a chief, and return the exit code.

    The chief is the copy of the script that steps the optimizer. Raises the script's own errors.
    """
    STOP.fatal = True  # nothing needs to be saved or returned yet
    if STOP.requested:
        return Exit.RESTART if launch.chief else Exit.SUCCESS
    HOOKS.install()
    patch_distributed()
    patch_framework_ranks()
    backupsync_startup.install()
    route_collectives()
    after_import("accelerate", patch_accelerate)
    for package in ("lightning.fabric", "lightning_fabric"):
        after_import(package, patch_fabric)
    after_import("hydra.core.utils", patch_hydra)
    patch_cycle()
    SAVED_FILES.root = Path.cwd()
    GENERATORS.install(launch, spec)
    SharedSeeds().install()
    if launch.chief:
        STOP.watch()
        ChiefFiles().install()
        report_thread_errors(lambda: True)
        return _run_chief(launch, spec, script)
    OVERLAY.install(launch, CALLS.update_position)
    WORKER_FILES.install()
    os.environ.setdefault("TQDM_DISABLE", "1")
    try:
        return _run_worker(spec, script)
    finally:
        if (session := current()) is not None:
            session.close()


def _run_chief(launch: WorkerLaunch, spec: JobSpec, script: Callable[[], None]) -> int:
    with (
        closing(ChiefConnection(launch, spec)) as connection,
        monitoring_stalls(connection, spec.aggregation.wire),
    ):
        STORE.write_to(connection)
        if (code := _run_until_asked_to_exit(script)) is not None:
            return code
        if current_training() is None and not launch.resume:
            raise _never_trained(spec)
        finish_background_work(spec, ())
        training = current_training()
        if isinstance(training, ChiefTraining):
            training.finish()
        else:  # the checkpoint that it resumed from was the last
            report_end(connection, spec)
        SAVED_FILES.remove()
        return Exit.SUCCESS


def _run_worker(spec: JobSpec, script: Callable[[], None]) -> int:
    try:
        if (code := _run_until_asked_to_exit(script)) is not None:
            return code
    except Exception as error:
        training = current_training()
        is_ours = isinstance(error, BackupSyncError | RestartRequired)
        is_permanent = isinstance(error, ProgramError | FileExistsError | SubprocessError) or may_recur(error)
        if is_permanent and not (training and training.failure):
            retry_with_rank_one(f"raised {error!r}")
        if LOOP.tracker is not None and LOOP.tracker.leaves_out and not is_ours:
            error.add_note(f"{error!r} was raised after {_EMPTY_EPOCH}; {DECIDE_TOGETHER}")
            raise ProgramError("the script failed on a worker") from error
        needs_chief = isinstance(error, AttributeError | TypeError | KeyError | FileNotFoundError)
        advice = missing_file_advice(error)
        if not needs_chief or training is None or not training.stepped or training.failure:
            if advice:
                error.add_note(advice)
            raise
        fact = advice or f"{error!r} was raised between two steps"
        error.add_note(f"{fact}; {_ON_WORKER}")  # the status shows this line
        raise ProgramError("the script failed on a worker") from error
    session = current()
    training = current_training()
    if session is None or training is None:
        raise _never_trained(spec)
    session.see_out()
    if session.exit_code is None:
        retry_with_rank_one("ended early")
        raise ProgramError(
            f"the script ended on this worker after {training.steps_done} steps, but the chief continues; "
            "make decisions to stop under `if backupsync.is_chief():`, pass step= to backupsync.backward() "
            "if the script resumes from checkpoints, and make `accumulate` calls in every step"
        )
    return session.exit_code


def _run_until_asked_to_exit(script: Callable[[], None]) -> Exit | None:
    """Run the user's script, and return the exit code that the job or a signal has asked for, if any.

    After such a request, errors of the script are only logged. Without one, they propagate, and a script that
    ends normally gives None.
    """
    try:
        with explaining_ddp_errors():
            script()
        if (training := current_training()) is not None:
            training.skip_if_failed()
        LOOP.join_if_prepared()  # it may have taken no step, because its checkpoint was the last
        if isinstance(LOOP.tracker, WorkerTracker):
            LOOP.tracker.after_script()
    except BaseException as error:
        if _requested_exit_code() is None:
            raise
        if isinstance(error, SystemExit) and isinstance(error.code, str):
            _log.warning("the script exited with: %s", error.code)
        elif not isinstance(error, SaveAndExit | SystemExit):
            _log.exception("the script raised an error while it was exiting")
            if isinstance(current_training(), ChiefTraining):
                message = f"{SAVE_FAILED}: it raised {error!r:.500}"
                _log.error("%s", message)  # a local job reads the end of the log
                write_termination_message(message)
    return _requested_exit_code()


def _requested_exit_code() -> Exit | None:
    """Return the code with which the job or a signal has told this process to exit; else None."""
    participant = current_training() or current()
    code = None if participant is None else participant.exit_code
    if code is None:
        code = STORE.exit_code
    # A script that handles SIGTERM itself saves and returns, which must not count as finishing.
    return Exit.RESTART if code is None and STOP.intercepted else code


def _never_trained(spec: JobSpec) -> ProgramError:
    field = "module" if spec.program.module else "script"
    return ProgramError(
        f"spec.program.{field} = {spec.program.target!r}: the script ended without training in the job; "
        f"{HOW_TO_JOIN}; {USE_DDP_MODE}{STARTUP_OUTPUT.suffix}"
    )
