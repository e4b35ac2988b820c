"""New workers that the aggregator turns away, because they run another program than the job.

That is no crash. Such a worker is tried again, so that undoing the edit is enough, and the job meanwhile
keeps the workers that still run its program. Only a job that cannot train without it stops.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.aggregator import can_restart
from backupsync.planner.lifecycle.roles.membership import replace_worker
from backupsync.planner.lifecycle.roles.recovery.start_failures import has_start_failures, others_can_train
from backupsync.planner.lifecycle.state.backoff import delay_after
from backupsync.planner.lifecycle.state.descriptions import describe_exit, name_of, summarize_cause
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import MemberIntent, Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit

_TRIES: Final = 3
"""How often in a row a rank's new worker must have failed before a job that cannot train stops. One try may
have met a node that still has an earlier version of the ConfigMap, or an edit that was undone at once."""
_PAUSE_SECONDS: Final = 600.0
"""How long no slow worker is replaced after a refusal. Only another try can show if the edit was undone."""
_REMEDY: Final = "undo the change, and a new worker joins"


def was_turned_away(replica: Replica, *, failed_to_start: bool) -> bool:
    """Whether an exited worker was refused for its files, its frozen parameters or its model's tensors."""
    if replica.exit_code != Exit.BAD_INPUT:
        return False
    # Other tensors count only in a job that trains, because no resume can accept them.
    return Fact.OTHER_PROGRAM in replica.facts or (failed_to_start and Fact.OTHER_MODEL in replica.facts)


def retry_or_stop(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    """Plan to replace a worker that was turned away, or fail the job if it cannot train without one.

    A job whose checkpoints would be lost waits for `belowQuorum.deadlineSeconds` instead.
    """
    fact = f"{name_of(replica.id)} was turned away: {describe_exit(replica)}"
    tries = draft.history(member.rank).start_failures + 1
    draft.update_history(member.rank, start_failures=tries)
    draft.update(refused_at=draft.now, last_failure=summarize_cause(fact))
    if tries >= _TRIES and not others_can_train(draft, member) and can_restart(draft):
        message = (
            f"{fact}; too few other workers are left to train, so the job stops; undo the change if it was "
            "not meant for this job, and resume the job"
        )
        draft.remove_remark(reasons.WORKER_CANNOT_START)
        draft.fail(reasons.PROGRAM_DIFFERS, message)
        return
    pause_seconds = delay_after(draft.history(member.rank), pods=draft.observed.uses_pods)
    draft.update_history(member.rank, retry_at=draft.now + pause_seconds)
    draft.set_remark(Remark(reasons.WORKER_CANNOT_START, fact, _REMEDY))
    successor = replace_worker(draft, member)
    message = (
        f"{fact}; attempt {successor.attempt} starts in {pause_seconds:g} s, and this does not count against "
        f"backoffLimit; {_REMEDY}"
    )
    draft.emit_event("Warning", reasons.WORKER_CANNOT_START, message)


def why_no_replacement(draft: PlanBuilder) -> str:
    """Return why no slow worker may be replaced while new workers are turned away; else an empty string."""
    refused_at = draft.status.refused_at
    if refused_at is None or not (has_start_failures(draft) or draft.now < refused_at + _PAUSE_SECONDS):
        return ""
    return "new workers are turned away, as they do not run the job's program"


def new_workers_may_fail(draft: PlanBuilder) -> bool:
    """Whether a running worker that the job gives up might get no successor."""
    return draft.status.refused_at is not None or has_start_failures(draft)
