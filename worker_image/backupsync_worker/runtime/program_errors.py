"""Classifies a program's exceptions as transient or permanent, and trims their tracebacks."""

import json
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Final, TypeVar

_PERMANENT: Final = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    NameError,
    RuntimeError,
    SyntaxError,
    TypeError,
    ValueError,
)
"""The errors that a retry does not fix, unless their message or cause suggests otherwise."""
_BROKEN_DATA: Final = (json.JSONDecodeError, UnicodeDecodeError)
"""These are transient, because they also occur when a file is read while another worker writes it."""
_TRANSIENT_MESSAGES: Final = (
    "PytorchStreamReader",  # torch.load on a partly written file
    "CUDA error",
    "DataLoader worker (pid",  # killed, usually for lack of memory
    "Too many open files",
    "shared memory",
)
"""Fragments of exception messages that point to the machine, not the program, so that a retry may help."""
E = TypeVar("E", bound=BaseException)
_OURS: Final = str(Path(__file__).parents[1])
_RUNPY: Final = "<frozen runpy>"


def is_transient(error: BaseException) -> bool:
    """Whether a retry may help, as with an interrupted download or a partly written file."""
    return any(_looks_transient(link) for link in _chain(error))


def may_recur(error: BaseException) -> bool:
    """Return whether `error` may recur on every start, as a bug or a missing file does."""
    return all(type(link) is FileNotFoundError or not _looks_transient(link) for link in _chain(error))


def _looks_transient(error: BaseException) -> bool:
    message = str(error)
    return (
        isinstance(error, _BROKEN_DATA)
        or any(fragment in message for fragment in _TRANSIENT_MESSAGES)
        or not isinstance(error, _PERMANENT)
    )


def _chain(error: BaseException) -> Iterator[BaseException]:
    seen: set[int] = set()
    link: BaseException | None = error
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        yield link
        link = link.__cause__ or (None if link.__suppress_context__ else link.__context__)


def trim_traceback(error: E) -> E:
    """Drop the worker's own leading frames from the traceback in place, unless it has no others."""
    outer = error.__traceback__
    while outer is not None and _is_ours(outer):
        outer = outer.tb_next
    return error if outer is None else error.with_traceback(outer)


def _is_ours(frame: TracebackType) -> bool:
    name = frame.tb_frame.f_code.co_filename
    return name == _RUNPY or name.startswith(_OURS)
