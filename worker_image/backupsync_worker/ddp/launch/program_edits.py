"""Notices that the ConfigMap with a DDP job's script was edited, so that a restart would run other code."""

from pathlib import Path
from typing import Final

from backupsync import reasons
from backupsync.reasons import Remark

_EDITED: Final = Remark(
    reasons.PROGRAM_EDITED,
    "the ConfigMap with the script has changed while the job trains, and the workers will run the new "
    "version if they restart, so the job no longer restarts them to replace a straggler",
    "make sure that the new version can resume this job, and give other experiments a ConfigMap of their own",
)


class ProgramEdits:
    """Detects that the mounted ConfigMap with the job's script was edited.

    It reads the `..data` link, which the kubelet points at each new version.
    """

    def __init__(self, directory: str) -> None:
        self._link = Path(directory, "..data").absolute()
        self._version = self._read_version()

    def find(self) -> Remark | None:
        """Return a warning if the script's ConfigMap has changed since the last check, and else None.

        The constructor makes the first check. For a directory that is not a ConfigMap, it is always None.
        """
        if self._version is None or (version := self._read_version()) == self._version:
            return None
        self._version = version
        return _EDITED

    def _read_version(self) -> Path | None:
        try:
            return self._link.readlink()
        except OSError:
            return None
