"""The platform dashboard: all jobs, straggler remediation and the operator's health."""

from typing import Final

from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync_dashboards.iteration_time import iteration_seconds
from backupsync_dashboards.links import PLATFORM_UID, TO_JOB, TO_JOB_OF_ROW
from backupsync_dashboards.model import (
    BLUE,
    GREEN,
    GREY,
    ORANGE,
    PURPLE,
    RED,
    Dashboard,
    Panel,
    PanelRow,
    Query,
    Threshold,
    Variable,
)
from backupsync_dashboards.observed_jobs import OBSERVED
from backupsync_dashboards.platform_node_panels import SLOW_NODES
from backupsync_dashboards.query_helpers import (
    AGGREGATORS,
    ANY_JOB,
    JOBS,
    NEVER_DONE,
    NEVER_SLOW,
    NO_OPERATOR,
    NO_WINDOW,
    RATE,
    increase,
    largest,
    number,
    rate,
    select,
    total,
)
from backupsync_dashboards.time_panels import time_panels

EACH: Final = "namespace, job_name"
NAMED: Final = "{{namespace}}/{{job_name}}"
CONDITIONS: Final = largest(f"{EACH}, type", "backupsync_job_condition", 'status="True"', JOBS)
STRAGGLERS: Final = largest(EACH, "backupsync_job_stragglers", of=JOBS)
LONGEST: Final = largest(EACH, "backupsync_worker_busy_seconds", 'quantile="0.5"', AGGREGATORS)
ITERATION: Final = iteration_seconds(AGGREGATORS)
PER_SECOND: Final = f"sum by ({EACH}) (rate({select('backupsync_iterations_total', of=AGGREGATORS)}[{RATE}]))"
SAVED: Final = f"clamp_min(1 - 1 / ({LONGEST} * {PER_SECOND}), 0)"
"""The share by which a job's iterations are shorter than the steps of its slowest worker."""
ACTIONS: Final = "backupsync_remediations_total"
BUDGET: Final = f"min by ({EACH}) ({select('backupsync_straggler_budget_remaining', of=JOBS)})"
EACH_WORKER: Final = f"{EACH}, rank"
CONFIRMED: Final = f"{largest(EACH_WORKER, 'backupsync_worker_slow', of=AGGREGATORS)} == 1"
LOST: Final = f"({largest(EACH_WORKER, 'backupsync_worker_lost_seconds', of=AGGREGATORS)} and ({CONFIRMED}))"
OBSERVED_JOBS: Final = largest(EACH, "backupsync_iteration", OBSERVED, AGGREGATORS)
SLOW_WORKERS: Final = f"{STRAGGLERS} or (count by ({EACH}) ({CONFIRMED}) and {OBSERVED_JOBS})"
COST: Final = largest(EACH, "backupsync_straggler_price_seconds", of=JOBS)
RECONCILE: Final = "backupsync_operator_reconcile_seconds"
QUERY: Final = "backupsync_metrics_query_duration_seconds"
OVERVIEW: Final = PanelRow(
    title="Overview",
    collapsed=False,
    panels=(
        number(
            "Active operators",
            "Operators that hold their leader Lease. There should be one per installation.",
            "none",
            total("backupsync_operator_active", of=""),
            steps=(Threshold(value=0, colour=RED), Threshold(value=1, colour=GREEN)),
            width=5,
        ),
        number(
            "Jobs",
            "The number of BackupSyncJobs in any state, and of running observed jobs.",
            "none",
            f"count({largest(EACH, 'backupsync_job_info', of=JOBS)} or {OBSERVED_JOBS})",
        ),
        number(
            "Iterations per second",
            "Updates per second, summed over all jobs.",
            "ops",
            f"sum({PER_SECOND})",
            width=5,
        ),
        number(
            "Slow workers",
            "Workers that are currently persistently slow, across all jobs.",
            "none",
            f"sum({SLOW_WORKERS})",
            optional=NO_OPERATOR,
            steps=(Threshold(value=0, colour=GREEN), Threshold(value=1, colour=ORANGE)),
            width=5,
        ),
        number(
            "Remediations in 24 h",
            "Restarts, replacements and cancelled replacements of slow workers in the last 24 hours.",
            "none",
            f"sum{increase(ACTIONS, '1d', JOBS)}",
            optional=NEVER_DONE,
            decimals=0,
            width=5,
        ),
        Panel(
            title="Iteration time, by job",
            description="The mean over the last minute, or the latest iteration if they take longer. While "
            "training stands still, it is the time since the last iteration.",
            unit="s",
            queries=(Query(expr=ITERATION, legend=NAMED),),
        ),
        Panel(
            title="Lost time as a share of twice the replacement cost",
            description="The time that a job has lost to each slow worker, divided by twice the replacement "
            "cost. From 100 %, replacing a worker that stays slow pays.",
            unit="percentunit",
            empty_text="No worker was slow under the rule BreakEven",
            queries=(
                Query(
                    expr=f"{LOST} / on ({EACH}) group_left () ({PRICE_MULTIPLE:g} * {COST})",
                    legend=NAMED + ": worker {{rank}}",
                    optional=NEVER_SLOW,
                ),
            ),
        ),
        Panel(
            title="All jobs",
            description="Each job's configuration and current state. A job's name opens its dashboard.",
            unit="none",
            kind="table",
            width=24,
            queries=(
                Query(
                    expr=largest(
                        f"{EACH}, mode, workers, backup_workers, straggler_mode",
                        "backupsync_job_info",
                        of=JOBS,
                    )
                ),
                Query(expr=largest(EACH, "backupsync_job_condition", 'type="Ready", status="True"', JOBS)),
                Query(expr=largest(EACH, "backupsync_iteration", of=AGGREGATORS)),
                Query(expr=ITERATION),
                Query(expr=SLOW_WORKERS, optional=NO_OPERATOR),
                Query(expr=BUDGET, optional=NO_OPERATOR),
            ),
            columns=(
                ("namespace", "Namespace", None),
                ("job_name", "Job", None),
                ("mode", "Mode", None),
                ("workers", "N", None),
                ("backup_workers", "b", None),
                ("straggler_mode", "Straggler mode", None),
                ("B", "Ready", None),
                ("C", "Iteration", None),
                ("D", "Iteration time", "s"),
                ("E", "Slow workers", None),
                ("F", "Budget left", None),
            ),
            column_links=(("Job", TO_JOB_OF_ROW),),
        ),
    ),
)
TIME: Final = PanelRow(title="Where the time of all jobs goes", panels=time_panels(JOBS))
ALL_JOBS: Final = PanelRow(
    title="Jobs",
    panels=(
        Panel(
            title="Jobs by state",
            description="The number of Pending, Running, Suspended, Succeeded and Failed jobs.",
            unit="none",
            kind="area",
            queries=(Query(expr=largest("state", "backupsync_operator_jobs", of=""), legend="{{state}}"),),
            decimals=0,
            colours=(
                ("Running", GREEN),
                ("Failed", RED),
                ("Pending", ORANGE),
                ("Suspended", PURPLE),
                ("Succeeded", BLUE),
            ),
        ),
        Panel(
            title="Jobs by condition",
            description="The number of jobs for which each condition is True.",
            unit="none",
            queries=(Query(expr=f"sum by (type) ({CONDITIONS})", legend="{{type}}"),),
            decimals=0,
        ),
    ),
)
REMEDIATIONS: Final = PanelRow(
    title="Remediation of slow workers",
    panels=(
        Panel(
            title="Slow workers, by job",
            description="Workers that the operator has found persistently slow. More than b of them slow "
            "the job down.",
            unit="none",
            queries=(Query(expr=f"{STRAGGLERS} > 0", legend=NAMED, optional=NEVER_SLOW),),
            decimals=0,
        ),
        Panel(
            title="All slow workers",
            description="The workers that the jobs' status, the column SLOW and the alerts name.",
            unit="none",
            kind="table",
            queries=(
                Query(
                    expr=largest(f"{EACH_WORKER}, rank_node, cause", "backupsync_straggler_info", of=JOBS),
                    optional=NEVER_SLOW,
                ),
                Query(expr=LOST, optional=NEVER_SLOW),
            ),
            columns=(
                ("namespace", "Namespace", None),
                ("job_name", "Job", None),
                ("rank", "Worker", None),
                ("rank_node", "Node", None),
                ("cause", "Cause", None),
                ("B", "Lost time", "s"),
            ),
            column_links=(("Job", TO_JOB_OF_ROW),),
        ),
        Panel(
            title="Remediations, by action and reason",
            description="Remediations per hour, across all jobs.",
            unit="none",
            kind="bars",
            queries=(
                Query(
                    expr=f"sum by (action, reason) {increase(ACTIONS, '1h', JOBS)}",
                    legend="{{action}}: {{reason}}",
                    optional=NEVER_DONE,
                ),
            ),
        ),
        Panel(
            title="Suppressed remediations, by guard",
            description="How often per hour a guard kept the operator from replacing a slow worker, across "
            "all jobs.",
            unit="none",
            kind="bars",
            queries=(
                Query(
                    expr=f"sum by (guard) {increase('backupsync_remediations_suppressed_total', '1h', JOBS)}",
                    legend="{{guard}}",
                    optional="no remediation was suppressed",
                ),
            ),
        ),
        Panel(
            title="Remaining remediation budget, ten lowest jobs",
            description="At 0 the operator only reports slow workers and does not replace them.",
            unit="none",
            queries=(Query(expr=f"bottomk(10, {BUDGET})", legend=NAMED, optional=NO_OPERATOR),),
            decimals=0,
        ),
        Panel(
            title="Time saved, by job",
            description="The share of training time that backup workers save: 1 - mean iteration time / the "
            "slowest worker's busy p50. It counts only lasting slowness, so it is an underestimate.",
            unit="percentunit",
            queries=(Query(expr=SAVED, legend=NAMED, optional=NO_WINDOW),),
        ),
    ),
)
OPERATOR: Final = PanelRow(
    title="Operator health",
    panels=(
        Panel(
            title="Leader",
            description="1 for the operator pod that holds the Lease, 0 for a standby. Except during a "
            "handover, exactly one pod is active.",
            unit="none",
            kind="timeline",
            queries=(
                Query(expr=largest("namespace, pod", "backupsync_operator_active", of=""), legend="{{pod}}"),
            ),
            states=(("0", "standby", GREY), ("1", "active", GREEN)),
            width=8,
        ),
        Panel(
            title="Reconciles",
            description="Reconciles per second, by outcome. An error is retried; a bug leaves a traceback "
            "in the log.",
            unit="ops",
            queries=(
                Query(expr=f"sum by (outcome) (rate({RECONCILE}_count[{RATE}]))", legend="{{outcome}}"),
            ),
            width=8,
            colours=(("ok", GREEN), ("error", ORANGE), ("bug", RED)),
        ),
        Panel(
            title="Reconcile duration",
            description="Quantiles across all jobs. Most of the time is spent on API server requests.",
            unit="s",
            queries=tuple(
                Query(
                    expr=f"histogram_quantile({q}, sum by (le) (rate({RECONCILE}_bucket[{RATE}])))",
                    legend=f"p{round(q * 100)}",
                )
                for q in (0.5, 0.9, 0.99)
            ),
            width=8,
            colours=(("p50", GREEN), ("p90", ORANGE), ("p99", RED)),
        ),
        Panel(
            title="Work queue",
            description="The queue depth, and the seconds that the oldest job has waited. Above 60 seconds "
            "the operator is overloaded or a reconcile hangs.",
            unit="short",
            queries=(
                Query(expr="sum(backupsync_operator_queue_depth)", legend="jobs"),
                Query(expr="max(backupsync_operator_queue_oldest_seconds)", legend="oldest, seconds"),
            ),
            width=8,
        ),
        Panel(
            title="Time since the last watch event",
            description="A high value is normal in an idle cluster. A high value for backupsyncjobs while "
            "the operator writes progress means that the watch has stalled.",
            unit="s",
            queries=(
                Query(
                    expr="time() - max by (resource) "
                    "(backupsync_operator_watch_last_event_timestamp_seconds)",
                    legend="{{resource}}",
                ),
            ),
            width=8,
        ),
        Panel(
            title="Requests to the API server",
            description="Requests per second, by status code. 403: the operator's roles are out of date. "
            "429: it is being throttled. none: there was no response.",
            unit="reqps",
            queries=(
                Query(
                    expr=f"sum by (code) (rate(backupsync_operator_api_requests_total[{RATE}]))",
                    legend="{{code}}",
                ),
            ),
            width=8,
        ),
        Panel(
            title="Failed Prometheus queries",
            description="Failures per second, by reason. Without metrics, slow workers are neither "
            "detected nor replaced.",
            unit="ops",
            queries=(
                Query(
                    expr=rate("backupsync_metrics_query_errors_total", of=JOBS, by="reason"),
                    legend="{{reason}}",
                    optional="no query has failed",
                ),
            ),
        ),
        Panel(
            title="Prometheus query duration",
            description="The mean duration of the operator's queries.",
            unit="s",
            queries=(
                Query(
                    expr=f"{rate(f'{QUERY}_sum', of='')} / ({rate(f'{QUERY}_count', of='')} > 0)",
                    legend="mean",
                    optional="no Prometheus is configured",
                ),
            ),
        ),
    ),
)
DASHBOARD: Final = Dashboard(
    uid=PLATFORM_UID,
    title="BackupSync / Platform",
    description="All jobs, their slow workers and nodes, and the operator's health.",
    variables=(
        Variable(
            name="namespace",
            title="Namespace",
            query=f"label_values({{{ANY_JOB}}}, namespace)",
            multiple=True,
        ),
    ),
    rows=(OVERVIEW, SLOW_NODES, TIME, ALL_JOBS, REMEDIATIONS, OPERATOR),
    link=TO_JOB,
    since="now-6h",
)
