"""The platform dashboard's row about the nodes that are slow in any job, also in an observed one."""

from typing import Final

from backupsync_dashboards.links import TO_JOB_OF_ROW
from backupsync_dashboards.model import Panel, PanelRow, Query
from backupsync_dashboards.query_helpers import AGGREGATORS, JOBS, NEVER_SLOW, largest

_EACH_WORKER: Final = "namespace, job_name, rank"
_ON_NODE: Final = f"{_EACH_WORKER}, rank_node"
_OF_OPERATOR: Final = largest(f"{_ON_NODE}, cause", "backupsync_straggler_info", 'rank_node!=""', of=JOBS)
_CONFIRMED: Final = largest(f"{_EACH_WORKER}, pod, cause", "backupsync_worker_slow", of=AGGREGATORS)
_NODES: Final = largest(f"{_ON_NODE}, pod", "backupsync_ddp_worker_info", of=AGGREGATORS)
_OF_DDP_JOBS: Final = f"({_CONFIRMED} == 1) * on ({_EACH_WORKER}, pod) group_left (rank_node) {_NODES}"
_SLOW: Final = f"{_OF_OPERATOR} or on ({_EACH_WORKER}) {_OF_DDP_JOBS}"
"""One series for each slow worker. The operator and the aggregator both report those of its DDP jobs."""
_JOBS_ON_NODE: Final = "rank_node, namespace, job_name"

SLOW_NODES: Final = PanelRow(
    title="Slow nodes",
    panels=(
        Panel(
            title="Jobs with a slow worker, by node",
            description="Counts BackupSyncJobs and observed jobs. If a node is slow in several jobs, the "
            "node is the likely cause.",
            unit="none",
            queries=(
                Query(
                    expr=f"count by (rank_node) (max by ({_JOBS_ON_NODE}) ({_SLOW}))",
                    legend="{{rank_node}}",
                    optional=NEVER_SLOW,
                ),
            ),
            decimals=0,
            empty_text="No node was slow",
        ),
        Panel(
            title="Slow nodes of the last 24 hours",
            description="For how long each job had a slow worker on each node. The causes compute, "
            "contention and push count for the alert BackupSyncNodeSlow.",
            unit="none",
            kind="table",
            queries=(
                Query(
                    expr=f"60 * count_over_time(max by ({_JOBS_ON_NODE}, cause) ({_SLOW})[1d:1m])",
                    optional=NEVER_SLOW,
                ),
            ),
            columns=(
                ("rank_node", "Node", None),
                ("namespace", "Namespace", None),
                ("job_name", "Job", None),
                ("cause", "Cause", None),
                ("A", "Slow for", "s"),
            ),
            column_links=(("Job", TO_JOB_OF_ROW),),
            empty_text="No node was slow",
        ),
    ),
)
