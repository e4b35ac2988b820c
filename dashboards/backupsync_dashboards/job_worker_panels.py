"""The job dashboard's panels for slow workers and workers' time breakdown."""

from typing import Final

from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync_dashboards.job_training_panels import BACKUPS, NEEDED
from backupsync_dashboards.model import GREY, Panel, PanelRow, Query
from backupsync_dashboards.query_helpers import (
    JOB,
    MEMBER,
    NEVER_DROPPED,
    NEVER_REFUSED,
    NEVER_SLOW,
    WORKER,
    one,
    per_worker,
    rate,
)

P50: Final = 'quantile="0.5"'
BUSY: Final = per_worker("backupsync_worker_busy_seconds", P50)
EXPECTED: Final = f"({BACKUPS} + 1) / ({NEEDED} + {BACKUPS})"
IS_DDP: Final = one("backupsync_ddp_saved_seconds")
WAITED: Final = "backupsync_worker_parameter_wait_seconds"
CONFIRMED: Final = f"{per_worker('backupsync_worker_slow')} == 1"


def _each(title: str, metric: str, description: str) -> Panel:
    query = Query(expr=per_worker(metric, P50), legend=MEMBER)
    return Panel(title=title, description=description, unit="s", width=8, queries=(query,))


SLOW: Final = PanelRow(
    title="Slow workers",
    panels=(
        Panel(
            title="Time lost to each slow worker",
            description="What a worker has cost the job since it became slow, including what a backup "
            "worker, a skipped pass or a smaller batch hides. The rule BreakEven replaces it at twice the "
            "replacement cost, once it has been slow for four minutes. In a DDP job, the workers' lost times "
            "add up. The rule Threshold uses no replacement cost.",
            unit="s",
            queries=(
                Query(
                    expr=f"{per_worker('backupsync_worker_lost_seconds')} and ({CONFIRMED})",
                    legend=MEMBER,
                    optional=NEVER_SLOW,
                ),
                Query(
                    expr=f"{PRICE_MULTIPLE:g} * {one('backupsync_straggler_price_seconds', of=JOB)}",
                    legend="twice the replacement cost",
                    optional="exported only by an operator, under the rule BreakEven",
                ),
            ),
            dashed=("twice the replacement cost",),
            colours=(("twice the replacement cost", GREY),),
        ),
        Panel(
            title="Busy time relative to the median",
            description="Each worker's median time from parameters to gradient, divided by the median of "
            "all workers. Only completed mini-batches count, so abandoning one does not make a worker look "
            "fast. Larger inputs also raise it, so a high value alone does not make a worker slow.",
            unit="none",
            queries=(Query(expr=f"{BUSY} / scalar(quantile(0.5, {BUSY}))", legend=MEMBER),),
            decimals=2,
        ),
        Panel(
            title="Share of iterations in which a worker was late",
            description="A worker is late if its gradient was the N-th or later, or never arrived. "
            "Equally fast workers are late in (b + 1) / (N + b) of the iterations.",
            unit="percentunit",
            queries=(
                Query(expr=per_worker("backupsync_worker_late_ratio"), legend=MEMBER),
                Query(expr=EXPECTED, legend="expected"),
            ),
            high=1,
            dashed=("expected",),
            colours=(("expected", GREY),),
            width=8,
        ),
        Panel(
            title="Share of iterations that accepted a worker's gradient",
            description="In the latest window. Equally fast workers are accepted in N / (N + b) of the "
            "iterations, or in nearly all with adaptiveWait and in a DDP job.",
            unit="percentunit",
            queries=(
                Query(expr=per_worker("backupsync_worker_accepted_ratio"), legend=MEMBER),
                Query(expr=f"{NEEDED} / ({NEEDED} + {BACKUPS}) unless {IS_DDP}", legend="expected"),
            ),
            high=1,
            dashed=("expected",),
            colours=(("expected", GREY),),
            width=8,
        ),
        Panel(
            title="Gradients dropped or refused, by worker",
            description="Per second. A dropped gradient was late or belonged to a finished iteration. A "
            "refused gradient was not finite or was malformed.",
            unit="cps",
            kind="area",
            queries=(
                Query(
                    expr=rate("backupsync_gradients_total", 'outcome="dropped"', by="rank"),
                    legend="worker {{rank}} dropped",
                    optional=NEVER_DROPPED,
                ),
                Query(
                    expr=rate("backupsync_gradients_total", 'outcome="refused"', by="rank"),
                    legend="worker {{rank}} refused",
                    optional=NEVER_REFUSED,
                ),
            ),
            width=8,
        ),
    ),
)

TIME: Final = PanelRow(
    title="Worker time breakdown",
    panels=(
        Panel(
            title="Compute",
            description="Median time for the forward and backward passes of one gradient, by worker, in "
            "the latest window.",
            unit="s",
            queries=(Query(expr=per_worker("backupsync_worker_compute_seconds", P50), legend=MEMBER),),
            width=24,
        ),
        _each(
            "Waiting for data",
            "backupsync_worker_data_seconds",
            "Median by worker in the latest window. High values point to the dataset, its storage or too "
            "few loader workers. In a DDP job, it is all time outside the forward and backward passes.",
        ),
        _each(
            "Network transfer",
            "backupsync_worker_push_seconds",
            "Median time by worker, in the latest window, for receiving parameters and sending the "
            "gradient, excluding overlap with compute. High values for some workers point to their nodes' "
            "network. With shards, it includes the wait for their step. A DDP job does not measure it.",
        ),
        Panel(
            title="Waiting for parameters",
            description="Mean time from requesting work to receiving parameters, as reported by the "
            "workers. This is time spent waiting for the other workers. A DDP job does not measure it.",
            unit="s",
            width=8,
            queries=(
                Query(
                    expr=f"{rate(f'{WAITED}_sum', of=WORKER, by='rank')} / "
                    f"({rate(f'{WAITED}_count', of=WORKER, by='rank')} > 0)",
                    legend="worker {{rank}}",
                ),
            ),
        ),
        Panel(
            title="Run queue",
            description="Share of busy time in which a worker was runnable but another process had the CPU.",
            unit="percentunit",
            width=8,
            queries=(Query(expr=per_worker("backupsync_worker_run_queue_ratio"), legend=MEMBER),),
        ),
        Panel(
            title="Throttling",
            description="Share of busy time in which a worker was throttled by its CPU limit.",
            unit="percentunit",
            width=8,
            queries=(Query(expr=per_worker("backupsync_worker_throttled_ratio"), legend=MEMBER),),
        ),
        Panel(
            title="CPUs in use",
            description="CPU seconds per second spent computing gradients, as reported by the workers.",
            unit="none",
            width=8,
            queries=(
                Query(
                    expr=rate("backupsync_worker_cpu_seconds_total", of=WORKER, by="rank"),
                    legend="worker {{rank}}",
                ),
            ),
            decimals=2,
        ),
    ),
)
