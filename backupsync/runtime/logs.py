"""Logging to stderr, one line per event, as text or JSON."""

import json
import logging
import re
import sys
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final, Literal

LogFormat = Literal["text", "json"]

_CONTROL: Final = re.compile(
    r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)
"""Matches a character that controls a terminal, breaks or reorders a line, or is invalid in UTF-8 or SVG."""
_CUT_RECORD: Final = re.compile(r'(?:"(?:role|job|rank|attempt|epoch|process)": .*|\\n.*"|^[\w": ]*)\}$')
"""Matches the end of one of our JSON log lines."""
_ROUTINE_LINE: Final = re.compile(r"\d\d:\d\d:\d\d\.\d{3} INFO ")
_INSTALLED_PACKAGE: Final = re.compile(r".*/(?:site|dist)-packages/(\w+)")
_program_packages: Final[set[str]] = set()
"""The installed packages that hold the user's own code."""


class _DefaultLevel(int):
    """The type of BackupSync's default log level, which tells it from the same level set by the user."""


_DEFAULT_LEVEL: Final = _DefaultLevel(logging.INFO)


def printable(text: str) -> str:
    """Escape line breaks and terminal control characters in `text`, but not tabs."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def printable_lines(text: str) -> str:
    """Escape terminal control characters in `text`, but keep its tabs and newlines."""
    return "\n".join(map(printable, text.split("\n")))


def as_text(log: str, prefix: str = "") -> str:
    """Return `log` with each JSON record replaced by its message and traceback; other lines stay.

    `prefix` goes before each message and may name `{level}`.
    """
    lines = []
    for index, line in enumerate(log.split("\n")):
        # A kubelet keeps only the last bytes of a log.
        is_cut_record = index == 0 and not line.startswith("{") and _CUT_RECORD.search(line)
        if (record := _record(line)) is not None:
            lines.append(f"{prefix.format(level=str(record.get('level')).upper())}{record['message']}")
            if record.get("traceback"):
                lines.append(str(record["traceback"]))
        elif not is_cut_record:
            lines.append(line)
    return "\n".join(lines)


def without_routine_lines(log: str) -> str:
    """Return a text or JSON log without its INFO lines, which do not explain why a process exited."""
    return "\n".join(line for line in log.split("\n") if not _is_routine(line))


def _is_routine(line: str) -> bool:
    if (record := _record(line)) is not None:
        return record.get("level") == "INFO" and not record.get("traceback")
    return _ROUTINE_LINE.match(line) is not None


def _record(line: str) -> dict[str, object] | None:
    if not line.startswith("{"):
        return None
    try:
        record = json.loads(line)
    except (ValueError, RecursionError):
        return None
    return record if isinstance(record, dict) and "message" in record else None


class _JsonFormatter(logging.Formatter):
    """One JSON object per line; `fields` (job, rank, attempt, ...) are in every one."""

    def __init__(self, fields: Mapping[str, Any]) -> None:
        super().__init__()
        self._fields = dict(fields)

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
            **self._fields,
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, ensure_ascii=False, default=str)


class _StderrHandler(logging.StreamHandler[Any]):
    """Writes to whatever `sys.stderr` is at the moment: a forked process may have redirected it."""

    def emit(self, record: logging.LogRecord) -> None:
        self.stream = sys.stderr
        super().emit(record)


def formatter(log_format: str, role: str, fields: Mapping[str, Any]) -> logging.Formatter:
    """Return a formatter for "json", or for `07:15:02.113 INFO worker 3 (attempt 1) of digits: message`."""
    if log_format == "json":
        return _JsonFormatter({"role": role, **fields})
    who = role
    number = fields.get("rank", fields.get("index"))
    if number is not None:
        who += f" {number}"
    if fields.get("attempt"):
        who += f" (attempt {fields['attempt']})"
    if "process" in fields:
        who += f" process {fields['process']}"
    if "job" in fields:
        who += f" of {fields['job']}"
    return logging.Formatter(f"%(asctime)s.%(msecs)03d %(levelname)s {who}: %(message)s", "%H:%M:%S")


def add_program_packages(names: Iterable[str]) -> None:
    """Treat these installed packages as the user's own code, so that their INFO log lines are shown."""
    _program_packages.update(names)


def _is_wanted(record: logging.LogRecord) -> bool:
    """Whether to show a log record. A library's records below WARNING need an explicitly set log level."""
    if record.levelno >= logging.WARNING or not _is_from_library(record):
        return True
    return logging.getLogger(record.name).getEffectiveLevel() is not _DEFAULT_LEVEL


def _is_from_library(record: logging.LogRecord) -> bool:
    """Whether a log record comes from an installed library that logs under its own or the root logger.

    A library that writes to any other logger is taken to pass on a message of the user's program.
    """
    installed = _INSTALLED_PACKAGE.match(record.pathname)
    if installed is None or installed[1] in _program_packages or installed[1].startswith("backupsync"):
        return False
    return record.name.partition(".")[0] in (installed[1], "root")


def configure(log_format: str, role: str, *, level: int = _DEFAULT_LEVEL, **fields: Any) -> None:
    """Send this process's logs to stderr in `log_format`, "text" or "json". Replaces earlier handlers.

    Each line is labeled with the process's `role`, such as "worker", and with `fields` such as job and rank.
    Without a `level`, BackupSync's lines and the program's are shown from INFO on, and those of libraries
    from WARNING on.
    """
    handler = _StderrHandler()
    handler.addFilter(_is_wanted)
    handler.setFormatter(formatter(log_format, role, fields))
    logging.basicConfig(level=level, handlers=[handler], force=True)
    logging.captureWarnings(True)
