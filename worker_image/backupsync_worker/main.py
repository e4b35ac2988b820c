"""Runs a Program or a training script in a worker process, and maps the outcome to an exit code."""

import logging
import os
import re
import runpy
import sys
import traceback
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from msgspec import structs
from setproctitle import setproctitle

from backupsync.errors import BackupSyncError, ProgramError, Refused
from backupsync.protocol.launch_config import WorkerLaunch, to_environment
from backupsync.protocol.wire.messages import RefusalCode
from backupsync.runtime import logs
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.file_status import is_file
from backupsync.runtime.import_path import prepend_import_path, resolve_links
from backupsync.runtime.program_digests import PROGRAM_FILES, user_packages
from backupsync.runtime.termination_message import OUT_OF_MEMORY, PROGRAM_EXITED, write_termination_message
from backupsync.spec import JobSpec, ProgramSpec
from backupsync_worker.background_threads import finish_background_work, report_thread_errors
from backupsync_worker.checks import ignored_training_code
from backupsync_worker.checks.dataloader_seeding_and_checks import (
    DataLoaderCheck,
    seed_loaders_per_process,
    shared_loader_seed,
)
from backupsync_worker.checks.missing_join import MISSING_JOIN_CHECK, USE_DDP_MODE
from backupsync_worker.checks.program_arguments import STARTUP_OUTPUT, is_rejection, set_command_line
from backupsync_worker.connection.membership import RestartRequired, exit_code
from backupsync_worker.connection.shards import ShardsUnreachable
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.multiprocess.supervisor import SUPERVISOR
from backupsync_worker.optimizer.description import record_arguments
from backupsync_worker.program import Program, build_dataset, build_model, example_lengths, load_program
from backupsync_worker.runtime.debugging import DEBUGGING, quitting_pdb_raises
from backupsync_worker.runtime.gil_watchdog import WATCHDOG
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS, LocalRank
from backupsync_worker.runtime.program_errors import may_recur, trim_traceback
from backupsync_worker.runtime.shown_output import SHOWN_OUTPUT
from backupsync_worker.runtime.signals_and_restart import STOP
from backupsync_worker.session import Session, current, join
from backupsync_worker.tensors.device_selection import GpuUnusableError, set_up_device
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.model_checks import to_training
from backupsync_worker.tensors.random_tensors import RANDOM_TENSORS
from backupsync_worker.tensors.seeding import seed_script
from backupsync_worker.training.forward_overlap import ForwardAbandoned
from backupsync_worker.training.loss_weights import loss_and_weight

_RESERVED_CODES: Final = (Exit.RESTART, Exit.FENCED)
"""A program that exits with one of these would be restarted forever, so that is reported as a crash."""
_NO_GROUP: Final = re.compile(
    r"process group has not been initialized|environment variable (RANK|WORLD_SIZE|MASTER_ADDR) expected"
    r"|^'((LOCAL_)?(RANK|WORLD_SIZE)|MASTER_ADDR|MASTER_PORT)'$"
)
"""Matches the errors of torch and `os.environ` in a program that expects to be started by torchrun."""
_NO_GROUP_MESSAGE: Final = (
    f"there is no torch.distributed process group in this job; {USE_DDP_MODE}. To use the parameter server "
    "instead, remove init_process_group(), DistributedDataParallel and DistributedSampler"
)

_log = logging.getLogger(__name__)


def main(launch: WorkerLaunch) -> int:
    """Run the worker and return its exit code (see `backupsync.runtime.exit_codes`)."""
    logs.configure(launch.log_format, "worker", job=launch.job, rank=launch.rank, attempt=launch.attempt)
    setproctitle(f"backupsync worker {launch.job} {launch.rank}")
    STOP.install()
    WATCHDOG.install()
    torch.set_num_threads(launch.threads)
    code = _run_worker(launch)
    NOTE_SENDER.flush()
    return SUPERVISOR.end(code)


def _run_worker(launch: WorkerLaunch) -> int:
    try:
        spec = launch.parsed_job.spec
        program = spec.program
        logs.add_program_packages(user_packages(program.entrypoint))
        local_rank = SINGLE_PROCESS
        if spec.worker.process_count > 1:
            launch, local_rank = _fork(launch, spec)
        SHOWN_OUTPUT.install(launch, local_rank.process, is_script=program.script is not None)
        set_up_device(launch, spec, local_rank)
        NOTE_SENDER.configure(launch, spec)
        STARTUP_OUTPUT.record(program)
        if not local_rank.process:
            PROGRAM_FILES.watch(launch.program_directory, program.entrypoint)
        is_local = spec.training.frozen_parameters == "Local"
        with quitting_pdb_raises(), RANDOM_TENSORS.watching() if is_local else nullcontext():
            return run_user_code(launch, spec, local_rank)
    except BaseException as error:
        DEBUGGING.exit_if_breakpoint(error)
        return _exit_code_for_error(error)


def run_user_code(launch: WorkerLaunch, spec: JobSpec, local_rank: LocalRank) -> int:
    """Run the user's Program, or a script that calls `join()`, and return the exit code."""
    ignored_training_code.install_torch_hooks()
    if spec.has_program_optimizer:
        record_arguments()  # the program may construct its optimizer before the job asks for it
    seed_loaders_per_process(launch, spec, _loader_check, _between_tickets, local_rank)
    if spec.program.script is None:
        return run_program(launch, spec.program)
    KEPT_GENERATORS.enable()
    seed_script(spec.training.seed)
    report_thread_errors(_training_succeeded)
    code = run_script(launch, spec.program)
    session = current()
    if session is not None and session.succeeded:
        finish_background_work(session.training_threads)
        session.checks.arguments.check_at_end()
    return code


def _training_succeeded() -> bool:
    session = current()
    return session is not None and session.succeeded


def _loader_check() -> DataLoaderCheck | None:
    session = current()
    return None if session is None else session.loader_check


def _between_tickets() -> bool:
    session = current()
    return session is not None and session.between_tickets


def _fork(launch: WorkerLaunch, spec: JobSpec) -> tuple[WorkerLaunch, LocalRank]:
    """Fork the worker's processes. Only process 0 serves metrics and applies `--inject`."""
    local_rank = SUPERVISOR.start(spec.worker.process_count, spec.aggregation.wire.stall_seconds)
    if local_rank.process:
        # torch recreates its thread pool after a fork. If autograd's threads race to do it, one aborts.
        torch.set_num_threads(launch.threads)
        launch = structs.replace(launch, metrics_port=None, injection=None)
        identity: dict[str, Any] = {"job": launch.job, "rank": launch.rank, "attempt": launch.attempt}
        logs.configure(launch.log_format, "worker", **identity, process=local_rank.process)
        setproctitle(f"backupsync process {launch.job} {launch.rank}.{local_rank.process}")
        STOP.install()
    return launch, local_rank


def run_program(launch: WorkerLaunch, spec: ProgramSpec) -> int:
    """Load and train the user's `Program` class (a model, a dataset and a loss); return the exit code."""
    DEBUGGING.refuse_breakpoints()
    set_command_line(sys.argv[0], spec)
    with join(launch) as session:
        train(session, load_program(spec, launch.program_directory))
        return _exit_code_after_return(session)


def train(session: Session, program: Program) -> None:
    """Train a `Program`, with the same calls on `session` as a training script would make."""
    with shared_loader_seed():
        model = to_training(build_model(program, session.seed))
        RANDOM_TENSORS.stop()  # it would slow down the creation of the dataset
        dataset = build_dataset(program)
    session.custom_loop = False
    session.program = program
    evaluate = getattr(program, "evaluate", None)
    collate = getattr(program, "collate", None)
    session.optimizer = session.checks.load_optimizer(program, model)
    session.checks.check_methods(program, model, dataset)
    model = session.attach(model, dataset, evaluate, collate, partial(example_lengths, program))
    KEPT_GENERATORS.collect(program=program)
    for _ in session:
        try:
            session.push(*loss_and_weight(session.steps.forward(program.loss, model, session.batch())))
        except ForwardAbandoned:
            continue
        except Exception as error:
            if session.steps.give_up_share(error):
                continue
            if not session.steps.leave_out_if_too_short(error, partial(program.loss, model)):
                raise


def run_script(launch: WorkerLaunch, spec: ProgramSpec) -> int:
    """Run the user's script, which calls `backupsync_worker.join()` itself, and return the exit code."""
    os.environ.update(to_environment(launch))
    assert spec.script is not None
    path = resolve_links(launch.program_directory) / spec.script
    if not is_file(path):
        raise ProgramError(f"spec.program.script = {spec.script!r}: there is no file {path}")
    prepend_import_path(resolve_links(path).parent)
    set_command_line(str(path), spec)
    MISSING_JOIN_CHECK.watch(resolve_links(path))
    try:
        _run_as_main(path)
        session = current()
        if session is not None:
            session.see_out()
    finally:
        if (session := current()) is not None:
            session.close()
    if session is None:
        raise ProgramError(
            f"spec.program.script = {spec.script!r}: the script never joined the job; it must call "
            f"backupsync_worker.join(); {USE_DDP_MODE}" + STARTUP_OUTPUT.suffix
        )
    return _exit_code_after_return(session)


def _run_as_main(path: Path) -> None:
    try:
        runpy.run_path(str(path), run_name="__main__")
    except SystemExit as error:
        if error.code not in (None, 0):
            raise  # a zero exit is the same as reaching the last line


def _exit_code_after_return(session: Session) -> int:
    if session.exit_code is None:
        # A restart would do the same again, one gradient at a time.
        return _fail(
            Exit.BAD_INPUT,
            "the program ended before the job did; keep iterating over the session until its loop ends "
            '(spec.training sets the length), or end the job early with session.finish("reason")'
            + STARTUP_OUTPUT.suffix,
        )
    return session.exit_code


def _exit_code_for_error(error: BaseException) -> int:
    match error:
        case SystemExit():
            return _exit_code_for_system_exit(error)
        case ProgramError():
            return _fail(Exit.BAD_INPUT, str(error), error.__cause__)
        case Refused(code=RefusalCode.PROGRAM):
            return _fail(exit_code(error), error.detail)
        case Refused():
            return _fail(exit_code(error), str(error))
        case ShardsUnreachable():
            return _fail(Exit.UNAVAILABLE, str(error))
        case RestartRequired():
            _log.warning("%s", error)
            return Exit.RESTART
        case GpuUnusableError():
            return _fail(Exit.NO_GPU, str(error))
        case BackupSyncError():
            return _fail(Exit.CONFIGURATION, str(error))
    if _NO_GROUP.search(str(error)):
        return _fail(Exit.BAD_INPUT, f"{_program_line(error)}: {_NO_GROUP_MESSAGE}")
    if _is_out_of_memory(error):
        return _fail_for_memory(error)
    session = current()
    has_trained = session is not None and (
        session.computed or (session.succeeded and session.checks.has_pushed)
    )
    code = Exit.CRASHED if has_trained or not may_recur(error) else Exit.BROKEN
    message = f"the program raised {type(error).__name__}"
    if session is not None:
        message += session.short_batch_note
    return _fail(code, message, error)


def _program_line(error: BaseException) -> str:
    """Return the user's innermost line. In a whole traceback, a message's advice would be overlooked."""
    frames = traceback.extract_tb(trim_traceback(error).__traceback__)
    program_frames = [
        frame for frame in frames if not re.search(r"^<|/lib/python|-packages/", frame.filename)
    ]
    frame = program_frames[-1] if program_frames else frames[0]
    return f"{Path(frame.filename).name}, line {frame.lineno}"


def _exit_code_for_system_exit(error: SystemExit) -> int:
    session = current()
    if session is not None and error.code in (None, 0):
        return _exit_code_after_return(session)
    message = f"{PROGRAM_EXITED} code {error.code}" if isinstance(error.code, int) else str(error.code)
    if (session is None or not session.attached) and is_rejection(error):
        advice = "check its command-line arguments in spec.program.argv"
        return _fail(Exit.BAD_INPUT, f"{message} before it joined the job; {advice}{STARTUP_OUTPUT.suffix}")
    if not isinstance(error.code, int):
        return _fail(Exit.CRASHED, message)
    if error.code in _RESERVED_CODES and (session is None or session.exit_code != error.code):
        return _fail(
            Exit.CRASHED,
            f"{PROGRAM_EXITED} {error.code}, an exit code that BackupSync reserves for itself; "
            "use another code",
        )
    return _fail(error.code, message + STARTUP_OUTPUT.suffix)


def _fail(code: int, message: str, cause: BaseException | None = None) -> int:
    if cause:
        cause = trim_traceback(cause)
    _log.error("%s", message, exc_info=cause)
    traceback_text = "".join(traceback.format_exception(cause)) if cause else ""
    write_termination_message(f"{message}\n{traceback_text}")
    return code


def _fail_for_memory(error: BaseException) -> int:
    session = current()
    shapes = session.steps.batch_shapes if session is not None and session.attached else ""
    # A note is still visible where only the end of the traceback is kept.
    error.add_note(f"{OUT_OF_MEMORY} in a batch with {shapes}" if shapes else OUT_OF_MEMORY)
    return _fail(Exit.OUT_OF_MEMORY, OUT_OF_MEMORY, error)


def _is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and "can't allocate memory" in str(error)
