"""The files in which a DDP worker's processes find their job, and record why they failed."""

import argparse
import os
import re
import tempfile
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NoReturn

from backupsync.errors import ProgramError
from backupsync.runtime.crash_output import parse_frames, strip_native_details, summarize_crash
from backupsync.runtime.exit_codes import Exit, killed_by
from backupsync.runtime.file_status import exists
from backupsync.runtime.program_digests import is_user_file
from backupsync.runtime.termination_message import RankFailure, format_rank_failure, parse_rank_failure
from backupsync_worker.ddp.stopping.stop_files import StopFiles

_SHARED_GPU: Final = (
    "NCCL needs one GPU for each process, including those of backup workers; run fewer workers or "
    "processes, and choose the GPU by LOCAL_RANK"
)
_FRAME: Final = re.compile(r'^  File "(.+)", line (\d+).*\n(?:    .*\n)*', re.MULTILINE)
_MARKERS: Final = re.compile(r"^ +[~^]+\n", re.MULTILINE)
_OTHER_PACKAGE: Final = re.compile(r"-packages/(?!torch/|backupsync)")
_SUMMARY_LENGTH: Final = 200
_SHORT_TRACEBACK: Final = 600
"""So many characters fit into a Kubernetes event. A longer traceback loses its library frames."""


class RankFiles:
    """The directory that an agent shares with its ranks, for their launch, failures and stop files."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.launch = directory / "launch.json"
        self.termination_message = directory / "termination-message"
        self.stop = StopFiles(directory)

    def crash_output(self, rank: int) -> Path:
        """Return the file to which `faulthandler` writes a rank's stack if the rank crashes."""
        return self.directory / f"crash-{rank}"

    def record(self, rank: int, error: BaseException) -> RankFailure:
        """Write the exception that ends a rank to a file for the torchrun agent, and return the failure."""
        failure = RankFailure(rank, time.time(), *_describe(error))
        with suppress(OSError):  # the exit code still tells of the failure
            if isinstance(error, ProgramError):
                (self.directory / f"program-error-{rank}").touch()
            (self.directory / f"failure-{rank}").write_text(format_rank_failure(failure), encoding="utf-8")
        return failure

    def raised_program_error(self, rank: int) -> bool:
        """Whether a rank has failed with a ProgramError, so that a restart cannot help."""
        return exists(self.directory / f"program-error-{rank}")

    def refuse(self, message: str) -> NoReturn:
        """Fail the job for good by exiting, since the script could catch an exception and train on."""
        with suppress(OSError):  # the exit code still tells of the failure
            partial = self.directory / f"refusal-{os.getpid()}"
            partial.write_text(message, encoding="utf-8")
            partial.replace(self.directory / "refusal")
        os._exit(Exit.BAD_INPUT)

    def refusal(self) -> str:
        """Return the message with which a rank has called `refuse`, or "" if none has."""
        return _read(self.directory / "refusal")

    def failure(self, rank: int, code: int | None) -> RankFailure | None:
        """Return why a rank has failed, if it has. `code` is None while it runs or shuts down."""
        if code == 0:
            return None
        recorded = parse_rank_failure(_read(self.directory / f"failure-{rank}"))
        if recorded or code is None:
            return recorded
        if code < 0:
            killed = killed_by(code) or f"killed by signal {-code}"
            cause = f"was {killed}"
        else:
            cause = _exited(code)
        stack = strip_native_details(_read(self.crash_output(rank)))
        cause += _script_line([(file, line) for file, line, _ in parse_frames(stack)])
        return RankFailure(rank, time.time(), cause, f"{stack}\n{summarize_crash(stack)}")


@contextmanager
def temporary_rank_files() -> Iterator[RankFiles]:
    """Create the temporary directory that a worker shares with its ranks, and remove it after the block."""
    with tempfile.TemporaryDirectory(prefix="backupsync-", ignore_cleanup_errors=True) as directory:
        yield RankFiles(Path(directory))


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace") if exists(path) else ""


def _exited(code: object) -> str:
    return f"exited with code {code if isinstance(code, int) else 1}"


def _describe(error: BaseException) -> tuple[str, str]:
    """Return a one-line cause, such as "raised ValueError at ...", and the traceback of a rank's error."""
    if not isinstance(error, SystemExit):
        if "Duplicate GPU detected" in str(error):
            error.add_note(_SHARED_GPU)
        return _with_traceback(f"raised {type(error).__name__}", error)
    frame, _ = list(traceback.walk_tb(error.__traceback__))[-1]
    if frame.f_code is argparse.ArgumentParser.exit.__code__:
        message = str(frame.f_locals.get("message") or "")
        return _exited(error.code) + _summary(message), message
    # Hydra and click catch the actual error, print it and exit.
    actual = error.__context__ if isinstance(error.code, int) else None
    return _with_traceback(_exited(error.code), actual or error)


def _with_traceback(cause: str, error: BaseException) -> tuple[str, str]:
    report = traceback.TracebackException.from_exception(error)
    text = _MARKERS.sub("", "".join(report.format()))
    frames = [(file, int(line)) for file, line in _FRAME.findall(text)]
    script_files = _script_files(frames)
    if len(text) > _SHORT_TRACEBACK and script_files:
        text = _FRAME.sub(lambda frame: frame[0] if frame[1] in script_files else "  ...\n", text)
        text = re.sub(r"(?m)^(  \.\.\.\n)+", "  ... (library frames)\n", text)
    is_code = isinstance(error, SystemExit) and isinstance(error.code, int)
    return cause + _script_line(frames) + _summary("" if is_code else str(report)), text


def _script_files(frames: list[tuple[str, int]]) -> set[str]:
    files = {file for file, _ in frames if not file.startswith("<")}
    user_files = {file for file in files if is_user_file(Path(file))}
    # Without a file of the user's, the program is taken to be an installed package.
    return user_files or set(filter(_OTHER_PACKAGE.search, files))


def _script_line(frames: list[tuple[str, int]]) -> str:
    script_files = _script_files(frames)
    for file, line in reversed(frames):
        if file in script_files:
            return f" at {Path(file).name}, line {line}"
    return ""


def _summary(message: str) -> str:
    """Return ": " and the first line, or the last if a DataLoader has re-raised its process's error."""
    lines = message.strip().splitlines()
    if not lines:
        return ""
    line = lines[-1] if "Original Traceback" in message else lines[0]
    line = re.sub(r"^\[\S+:\d+\] ", "", line)  # Gloo starts with its own source file
    encoded = line.encode(errors="replace")
    shortened = encoded[:_SUMMARY_LENGTH].decode(errors="ignore")
    ellipsis = "..." if len(encoded) > _SUMMARY_LENGTH else ""
    return f": {shortened}{ellipsis}"
