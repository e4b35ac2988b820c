"""Keeps the version of data loading with which a job began, so that a resume and a replay read the same.

Version 2 lets a stream's own seed last, shares a stream that was split for one node, gives `__getitems__`
whole micro-batches, and keeps `set_epoch` from changing a stream's examples. For such data, a ticket names
other examples or random numbers than in version 1.
"""

from collections.abc import Mapping
from typing import Any, Final

from backupsync.trace import Header
from backupsync.wire.messages import DATA_LOADING, Hello

KEY: Final = "data_loading"
"""The entry in a checkpoint's progress and in a trace's `versions`. Without it, the version is 1."""
_LEGACY: Final = 1
_CURRENT: Final = 2


class DataLoading:
    """The job's version of data loading."""

    def __init__(self, progress: Mapping[str, Any], replayed: Header | None = None) -> None:
        """`progress` is what an earlier aggregator has stored; it has no iteration in a new job."""
        self._is_fixed = replayed is not None or "iteration" in progress
        stored = progress if replayed is None else replayed.versions
        self.version = int(stored.get(KEY, _LEGACY)) if self._is_fixed else _CURRENT

    def admit(self, hello: Hello) -> None:
        """Let the first worker of a new job fix the version, since an older one has only the first."""
        if not self._is_fixed and hello.protocol < DATA_LOADING:
            self.version = _LEGACY
        self._is_fixed = True

    def is_legacy(self) -> bool:
        """Whether workers must read as they did before wire version 15."""
        return self.version == _LEGACY
