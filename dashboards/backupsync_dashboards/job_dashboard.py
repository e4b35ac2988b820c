"""The dashboard for one job: speed, slow workers and the operator's actions."""

from typing import Final

from backupsync_dashboards.job_actions import NEW_POD_MARKS, REMEDIATION_MARKS
from backupsync_dashboards.job_ddp_panels import DDP
from backupsync_dashboards.job_overview_panels import OVERVIEW
from backupsync_dashboards.job_shard_panels import SHARDS
from backupsync_dashboards.job_training_panels import ITERATIONS, MEMBERS
from backupsync_dashboards.job_waiting_panels import WAITING
from backupsync_dashboards.job_worker_panels import SLOW, TIME
from backupsync_dashboards.links import JOB_UID, TO_PLATFORM
from backupsync_dashboards.model import (
    GREEN,
    GREY,
    ORANGE,
    RED,
    Dashboard,
    Panel,
    PanelRow,
    Query,
    Threshold,
    Variable,
)
from backupsync_dashboards.observed_jobs import with_notes
from backupsync_dashboards.query_helpers import (
    ANY_JOB,
    JOB,
    NEVER_SLOW,
    NO_OPERATOR,
    increase,
    largest,
    select,
)

TRUE: Final = largest("type", "backupsync_job_condition", 'status="True"', JOB)
UNKNOWN: Final = largest("type", "backupsync_job_condition", 'status="Unknown"', JOB)
OPERATOR: Final = PanelRow(
    title="Operator",
    panels=(
        Panel(
            title="Conditions",
            description="The conditions in the job's status, as last written by the operator.",
            unit="none",
            kind="timeline",
            queries=(Query(expr=f"{TRUE} + 2 * {UNKNOWN}", legend="{{type}}"),),
            states=(("0", "False", GREY), ("1", "True", GREEN), ("2", "Unknown", ORANGE)),
            width=24,
        ),
        Panel(
            title="Suppressed remediations, by guard",
            description="How often per hour a guard kept the operator from acting on a slow worker.",
            unit="none",
            queries=(
                Query(
                    expr=f"max by (guard) {increase('backupsync_remediations_suppressed_total', '1h', JOB)}",
                    legend="{{guard}}",
                    optional=NEVER_SLOW,
                ),
            ),
        ),
        Panel(
            title="Remaining remediation budget",
            description="Remediations left in the sliding window (10 in 6 hours by default). At 0, "
            "slow workers are not replaced.",
            unit="none",
            queries=(
                Query(
                    expr=f"min({select('backupsync_straggler_budget_remaining', of=JOB)})",
                    legend="left",
                    optional=NO_OPERATOR,
                ),
            ),
            decimals=0,
            steps=(
                Threshold(value=0, colour=RED),
                Threshold(value=1, colour=ORANGE),
                Threshold(value=3, colour=GREEN),
            ),
        ),
    ),
)
_ROWS: Final = (OVERVIEW, ITERATIONS, WAITING, SLOW, TIME, MEMBERS, DDP, SHARDS, OPERATOR)
DASHBOARD: Final = Dashboard(
    uid=JOB_UID,
    title="BackupSync / Job",
    description="One job: iteration times, slow workers, where the time goes, and remediations.",
    variables=(
        Variable(name="namespace", title="Namespace", query=f"label_values({{{ANY_JOB}}}, namespace)"),
        Variable(
            name="job_name",
            title="Job",
            query=f'label_values({{{ANY_JOB}, namespace="$namespace"}}, job_name)',
        ),
    ),
    rows=tuple(with_notes(row) for row in _ROWS),
    link=TO_PLATFORM,
    annotations=(REMEDIATION_MARKS, NEW_POD_MARKS),
)
