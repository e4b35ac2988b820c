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
"""The key for the version of the rules by which workers pick a mini-batch's examples, in a checkpoint's
progress and in the `versions` of a trace's header. If the key is missing, the version is 1."""
_LEGACY: Final = 1
_CURRENT: Final = 2


class DataLoading:
    """Tracks which version of the workers' data loading rules a job uses.

    The versions can give a mini-batch different examples, so a job keeps its own on every resume and replay.
    """

    def __init__(self, progress: Mapping[str, Any], replayed: Header | None = None) -> None:
        """Determine which version of the workers' data loading rules the job uses.

        It comes from a checkpoint's `progress`, or from the header of the trace being `replayed`. A new job,
        whose `progress` has no iteration, starts with the current version.
        """
        self._is_fixed = replayed is not None or "iteration" in progress
        stored = progress if replayed is None else replayed.versions
        self.version = int(stored.get(KEY, _LEGACY)) if self._is_fixed else _CURRENT

    def admit(self, hello: Hello) -> None:
        """Note that a worker joins; the first worker of a new job fixes its data loading version.

        The version says by which rules workers pick a mini-batch's examples. If that worker is too old for
        the current version, 2, the job uses version 1.
        """
        if not self._is_fixed and hello.protocol < DATA_LOADING:
            self.version = _LEGACY
        self._is_fixed = True

    def is_legacy(self) -> bool:
        """Whether workers pick a mini-batch's examples by the old rules, from before wire protocol 15."""
        return self.version == _LEGACY
