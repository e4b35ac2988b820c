"""The job dashboard's row about DDP mode: hangs, skipped backward passes and the time that they saved."""

from typing import Final

from backupsync_dashboards.job_training_panels import BACKUPS
from backupsync_dashboards.model import Panel, PanelRow, Query
from backupsync_dashboards.query_helpers import largest, one, rate

NOT_DDP: Final = "it is not a DDP job"
PASSES: Final = "backupsync_ddp_backward_passes_total"
SKIPPED: Final = rate(PASSES, 'outcome="skipped"', by="rank")
HANGS: Final = largest("rank, cause", "backupsync_ddp_hang_seconds")
NODES: Final = largest("rank, rank_node", "backupsync_ddp_missing_rank_info")
"""Lacks a rank that never connected."""

DDP: Final = PanelRow(
    title="DDP mode (with program.ddp, and observed jobs)",
    panels=(
        Panel(
            title="Hangs and silent workers",
            description="How long the others have been waiting. A worker can have several processes, each "
            "with its own torch rank. `backupsync explain` names the missing one's line. A long "
            "evaluation in one process appears here too.",
            unit="s",
            width=8,
            queries=tuple(
                Query(expr=expr, legend=legend, optional="the job has not hung")
                for expr, legend in (
                    (f"{HANGS} unless on (rank) {NODES}", "torch rank {{rank}} is missing: {{cause}}"),
                    (
                        f"{HANGS} * on (rank) group_left (rank_node) topk by (rank) (1, {NODES})",
                        "torch rank {{rank}} on {{rank_node}} is missing: {{cause}}",
                    ),
                    (largest("rank", "backupsync_ddp_silent_seconds"), "worker {{rank}} is silent"),
                )
            ),
        ),
        Panel(
            title="Share of backward passes skipped, by worker",
            description="The model does not learn from a skipped mini-batch. If a worker stays above one "
            "half, reshuffle the data across workers in every epoch, or replace its machine.",
            unit="percentunit",
            queries=(
                Query(
                    expr=f"{SKIPPED} / ({rate(PASSES, by='rank')} > 0)",
                    legend="worker {{rank}}",
                    optional=NOT_DDP,
                ),
            ),
            high=1,
            width=8,
        ),
        Panel(
            title="Estimated time saved over plain DDP",
            description="The total so far. A job without backup workers saves nothing, and shows what one "
            "would have saved.",
            width=8,
            unit="s",
            queries=tuple(
                Query(
                    expr=f"{one('backupsync_ddp_saved_seconds')} and {BACKUPS} {test}",
                    legend=legend,
                    optional=NOT_DDP,
                )
                for test, legend in (("> 0", "saved"), ("== 0", "one backup worker would have saved"))
            ),
        ),
    ),
)
