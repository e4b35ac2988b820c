"""Entry point of each process that the worker of a DDP job starts. It runs the user's script."""

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

import backupsync
from backupsync.errors import ProgramError
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.crash_output import enable_crash_reports
from backupsync.runtime.termination_message import LOST_PEER
from backupsync_worker.ddp.launch.agent_link import offer_stack
from backupsync_worker.ddp.launch.one_machine import explain_missing_gpu, present_one_node
from backupsync_worker.ddp.launch.rank_files import RankFiles
from backupsync_worker.ddp.start import in_job, run_script
from backupsync_worker.ddp.stopping.rank_stop import RankStop
from backupsync_worker.runtime.own_version.program import OwnVersion, ProgramLocation
from backupsync_worker.runtime.program_errors import trim_traceback


def main(files: RankFiles) -> None:
    """Run the script as one rank, and record a failure before its connections to the other ranks close."""
    rank = int(os.environ["RANK"])
    world = int(os.environ["WORLD_SIZE"])
    pid = os.getpid()
    enable_crash_reports(os.open(files.crash_output(rank), os.O_WRONLY | os.O_CREAT), all_threads=False)
    offer_stack(files.directory, rank)
    launch = msgspec.json.decode(files.launch.read_bytes(), type=WorkerLaunch)
    if launch.standalone:
        present_one_node()
    with ExitStack() as stack:
        try:
            version = OwnVersion(_program_of(launch), files.refuse) if launch.program_copies else None
            stack.enter_context(in_job(launch, RankStop(files.stop, rank), files.refuse, version))
            if version is not None:
                version.start_rank(is_first=rank == 0)
            with _refusing_unknown_names():
                _run(launch, version)
        except BaseException as error:
            succeeded = isinstance(error, SystemExit) and error.code in (None, 0)
            if not succeeded and os.getpid() == pid:
                explain_missing_gpu(error, launch, world)
                failure = files.record(rank, trim_traceback(error))
                if failure.lost_a_peer and isinstance(error, Exception):
                    # Its traceback would come before the cause. The job shows it if nothing else failed.
                    sys.exit(f"rank {rank} {LOST_PEER}, which has failed first or was stopped")
            if not isinstance(error, Exception):
                raise
            sys.excepthook(type(error), error, error.__traceback__)  # without our own frames
            sys.exit(1)


@contextmanager
def _refusing_unknown_names() -> Iterator[None]:
    """Raise ProgramError, which is not retried, if the script uses a name that `backupsync` does not have."""
    try:
        yield
    except (AttributeError, ImportError) as error:
        if isinstance(error, AttributeError):
            is_ours = error.obj is backupsync
        else:
            is_ours = (error.name or "").partition(".")[0] == backupsync.__name__
        if not is_ours:
            raise
        fact = str(error).partition(" (")[0]  # Python adds the package's path
        refusal = ProgramError(f"{fact}; if it was removed, CHANGELOG.md has the upgrade step")
        raise refusal.with_traceback(error.__traceback__) from None


def _script_of(launch: WorkerLaunch) -> str | None:
    """Return the script's path, which is relative if the working directory has it; None for a module."""
    script = launch.parsed_job.spec.program.script
    if script is None:
        return None
    path = Path(launch.program_directory, script)
    with suppress(FileNotFoundError, NotADirectoryError):
        return script if path.samefile(script) else str(path)
    return script if Path(launch.program_directory).samefile(".") else str(path)


def _program_of(launch: WorkerLaunch) -> ProgramLocation:
    script = _script_of(launch)
    return ProgramLocation(
        copies=str(launch.program_copies),
        directory=str(Path(launch.program_directory)),
        script=script and os.path.normpath(Path(script).absolute()),
        module=launch.parsed_job.spec.program.module,
        working_directory=str(Path.cwd()),
    )


def _run(launch: WorkerLaunch, version: OwnVersion | None) -> None:
    program = launch.parsed_job.spec.program
    directory = Path(launch.program_directory)
    argv = program.argv or ()
    if (script := _script_of(launch)) is not None:
        source = None if version is None else version.own_source(Path(script).absolute())
        run_script(script, argv, module=False, source=source)
        return
    if not directory.samefile("."):  # the module may be beside a manifest in another directory
        sys.path.insert(0, str(directory))
    run_script(str(program.module), argv, module=True)


if __name__ == "__main__":
    main(RankFiles(Path(sys.argv[1])))
