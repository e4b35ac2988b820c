"""The job dashboard's first screen: iteration time, slow workers, the operator's actions and the loss."""

from dataclasses import replace
from typing import Final

from backupsync_client.plotting.colours import CAUSE_COLOURS
from backupsync_dashboards.iteration_time import iteration_seconds
from backupsync_dashboards.job_actions import ACTIONS
from backupsync_dashboards.job_training_panels import LIVE, NEEDED
from backupsync_dashboards.job_worker_panels import CONFIRMED
from backupsync_dashboards.model import BLUE, GREEN, GREY, ORANGE, Panel, PanelRow, Query, Threshold
from backupsync_dashboards.observed_jobs import IS_OBSERVED
from backupsync_dashboards.query_helpers import (
    AGGREGATOR,
    JOB,
    MEMBER,
    NEVER_DROPPED,
    NEVER_SLOW,
    RATE,
    largest,
    number,
    one,
    select,
)

WRITTEN: Final = one("backupsync_checkpoint_last_success_timestamp_seconds")
SCORE: Final = largest("rank", "backupsync_straggler_score", of=JOB)
FLAGGED: Final = largest("rank", "backupsync_straggler_info", of=JOB)
NODES: Final = largest("rank, rank_node", "backupsync_ddp_worker_info")
"""Only DDP jobs and observed jobs have it. A worker can have two nodes while two aggregators overlap."""
SLOWDOWN: Final = (
    f"({largest('rank, attempt, cause', 'backupsync_worker_slowdown_ratio')}"
    f" and on (rank, attempt) ({CONFIRMED}))"
)
_NO_AGE: Final = -1
"""The value for an observed job, which the panel replaces with a text."""
CHECKPOINT_AGE: Final = number(
    "Checkpoint age",
    "Time since the latest checkpoint. This much training is lost with the aggregator. "
    "An observed job's checkpoints are not measured.",
    "s",
    f"time() - ({WRITTEN} > 0) or {IS_OBSERVED} * 0 + {_NO_AGE}",
)


def _mean_loss(outcome: str) -> str:
    loss = select("backupsync_loss", f'outcome="{outcome}"')
    return f"max(avg_over_time({loss}[{RATE}]))"


OVERVIEW: Final = PanelRow(
    title="Overview",
    collapsed=False,
    panels=(
        number(
            "Phase",
            "The aggregator's current phase.",
            "none",
            f"{largest('phase', 'backupsync_aggregator_phase')} == 1",
            legend="{{phase}}",
        ),
        number("Iteration", "Updates applied so far.", "none", one("backupsync_iteration"), decimals=0),
        number(
            "Current iteration time",
            "The latest value of the panel Iteration time.",
            "s",
            iteration_seconds(AGGREGATOR),
        ),
        number("Live workers", "Workers that are sending heartbeats to the aggregator.", "none", LIVE),
        number(
            "Spare workers",
            "Live workers beyond N. At 0, any slow worker delays the iteration. Below 0, training waits, or "
            "with the policy Redistribute continues more slowly. A DDP job needs all its workers.",
            "none",
            f"{LIVE} - {NEEDED}",
            steps=(Threshold(value=0, colour=ORANGE), Threshold(value=1, colour=GREEN)),
        ),
        replace(CHECKPOINT_AGE, states=((str(_NO_AGE), "Does not apply", GREY),)),
        Panel(
            title="Iteration time",
            description="The mean over the last minute, or the latest iteration if they take longer. While "
            "training stands still, it is the time since the last iteration. Vertical lines mark "
            "replacements and restarts.",
            unit="s",
            queries=(Query(expr=iteration_seconds(AGGREGATOR), legend="mean"),),
            colours=(("mean", BLUE),),
        ),
        Panel(
            title="Slowdown of each slow worker",
            description="The workers that the status, the column SLOW and the alerts name, and how many "
            "times slower they are. A worker that only the thresholds have found shows its straggler score.",
            unit="none",
            queries=(
                Query(
                    expr=f"{SLOWDOWN} unless on (rank) {NODES}",
                    legend=MEMBER + ": {{cause}}",
                    optional=NEVER_SLOW,
                ),
                Query(
                    expr=f"{SLOWDOWN} * on (rank) group_left (rank_node) topk by (rank) (1, {NODES})",
                    legend=MEMBER + " on {{rank_node}}: {{cause}}",
                    optional=NEVER_SLOW,
                ),
                Query(
                    expr=f"{SCORE} and on (rank) {FLAGGED} unless on (rank) ({CONFIRMED})",
                    legend="worker {{rank}}: score",
                    optional=NEVER_SLOW,
                ),
            ),
            low=1,
            decimals=2,
            colours=tuple((f".*: {cause}", colour) for cause, colour in CAUSE_COLOURS.items()),
            empty_text="No worker was slow",
        ),
        ACTIONS,
        Panel(
            title="Training loss",
            description="The loss of accepted and of dropped gradients, averaged over a few scrapes. A "
            "lasting difference means that step time depends on the data, so dropping gradients biases "
            "training.",
            unit="none",
            queries=(
                Query(expr=_mean_loss("accepted"), legend="accepted gradients"),
                Query(expr=_mean_loss("dropped"), legend="dropped gradients", optional=NEVER_DROPPED),
            ),
            low=None,
            colours=(("accepted.*", GREEN), ("dropped.*", ORANGE)),
        ),
    ),
)
