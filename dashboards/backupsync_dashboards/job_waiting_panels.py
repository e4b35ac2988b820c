"""The job dashboard's row about where the job's time goes, and why it waits."""

import re
from typing import Final

from backupsync.analysis.waiting.causes import CAUSES
from backupsync_client.plotting.colours import CAUSE_COLOURS
from backupsync_dashboards.model import Panel, PanelRow, Query
from backupsync_dashboards.query_helpers import JOB, largest, select
from backupsync_dashboards.time_panels import time_panels

_WAITING: Final = "backupsync_waiting_seconds_total"


def _waiting_rate(labels: str = "") -> str:
    """Query the waiting per second. The range is long, as the counter grows only every 5 to 20 iterations."""
    return f"sum(rate({select(_WAITING, labels)}[5m]))"


def _share_of_waiting(cause: str, legend: str) -> Query:
    of_cause = _waiting_rate(f'cause="{cause}"')
    expr = f"{of_cause} / {_waiting_rate()} > 0"
    return Query(expr=expr, legend=legend, optional="no waiting was measured")


WAITING: Final = PanelRow(
    title="Where the time goes",
    panels=(
        *time_panels(JOB),
        Panel(
            title="Causes of the waiting",
            description="Each cause's share of the time for which workers waited for others, over five "
            "minutes. `backupsync explain` gives the remedies.",
            unit="percentunit",
            kind="area",
            queries=tuple(_share_of_waiting(name, cause.title) for name, cause in CAUSES.items()),
            high=1,
            colours=tuple((re.escape(cause.title), CAUSE_COLOURS[name]) for name, cause in CAUSES.items()),
        ),
        Panel(
            title="Batch size of each worker",
            description="With `training.minBatchSize` or `backupsync.ddp.balance`, slower workers get "
            "smaller batches. The times under Slow workers are then scaled to equal batches.",
            unit="none",
            decimals=0,
            queries=(
                Query(
                    expr=largest("rank", "backupsync_batch_size"),
                    legend="worker {{rank}}",
                    optional="the job does not balance its batches",
                ),
            ),
        ),
    ),
)
