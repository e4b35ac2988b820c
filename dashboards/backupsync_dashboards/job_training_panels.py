"""The job dashboard's panels for training speed, membership and checkpoints."""

from typing import Final

from backupsync_dashboards.model import (
    BLUE,
    GREEN,
    GREY,
    ORANGE,
    PURPLE,
    RED,
    Panel,
    PanelRow,
    Query,
)
from backupsync_dashboards.query_helpers import (
    NEVER_REFUSED,
    RATE,
    largest,
    one,
    rate,
    select,
    total,
)

NEEDED: Final = one("backupsync_required_gradients")
BACKUPS: Final = one("backupsync_backup_workers")
LIVE: Final = total("backupsync_workers", 'state="Live"')
ACCEPTED: Final = rate("backupsync_gradients_total", 'outcome="accepted"')

ITERATIONS: Final = PanelRow(
    title="Training speed",
    panels=(
        Panel(
            title="Iteration time quantiles",
            description="Quantiles of the time from the start of an iteration to its update, in the latest "
            "window. An iteration ends with its N-th gradient, so up to b slow workers do not delay it. "
            "A DDP job still waits for their forward passes.",
            unit="s",
            queries=(
                Query(
                    expr=largest("quantile", "backupsync_window_iteration_seconds"),
                    legend="quantile {{quantile}}",
                ),
            ),
            colours=((".*0\\.5$", GREEN), (".*0\\.9$", ORANGE), (".*0\\.99$", RED)),
        ),
        Panel(
            title="Arrival of the k-th gradient",
            description="Median time from the start of an iteration to its k-th gradient, in the latest "
            "window. The N-th gradient ends the iteration; later arrivals show the time that backup "
            "workers saved. Late workers that abandon their mini-batch do not appear.",
            unit="s",
            queries=(Query(expr=largest("place", "backupsync_arrival_seconds"), legend="k = {{place}}"),),
        ),
        Panel(
            title="Iteration time distribution",
            description="A histogram of iteration times. A second band means that one worker delays some "
            "iterations.",
            unit="s",
            kind="heatmap",
            queries=(
                Query(
                    expr="sum by (le) (increase("
                    f"{select('backupsync_iteration_duration_seconds_bucket')}[{RATE}]))",
                    legend="{{le}}",
                ),
            ),
        ),
        Panel(
            title="Throughput",
            description="Examples per second in accepted and in dropped gradients. Dropped gradients are "
            "the cost of backup workers.",
            unit="cps",
            kind="area",
            queries=(
                Query(expr=rate("backupsync_examples_applied_total"), legend="accepted"),
                Query(expr=rate("backupsync_examples_dropped_total"), legend="dropped"),
            ),
            colours=(("accepted", GREEN), ("dropped", ORANGE)),
        ),
        Panel(
            title="Learning rate",
            description="The effective learning rate, after the schedule and the scaling by N.",
            unit="none",
            queries=(Query(expr=one("backupsync_learning_rate"), legend="learning rate"),),
            width=8,
        ),
        Panel(
            title="Gradient noise scale and N",
            description="The number of mini-batches per update beyond which more hardly help. It grows as "
            "the model learns. If N is far above it, compute is wasted; if N is far below it, more workers "
            "help.",
            unit="none",
            queries=(
                Query(
                    expr=f"{one('backupsync_gradient_noise_scale')} >= 0",
                    legend="noise scale",
                    optional="needs 100 updates and a measurable signal",
                ),
                Query(expr=NEEDED, legend="N"),
            ),
            dashed=("N",),
            colours=(("noise scale", BLUE), ("N", GREY)),
            width=8,
        ),
        Panel(
            title="Gradients per update",
            description="An update has N gradients by default. With adaptiveWait and in a DDP job, it has "
            "N + b while no worker is slow. With the policy Redistribute, fewer than N gradients can contain "
            "its N mini-batches.",
            unit="none",
            queries=(
                Query(expr=f"{ACCEPTED} / ({rate('backupsync_iterations_total')} > 0)", legend="gradients"),
                Query(expr=NEEDED, legend="N"),
                Query(expr=f"{NEEDED} + {BACKUPS}", legend="N + b"),
            ),
            decimals=1,
            dashed=("N", "N + b"),
            colours=(("gradients", BLUE), ("N.*", GREY)),
            width=8,
        ),
    ),
)

MEMBERS: Final = PanelRow(
    title="Workers, network and checkpoints",
    panels=(
        Panel(
            title="Missing workers",
            description="How many of the N + b workers are not live. Up to b of them do not delay an "
            "iteration, except in a DDP job.",
            unit="none",
            queries=(
                Query(expr=f"clamp_min({NEEDED} + {BACKUPS} - {LIVE}, 0)", legend="missing"),
                Query(expr=BACKUPS, legend="b"),
            ),
            decimals=0,
            dashed=("b",),
            colours=(("missing", RED), ("b", GREY)),
        ),
        Panel(
            title="Cost of missing workers: mini-batches per live worker",
            description="What each live worker must compute for an update of N mini-batches. With the policy "
            "Redistribute, an iteration takes about this many times as long as usual; round it up if the "
            "workers take whole mini-batches. With Wait, training stands still above 1.",
            unit="none",
            queries=(Query(expr=f"clamp_min({NEEDED} / ({LIVE} > 0), 1)", legend="mini-batches"),),
            decimals=2,
            colours=(("mini-batches", ORANGE),),
        ),
        Panel(
            title="Workers by state, with the current N and N + b",
            description="Live: sending heartbeats. Candidate: a replacement that runs next to a slow "
            "worker. Lost: not responding. Fenced: replaced and no longer accepted. By default, training "
            "stops below N, or below N + b in a DDP job, whose workers are Fenced once their script has "
            "ended.",
            unit="none",
            queries=(
                Query(expr=largest("state", "backupsync_workers"), legend="{{state}}"),
                Query(expr=NEEDED, legend="N"),
                Query(expr=f"{NEEDED} + {BACKUPS}", legend="N + b"),
            ),
            decimals=0,
            dashed=("N", "N + b"),
            colours=(("Live", GREEN), ("Candidate", BLUE), ("Lost", RED), ("Fenced", PURPLE), ("N.*", GREY)),
        ),
        Panel(
            title="Aggregator network traffic",
            description="The aggregator receives gradients and sends parameters. A flat line at the "
            "network card's limit means that the network is the bottleneck: set aggregation.shards: Auto. "
            "With shards, this is only the workers' control messages and buffers: see the row Shards. "
            "A DDP job sends no tensors to the aggregator.",
            unit="Bps",
            queries=(
                Query(expr=rate("backupsync_received_bytes_total"), legend="received"),
                Query(expr=rate("backupsync_sent_bytes_total"), legend="sent"),
            ),
            colours=(("received", BLUE), ("sent", PURPLE)),
        ),
        Panel(
            title="Checkpoint writes",
            description="Mean write time, and failed writes per second. Training continues during a write.",
            unit="s",
            queries=(
                Query(
                    expr=f"{rate('backupsync_checkpoint_duration_seconds_sum')} / "
                    f"({rate('backupsync_checkpoint_duration_seconds_count')} > 0)",
                    legend="mean write time",
                    optional="no checkpoint was written recently",
                ),
                Query(expr=rate("backupsync_checkpoint_failures_total"), legend="failures / s"),
            ),
            colours=(("failures.*", RED),),
        ),
        Panel(
            title="Refused messages and discarded chunks",
            description="Refused messages by code. A few are normal at joins and restarts; many indicate "
            "an unknown, outdated or broken peer. Discarded chunks belong to gradients that were already "
            "late.",
            unit="cps",
            queries=(
                Query(
                    expr=rate("backupsync_refused_messages_total", by="code"),
                    legend="refused: {{code}}",
                    optional=NEVER_REFUSED,
                ),
                Query(expr=rate("backupsync_discarded_chunks_total"), legend="discarded chunks"),
            ),
        ),
    ),
)
