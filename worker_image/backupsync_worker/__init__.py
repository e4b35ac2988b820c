"""The worker, which runs the user's program, computes gradients and sends them to the aggregator.

The public API is imported lazily, so `python -m backupsync_worker` can handle SIGTERM and report a bad
environment before torch is loaded.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from backupsync.errors import ProgramError

if TYPE_CHECKING:
    from backupsync_worker.model_loading import load_model
    from backupsync_worker.program import Program
    from backupsync_worker.session import Iteration, Session, current_iteration, finish, join, log
    from backupsync_worker.tensors.device_selection import device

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

_FOUND_IN: Final = {
    "Program": "program",
    "load_model": "model_loading",
    "Iteration": "session",
    "Session": "session",
    "current_iteration": "session",
    "finish": "session",
    "join": "session",
    "log": "session",
    "device": "tensors.device_selection",
}


def __getattr__(name: str) -> Any:
    if name not in _FOUND_IN:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(import_module(f"{__name__}.{_FOUND_IN[name]}"), name)
    globals()[name] = value
    return value
