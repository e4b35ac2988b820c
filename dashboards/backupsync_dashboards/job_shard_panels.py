"""The job dashboard's row about shards: their traffic, their times, their states and their mirrors."""

from typing import Final

from backupsync_dashboards.model import BLUE, GREEN, GREY, ORANGE, PURPLE, RED, Panel, PanelRow, Query, Unit
from backupsync_dashboards.query_helpers import largest, rate

NO_SHARDS: Final = "the job has no shards"


def _per_shard(title: str, description: str, unit: Unit, expr: str) -> Panel:
    query = Query(expr=expr, legend="shard {{shard}}", optional=NO_SHARDS)
    return Panel(title=title, description=description, unit=unit, queries=(query,), width=8)


SHARDS: Final = PanelRow(
    title="Shards (with aggregation.shards above 1)",
    panels=(
        _per_shard(
            "Bytes received, by shard",
            "Gradients from the workers. If the lines stay near the network card's limit, raise "
            "aggregation.shards (with mirrorShards: true) or set wire.compression.",
            "Bps",
            rate("backupsync_shard_received_bytes_total", by="shard"),
        ),
        _per_shard(
            "Bytes sent, by shard",
            "Parameters for the workers. The lines differ if the optimizer needs whole tensors, because the "
            "parts are then unequal.",
            "Bps",
            rate("backupsync_shard_sent_bytes_total", by="shard"),
        ),
        _per_shard(
            "Parameters, by shard",
            "Size of each shard's part of the parameters, without optimizer state.",
            "bytes",
            largest("shard", "backupsync_shard_parameter_bytes"),
        ),
        _per_shard(
            "Step time, by shard",
            "Median time for averaging the gradients and stepping the optimizer. Workers wait for the "
            "slowest shard.",
            "s",
            largest("shard", "backupsync_shard_step_seconds"),
        ),
        _per_shard(
            "Delay, by shard",
            "Median time per iteration by which a shard is behind the median shard, in receiving gradients "
            "and in stepping. Backup workers cannot compensate for it.",
            "s",
            largest("shard", "backupsync_shard_delay_seconds"),
        ),
        Panel(
            title="Shards by state",
            description="Missing: not connected. Waiting: connected, but without parameters. Leaving: "
            "terminating, and about to move. Lost: without mirrors, the job resumes from a "
            "checkpoint. Slow: live, but persistently delaying iterations.",
            unit="none",
            queries=(
                Query(
                    expr=f"sum by (state) ({largest('shard, state', 'backupsync_shard_state')})",
                    legend="{{state}}",
                    optional=NO_SHARDS,
                ),
                Query(
                    expr=f"sum({largest('shard', 'backupsync_shard_slow')})",
                    legend="Slow",
                    optional=NO_SHARDS,
                ),
            ),
            width=8,
            decimals=0,
            colours=(
                ("Live", GREEN),
                ("Waiting", BLUE),
                ("Leaving", PURPLE),
                ("Missing", GREY),
                ("Lost", RED),
                ("Slow", ORANGE),
            ),
        ),
        Panel(
            title="Parts of the model, by redundancy (with mirrorShards)",
            description="Redundant: two up-to-date copies. SingleCopy: a shard is lost or is being filled. "
            "CopiesOnOneNode: both copies share a node. If all copies of a part are lost, the job resumes "
            "from a checkpoint.",
            unit="none",
            queries=(
                Query(
                    expr=largest("state", "backupsync_shard_parts"),
                    legend="{{state}}",
                    optional="the job has no mirrors",
                ),
            ),
            width=24,
            decimals=0,
            colours=(("Redundant", GREEN), ("SingleCopy", RED), ("CopiesOnOneNode", ORANGE)),
        ),
    ),
)
