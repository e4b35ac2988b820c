"""What the aggregator says of the run beside its progress, passed on to people once: as events of the job."""

from backupsync.control import AggregatorStatus, SplitChoice
from backupsync.lifecycle.draft import Draft
from backupsync.remarks.asked import SUMMED_UP


def pass_on(draft: Draft, answer: AggregatorStatus) -> None:
    """Announce an evaluation that failed, and whatever else deserves a word though training goes on."""
    _evaluation(draft, answer.evaluation_problem)
    if answer.choice is not None:
        _choice(draft, answer.choice)
    if answer.phase in ("Succeeded", "Failed"):
        return  # the message of the end has the facts
    for remark in answer.remarks:
        if remark.reason not in draft.status.remarked:
            draft.update(remarked=(*draft.status.remarked, remark.reason))
            draft.announce(
                "Normal" if remark.reason == SUMMED_UP else "Warning", remark.reason, remark.message
            )


def _choice(draft: Draft, choice: SplitChoice) -> None:
    """Show how the workers are split into N and b as a condition, and announce a better split once."""
    holds = {"SplitKept": "True", "SplitUnknown": "Unknown"}.get(choice.reason, "False")
    if holds == "False" and all(c.message != choice.message for c in draft.status.conditions):
        draft.announce("Normal", choice.reason, choice.message)
    draft.condition("WellSplit", holds, choice.reason, choice.message)


def _evaluation(draft: Draft, problem: str) -> None:
    """Announce an evaluation that failed: once, however often it fails in the same way."""
    if problem == draft.status.evaluation_problem:
        return
    draft.update(evaluation_problem=problem)
    if problem:
        more = "; the traceback is in the log of its worker" if "\n" in problem.strip() else ""
        said = problem.strip().splitlines()[-1]
        draft.announce("Warning", "EvaluationFailed", f"the newest evaluation has no result: {said}{more}")
