"""Whether the script of a DDP job saves when it is stopped, which decides what a stop costs."""

from backupsync import reasons
from backupsync.lifecycle.types import JobStatus
from backupsync.spec import JobSpec


def saves_on_sigterm(spec: JobSpec, status: JobStatus) -> bool:
    """Whether stopping the workers loses nothing: the user says so, and no rank has lacked a handler."""
    return not why_stop_loses(spec, status)


def why_stop_loses(spec: JobSpec, status: JobStatus) -> str:
    """Return why stopping the workers may lose steps, or an empty string."""
    if not spec.program.saves_on_sigterm:
        return "spec.program.savesOnSigterm does not say that the script saves when it is stopped"
    if reasons.NO_SIGTERM_HANDLER in status.remarked:
        return "the script has no handler for SIGTERM, although spec.program.savesOnSigterm is true"
    return ""
