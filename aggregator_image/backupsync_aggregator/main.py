"""The aggregator's entry point: claims the checkpoints, runs the job and maps errors to exit codes."""

import logging
import socket
import traceback
from collections.abc import Callable
from pathlib import Path

import torch
from msgspec import structs
from setproctitle import setproctitle

from backupsync.checkpoints.layout import ClaimOwner, trace_file
from backupsync.checkpoints.object_store import StoreError
from backupsync.errors import BackupSyncError, CheckpointError, Fenced
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.runtime import logs
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.file_status import is_dir
from backupsync.runtime.process import TooFewFiles, raise_open_file_limit, require_open_files
from backupsync.runtime.termination_message import write_termination_message
from backupsync.spec import JobSpec
from backupsync.spec.store_urls import is_store_url
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.ownership import nothing_to_resume, number_to_claim
from backupsync_aggregator.ddp.service import serve_ddp_job
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.network.transport import CannotBind
from backupsync_aggregator.program_code import EditedProgram, prepare_imports
from backupsync_aggregator.service.saved_state import Claim
from backupsync_aggregator.service.service import CannotWrite, Service

_log = logging.getLogger(__name__)


def main(launch: AggregatorLaunch) -> int:
    """Serve the job until it ends; return the exit code (see `backupsync.runtime.exit_codes`)."""
    logs.configure(launch.log_format, "aggregator", job=launch.job, epoch=launch.epoch)
    setproctitle(f"backupsync aggregator {launch.job}")
    raise_open_file_limit()  # every connection uses a file descriptor
    return run_with_exit_code("aggregator", lambda: _serve(launch), begun=bool(launch.begun))


def run_with_exit_code(role: str, serve: Callable[[], int], *, begun: bool = False) -> int:
    """Return the exit code of `serve`, or report its exception and return the code for that."""
    try:
        return serve()
    except Fenced as error:
        return exit_with(Exit.FENCED, error)
    except (CannotBind, TooFewFiles) as error:
        return exit_with(Exit.CONFIGURATION, error)
    except CannotWrite as error:
        return exit_with(Exit.CANNOT_WRITE, error)
    except StoreError as error:  # retry a store that has worked for this job before
        return exit_with(Exit.CRASHED if begun else Exit.CANNOT_WRITE, error)
    except BackupSyncError as error:
        return exit_with(Exit.BAD_INPUT, error)
    except EditedProgram as error:  # retried, so that undoing the edit is enough
        return exit_with(Exit.CRASHED, error)
    except MemoryError as error:
        return exit_with(Exit.OUT_OF_MEMORY, error)
    except Exception:
        _log.exception("the %s crashed with an internal error", role)
        write_termination_message(traceback.format_exc())
        return Exit.CRASHED


def _serve(launch: AggregatorLaunch) -> int:
    job = launch.parsed_job
    if job.spec.is_ddp:
        return serve_ddp_job(launch, job.spec)
    if not launch.virtual:
        require_open_files(job.spec.aggregation.total, per_worker=1)
    torch.set_num_threads(1)  # an update uses launch.threads threads of its own
    claim = _claim(launch, job.spec)
    prepare_imports(launch)
    memory = MemoryReporter(job, shards_on_cluster=bool(launch.shards_on_cluster))
    service = Service(_with_trace_of(launch, claim), job.spec, claim, memory)
    try:
        return service.run()
    finally:
        service.close()


def _claim(launch: AggregatorLaunch, spec: JobSpec) -> Claim:
    """Open and claim the job's checkpoint directory, which fences earlier aggregators."""
    if (path := launch.checkpoint_directory) is None:
        return Claim(None, has_predecessor=False)
    if launch.resumed_by and not (is_store_url(path) or is_dir(Path(path))):
        raise nothing_to_resume(launch.uid, path)  # before a mistyped directory is created
    kept = (spec.checkpoint.keep, spec.checkpoint.keep_every_seconds)
    claimant = ClaimOwner(job=launch.resumed_by or launch.uid, run=launch.uid)
    try:
        directory = (
            CheckpointStore(path, *kept) if is_store_url(path) else CheckpointDirectory(Path(path), *kept)
        )
        highest = directory.highest_claim()
        number = number_to_claim(directory, claimant, launch.epoch)
        if launch.resumed_by and not highest:
            raise nothing_to_resume(launch.uid, path)
        directory.claim(number, claimant.text(socket.gethostname()))
    except StoreError:
        raise
    except CheckpointError as error:
        raise CannotWrite(str(error)) from error
    return Claim(directory, highest > 0, number)


def _with_trace_of(launch: AggregatorLaunch, claim: Claim) -> AggregatorLaunch:
    """Name the trace after the claim's number, so that it sorts after those of a job that is resumed."""
    if launch.trace_file is None or not (launch.resumed_by and claim.number):
        return launch
    trace = Path(launch.trace_file).with_name(trace_file(claim.number))
    return structs.replace(launch, trace_file=str(trace))


def exit_with(code: Exit, error: BaseException) -> int:
    """Log an error, write it as the termination message, and return `code`."""
    _log.error("%s", error)
    write_termination_message(str(error) or type(error).__name__)
    return int(code)
