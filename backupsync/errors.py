"""User-facing errors, which are shown without a traceback and name the field, value and remedy."""

from typing import Final

SAME_VERSION: Final = "all pods of a job need the same version of BackupSync"
"""Part of the message about an image whose BackupSync does not fit the job, which no retry can change."""
VERSION_REMEDY: Final = (
    f"{SAME_VERSION}: rebuild your own image with the operator's version, set spec.worker.installBackupSync "
    "to true in place of a worker's own BackupSync, or remove the image from the pod's template"
)


class BackupSyncError(Exception):
    """Base class of the errors that a user can act on."""


class ProgramError(BackupSyncError):
    """The training program is invalid, so retrying cannot help."""


class Refused(BackupSyncError):  # noqa: N818 -- the protocol's own word
    """The aggregator refused this worker; `code` is the protocol's refusal code."""

    def __init__(self, code: str, detail: str) -> None:
        self.code = code
        self.detail = detail
        super().__init__(f"the aggregator refused this worker: {code}: {detail}")


class CheckpointError(BackupSyncError):
    """A checkpoint that cannot be written, read or used by this job."""


class Fenced(BackupSyncError):  # noqa: N818 -- a state, not a fault
    """Raised in an aggregator whose replacement has taken over the job's checkpoint directory."""
