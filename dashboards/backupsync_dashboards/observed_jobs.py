"""What the dashboards show for an observed job: a torchrun job that the operator does not run."""

from dataclasses import replace
from typing import Final

from backupsync_dashboards.model import Panel, PanelRow, Query
from backupsync_dashboards.promql_scanner import names_in
from backupsync_dashboards.query_helpers import one

OBSERVED: Final = 'job_name=~".+/.+"'
"""The scrape configuration names such a job KIND/NAME. A BackupSyncJob's name has no slash."""
IS_OBSERVED: Final = one("backupsync_iteration", OBSERVED)
"""Has a value while the chosen job is an observed one."""
NOT_OBSERVED: Final = "it is not an observed job"
DOES_NOT_APPLY: Final = "No data. Does not apply to observed jobs"
_NOT_SERVED: Final = tuple(
    f"backupsync_{prefix}"
    for prefix in (
        "checkpoint_",
        "discarded_chunks_",
        "gradient_noise_",
        "job_",
        "learning_rate",
        "received_bytes_",
        "refused_messages_",
        "remediations_",
        "sent_bytes_",
        "shard_",
        "straggler_",
        "worker_cpu_seconds_",
        "worker_parameter_wait_",
    )
)
"""The metrics of the operator, of the parameter server and of the workers' own endpoints."""


def with_notes(row: PanelRow) -> PanelRow:
    """Make each panel that is always empty for an observed job say so."""
    return replace(row, panels=tuple(_with_note(panel) for panel in row.panels))


def _with_note(panel: Panel) -> Panel:
    if any(_is_served(query) for query in panel.queries):
        return panel
    return replace(panel, empty_text=DOES_NOT_APPLY)


def _is_served(query: Query) -> bool:
    return any(not use.metric.startswith(_NOT_SERVED) for use in names_in(query.expr).uses)
