"""Sets the program's command line, and reports arguments that it rejects or never reads."""

import re
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.runtime.import_path import resolve_links
from backupsync.runtime.patches import Patch
from backupsync.runtime.program_digests import imported_user_files
from backupsync.runtime.termination_message import tail
from backupsync.spec import JobSpec, ProgramSpec

_USAGE_ERROR: Final = 2
"""The exit code that argparse, click, typer and fire use for an invalid command line."""
_SHOWN_BYTES: Final = 1500
_READS_ARGS: Final = re.compile(rb"""(?<!\bself)\.\s*args\b|getattr\([^)]*["']args["']""")
_READS_ARGV: Final = re.compile(
    rb"argv|parse|cli\b|click|typer|fire|hydra|absl|docopt|tyro|draccus|pyrallis|sacred|omegaconf",
    re.IGNORECASE,
)


def set_command_line(name: str, spec: ProgramSpec) -> None:
    """Make `sys.argv` the program's name and `spec.program.argv`."""
    sys.argv = [name, *(spec.argv or ())]


class UnreadArgumentsCheck:
    """Warns if the program does not read `spec.program.argv` or `spec.program.args`."""

    def __init__(self, spec: JobSpec, directory: str, notice: Notice) -> None:
        self._program = spec.program
        self._directory = Path(directory)
        self._notice = notice
        self._is_only_process = spec.aggregation.total * spec.worker.process_count == 1
        self.args_read = spec.program.script is None or not spec.program.args
        """Whether the script has read `session.args`, or has no need to."""

    def check_at_first_step(self) -> None:
        """Warn if `spec.program.argv` or `args` is set, but the program's source seems not to read it."""
        if self._program.argv and self._mentions(_READS_ARGV) is False:
            self._notice(
                reasons.ARGV_NOT_READ,
                "spec.program.argv is set, but the program uses neither sys.argv nor an argument parser",
                "parse the command line in the program, or move the values to spec.program.args",
            )
        if not self.args_read and not self._mentions(_READS_ARGS):
            self._report_args()

    def check_at_end(self) -> None:
        """Warn if `session.args` was never read, unless another process of the job may have read them."""
        if not self.args_read and self._is_only_process:
            self._report_args()

    def _report_args(self) -> None:
        names = ", ".join(self._program.args)[:500]
        self._notice(
            reasons.ARGS_NOT_READ,
            f"spec.program.args sets {names}, but the script never reads session.args",
            "read them from session.args, or give the script a command line with spec.program.argv",
        )

    def _mentions(self, pattern: re.Pattern[bytes]) -> bool | None:
        """Search the script and the modules imported from its folder. None means that there is no file."""
        if self._program.script is None:
            files = list(imported_user_files(resolve_links(self._directory)))
        else:
            script = resolve_links(self._directory / self._program.script)
            files = [script, *imported_user_files(script.parent)]
        for file in files:
            with suppress(OSError):
                if pattern.search(file.read_bytes()):
                    return True
        return False if files else None


class StartupOutput:
    """Records the end of stderr until the program joins, since an exit from argparse has no traceback."""

    def __init__(self) -> None:
        self._text = ""
        self._patches = ExitStack()

    @property
    def suffix(self) -> str:
        """The last lines that the program printed before joining, to append to an error message; or ""."""
        text = tail(self._text, _SHOWN_BYTES)
        return f"; it printed:\n{text}" if text else ""

    def record(self, spec: ProgramSpec) -> None:
        """Start recording the program's stderr, and also its stdout if the command line asks for help."""
        asks_for_help = not {"-h", "--help"}.isdisjoint(spec.argv or ())
        streams = [sys.stderr, sys.stdout] if asks_for_help else [sys.stderr]
        for stream in streams:
            with suppress(AttributeError, TypeError):  # patch the instance, so that it stays the same object
                self._patches.push(Patch.SCRIPT_ERRORS.wrap(stream, "write", self._recording))

    def stop(self) -> None:
        """Stop recording the program's output, and discard what was recorded."""
        self._patches.close()
        self._text = ""

    def _recording(self, original: Callable[[str], int]) -> Any:
        def write(text: str) -> int:
            written = original(text)
            self._text = (self._text + text)[-2 * _SHOWN_BYTES :]
            return written

        return write


def is_rejection(stop: SystemExit) -> bool:
    """Whether an exit before joining means that the program has rejected its command line."""
    cause = stop.__context__
    # A download or a mount may work on the next start.
    if isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError):
        return False
    return stop.code == _USAGE_ERROR


STARTUP_OUTPUT: Final = StartupOutput()
