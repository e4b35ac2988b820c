"""The files in which a DDP worker's processes find their job, and record why they failed."""

import argparse
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Final

from backupsync.runtime.crash_output import strip_module_list, summarize_crash
from backupsync.runtime.exit_codes import killed_by
from backupsync.runtime.termination_message import RankFailure, format_rank_failure, parse_rank_failure

_SHARED_GPU: Final = (
    "NCCL needs one GPU for each process, including those of backup workers; run fewer workers or "
    "processes, and choose the GPU by LOCAL_RANK"
)


class RankFiles:
    """A temporary directory of one worker."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.launch = directory / "launch.json"

    def crash_output(self, rank: int) -> Path:
        """Return the file for `faulthandler`."""
        return self.directory / f"crash-{rank}"

    def record(self, rank: int, error: BaseException) -> None:
        """Record the exception that ends a process."""
        failure = RankFailure(rank, time.time(), *_describe(error))
        with suppress(OSError):  # the exit code still tells of the failure
            (self.directory / f"failure-{rank}").write_text(format_rank_failure(failure), encoding="utf-8")

    def failure(self, rank: int, code: int | None) -> RankFailure | None:
        """Return the failure of a process, if any. Its exit `code` is None while it runs or shuts down."""
        recorded = parse_rank_failure(_read(self.directory / f"failure-{rank}")) if code != 0 else None
        if recorded or not code:
            return recorded
        cause = f"was {killed_by(code) or f'killed by signal {-code}'}" if code < 0 else _exited(code)
        stack = strip_module_list(_read(self.crash_output(rank)))
        return RankFailure(rank, time.time(), cause, f"{stack}\n{summarize_crash(stack)}")


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace") if path.exists() else ""


def _exited(code: object) -> str:
    return f"exited with code {code if isinstance(code, int) else 1}"


def _describe(error: BaseException) -> tuple[str, str]:
    """Return the cause and the traceback of a failure."""
    if not isinstance(error, SystemExit):
        if "Duplicate GPU detected" in str(error):
            error.add_note(_SHARED_GPU)
        return f"raised {type(error).__name__}", "".join(traceback.format_exception(error))
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    if frame.f_code is argparse.ArgumentParser.exit.__code__:
        return _exited(error.code), str(frame.f_locals.get("message") or "")
    # Hydra and click catch the actual error, print it and exit.
    actual = error.__context__ if isinstance(error.code, int) else None
    return _exited(error.code), "".join(traceback.format_exception(actual or error))
