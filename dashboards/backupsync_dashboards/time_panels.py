"""The panels of both dashboards that show the account of jobs' time."""

from backupsync.analysis.waiting.time_shares import PARTS
from backupsync_client.plotting.colours import PART_COLOURS
from backupsync_dashboards.model import Panel, Query
from backupsync_dashboards.query_helpers import NO_OPERATOR, largest, number

_EACH_JOB = "namespace, job_name"


def _share(part: str, of: str) -> str:
    """Query one part of the jobs' time. Each job counts with its length."""
    by_activity = largest(f"{_EACH_JOB}, activity", "backupsync_job_time_seconds", of=of)
    seconds = f"sum by ({_EACH_JOB}) ({by_activity})"
    ratio = largest(_EACH_JOB, "backupsync_job_time_ratio", f'part="{part}"', of)
    return f"sum({ratio} * {seconds}) / sum({by_activity})"


def time_panels(of: str) -> tuple[Panel, ...]:
    """Return the panels for the jobs that `of` selects."""

    def total(title: str, description: str, each_job: str) -> Panel:
        return number(title, description, "s", f"sum({each_job})", optional=NO_OPERATOR, width=12)

    return (
        Panel(
            title="Shares of the time so far",
            description="The time since the first gradients, as `backupsync status` divides it. Suspensions "
            "and queues are left out.",
            unit="percentunit",
            queries=tuple(
                Query(expr=_share(part, of), legend=words, optional=NO_OPERATOR)
                for part, words in PARTS.items()
            ),
            kind="area",
            width=24,
            high=1,
            colours=tuple((words, PART_COLOURS[part]) for part, words in PARTS.items()),
        ),
        total(
            "Restarts",
            "The time for which training stood still while a pod was replaced or restarted.",
            largest(_EACH_JOB, "backupsync_job_time_seconds", 'activity="restarts"', of),
        ),
        total(
            "Enforce would have saved",
            "The time that replacing slow workers would have saved so far, under the rule BreakEven in the "
            "modes Observe and DryRun.",
            largest(_EACH_JOB, "backupsync_straggler_missed_saving_seconds", of=of),
        ),
    )
