"""Whether the files of all DDP workers have reached worker 0's volume, in a job that has to copy them.

A worker exits with 0 only if it had no files or they are on the volume, and worker 0 only if that holds for
all. Another worker that is lost after its script has finished does not end the job: worker 0 may still be
saving, and reports the loss once it has copied the rest.
"""

from backupsync import reasons
from backupsync.planner.lifecycle.roles.ddp.supervisors import current_attempts
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.protocol.control_api import JobOutcome
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.working_directory import FILES_WAIT_SECONDS


def may_lack_files(draft: PlanBuilder) -> bool:
    """Whether worker 0 has ended without confirming the copy, and some other worker has not confirmed it."""
    group = draft.status.group
    confirmed = set(group.succeeded) - set(group.unconfirmed)
    others = {member.rank for member in draft.status.members if member.rank}
    return 0 in group.unconfirmed and not confirmed.issuperset(others)


def check_copy(draft: PlanBuilder) -> JobOutcome | None:
    """Return the job's failure if the workers' files can no longer reach the volume, and else None."""
    first = current_attempts(draft).get(0)
    may_still_copy = first is not None and first.phase != "Exited" and not first.node_lost
    if may_still_copy or not may_lack_files(draft):
        return None
    cause = "worker 0 was stopped or lost before it had copied them"
    if first is not None and first.exit_code == Exit.NOT_COPIED:
        cause = first.message
    remedy = (
        f"run `backupsync get-files {draft.job.metadata.name}` within {FILES_WAIT_SECONDS / 60:g} min, "
        "while the pods that have the rest still run"
    )
    message = (
        f"the script has finished, but not all workers' files are on the volume; {remedy}; cause: {cause}"
    )
    return JobOutcome("Failed", reasons.FILES_NOT_COPIED, message)


def awaits_download(draft: PlanBuilder) -> bool:
    """Whether the pods of a finished job stay, because they have files that are not on the volume."""
    has_failed = any(
        c.type == "Failed" and c.reason == reasons.FILES_NOT_COPIED for c in draft.status.conditions
    )
    if not has_failed or not draft.running_replicas("worker"):
        return False
    return draft.wait_until((draft.status.completion_time or draft.now) + FILES_WAIT_SECONDS)
