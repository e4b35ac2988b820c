"""Whether the script of a DDP job saves when it is stopped, which decides what a stop costs."""

from backupsync import reasons
from backupsync.planner.lifecycle.types import JobStatus
from backupsync.spec import JobSpec


def saves_on_sigterm(spec: JobSpec, status: JobStatus) -> bool:
    """Whether a DDP job's script saves when it is stopped, so that a stop loses no steps."""
    return not why_stop_loses(spec, status)


def why_stop_loses(spec: JobSpec, status: JobStatus) -> str:
    """Return why a DDP job's script may not save when it is stopped, or an empty string if it does."""
    if not spec.program.saves_on_sigterm:
        return "spec.program.savesOnSigterm does not say that the script saves when it is stopped"
    if reasons.NO_SIGTERM_HANDLER in status.remarked:
        return "the script has no handler for SIGTERM, although spec.program.savesOnSigterm is true"
    return ""
