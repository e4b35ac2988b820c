"""BackupSync: synchronous SGD with backup workers.

In each iteration N + b workers compute a gradient. The aggregator, a parameter server, averages the first N
and drops the rest (Chen et al., "Revisiting Distributed Synchronous SGD", algorithms 3 and 4).

The training API (`Program`, `join`, ...) and `run` are imported lazily, so that the operator and the command
line do not need torch.
"""

from importlib import import_module
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from backupsync_client.python_api import JobFailed as JobFailed
    from backupsync_client.python_api import run as run
    from backupsync_worker import (
        Iteration,
        Program,
        ProgramError,
        Session,
        current_iteration,
        device,
        finish,
        join,
        load_model,
        log,
    )

__all__ = [
    "Iteration",
    "Program",
    "ProgramError",
    "Session",
    "current_iteration",
    "device",
    "finish",
    "join",
    "load_model",
    "log",
]

__version__ = version("backupsync")

_HOMES: Final = dict.fromkeys(__all__, "backupsync_worker") | dict.fromkeys(
    ("JobFailed", "run"), "backupsync_client.python_api"
)


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        value = getattr(import_module(_HOMES[name]), name)
    except ModuleNotFoundError as error:
        from backupsync.runtime.operating_system import NEEDS_LINUX, supports_local_jobs  # noqa: PLC0415

        if not supports_local_jobs():
            error.add_note(NEEDS_LINUX)
            raise
        error.add_note(
            f"backupsync.{name} needs this module: run pip install '.[local]' in a checkout of BackupSync"
        )
        raise
    globals()[name] = value
    return value
