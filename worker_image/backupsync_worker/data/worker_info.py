"""Explains the errors of code that takes `get_worker_info()` for granted.

It is None in a worker and in its loader processes. With an ID in it, a stream would read only a part of its
data, although every worker has to read all of it.
"""

import traceback
from typing import Final

from torch.utils.data import get_worker_info

WORKER_INFO_REMEDY: Final = (
    "this code calls get_worker_info(), which returns None here, also in loader processes. If that is the "
    "cause, let a stream read all of its data in that case, or divide it in a method shard(rank, total). If "
    "it seeds a generator, remove the seed, such as that of DataCollatorForLanguageModeling: the job gives "
    "each mini-batch its own random numbers"
)
_CHECK_ERRORS: Final = (AssertionError, RuntimeError, ValueError)
"""The exceptions that a dataset's code typically raises when it finds that `get_worker_info()` is None."""


def explain_missing_worker_info(error: BaseException) -> None:
    """Add a note with advice to an error that may have come from `get_worker_info()` returning None."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    asks = ["get_worker_info" in frame.f_code.co_names for frame in frames]
    if get_worker_info() is not None or not any(asks):
        return
    has_used_none = isinstance(error, AttributeError) and error.name is not None and error.obj is None
    if has_used_none or (isinstance(error, _CHECK_ERRORS) and asks[-1]):
        error.add_note(WORKER_INFO_REMEDY)
