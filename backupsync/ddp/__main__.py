"""`torchrun ... -m backupsync.ddp --backup-workers 1 train.py ARGS`: runs a script in DDP mode."""

import argparse
import re
import sys
from importlib import import_module
from pathlib import Path

from backupsync.ddp import enable
from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import is_file


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="backupsync.ddp",
        usage="torchrun [TORCHRUN OPTIONS] -m backupsync.ddp [OPTIONS] (SCRIPT | -m MODULE) [ARGS]",
        description="Run a training script, and report which rank is slow or hung. With DDP, "
        "also let late ranks skip their backward pass.",
        allow_abbrev=False,
    )
    option = parser.add_argument
    option(
        "--backup-workers",
        type=int,
        default=1,
        metavar="B",
        help="workers that may skip each pass (default: 1); 0 only observes, and changes no weights",
    )
    option(
        "--processes-per-worker",
        type=int,
        metavar="P",
        help="ranks that count as one worker (default: those of a node if there are several nodes, else 1)",
    )
    option(
        "--skip-policy",
        default="Throughput",
        metavar="POLICY",
        help="Throughput (default) skips only for a slow machine, if that lowers the time per trained "
        "example; IterationTime lets any late worker skip",
    )
    option(
        "--script-shuffles",
        action="store_true",
        help="declare that each rank's batches are a random sample of all data, so that it may skip without "
        "a DistributedSampler that shuffles",
    )
    option("--port", type=int, default=0, help="the aggregator's port, beside rank 0 (default: a free one)")
    option("--trace", metavar="FILE", help="append the times of every iteration to FILE, as JSON lines")
    option("-m", "--module", action="store_true", help="run a module, as python -m does")
    option("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    return parser


def _with_option_name(message: str) -> str:
    """Turn an error about an argument of `enable`, such as `backup_workers = 9`, into one about an option."""
    return re.sub(r"^(\w+) =", lambda name: "--" + name[1].replace("_", "-"), message)


def main() -> None:
    """Parse the command line, turn on DDP mode in this rank, and run the user's script or module."""
    parser = _parser()
    options = parser.parse_args()
    command = options.command
    if command[:1] == ["--"]:
        command = command[1:]
    if not command:
        parser.error("name the script to run, such as train.py")
    if not options.module and not is_file(Path(command[0])):
        parser.error(f"there is no file {command[0]}; for a module, put -m before its name")
    if not sys.flags.safe_path:
        del sys.path[0]  # the working directory, which `python SCRIPT` does not search
    start = import_module("backupsync_worker.ddp.start")
    if start.launcher_rank() is None:  # ranks that the script starts itself would not be in DDP mode
        parser.error(
            "RANK is not set; start this with torchrun or srun. If the script starts its own ranks, you can "
            "instead call backupsync.ddp.enable() in code that each of them runs"
        )
    try:
        enable(
            options.backup_workers,
            processes_per_worker=options.processes_per_worker,
            port=options.port,
            trace=options.trace,
            skip_policy=options.skip_policy,
            shuffles=options.script_shuffles,
        )
    except BackupSyncError as error:
        parser.error(_with_option_name(str(error)))
    start.run_script(command[0], command[1:], module=options.module)


if __name__ == "__main__":
    main()
