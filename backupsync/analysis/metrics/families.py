"""The metric families of DDP mode, of waiting ranks and of balanced batches. Each scrape builds them."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, Generic, NamedTuple, ParamSpec

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.slow_workers import SlowWorkers
from backupsync.analysis.waiting.totals import WaitingTotals
from backupsync.protocol.control_api import MemberStatus
from backupsync.protocol.status_fields import Hang

_TIMES: Final = {
    "analyzed": "Training time that was analyzed for waiting. It grows every 5 to 20 iterations.",
    "communication": "The part of the analyzed time that communication took after the last rank was ready.",
    "loading": "The part of the analyzed time for which a typical rank waited for its own data.",
}
_SLOW_WORKER_GAUGES: Final = {
    "slow": ("is_confirmed", "1 if the worker's slowdown is confirmed, 0 if it has only just begun."),
    "slowdown_ratio": ("slowdown", "A slow worker's time over that of the faster workers, on equal inputs."),
    "slow_seconds": ("seconds", "How long the worker has been slow. Fast time in between drains it."),
    "lost_seconds": ("lost_seconds", "The time that the job has lost to the worker. Fast time drains it."),
}
"""The field of `SlowWorker` and the help text for each gauge `backupsync_worker_NAME`."""
_P = ParamSpec("_P")


class Placement(NamedTuple):
    """The names of the nodes of a DDP job's workers, and of the ranks that hold up a hung job."""

    workers: Mapping[int, str]
    missing_ranks: Mapping[int, str]
    """The nodes of the ranks that a hung job is waiting for, by their rank in the process group."""


class OptionalMetrics(Collector, Generic[_P]):
    """A Prometheus collector that builds its metrics at each scrape, by calling the function `families`.

    The arguments are those last passed to `publish`. The event loop publishes, and the scrapes' threads read.
    """

    def __init__(self, families: Callable[_P, Iterable[Metric]], *args: _P.args, **kwargs: _P.kwargs) -> None:
        self._families = families
        self.describe = partial(families, *args, **kwargs)
        """Yields every metric family, so that the registry knows their names from the start."""
        self._latest: Callable[[], Iterable[Metric]] = tuple

    def publish(self, *args: _P.args, **kwargs: _P.kwargs) -> None:
        """Set the arguments with which each scrape calls `families` from now on, in its own thread."""
        self._latest = partial(self._families, *args, **kwargs)

    def collect(self) -> Iterable[Metric]:
        """Return the metric families for a Prometheus scrape; none before the first call of `publish`."""
        return self._latest()


def ddp_families(ranks: Mapping[int, tuple[int, int]], saved_seconds: float) -> Iterator[Metric]:
    """Yield the metrics of a DDP job; `ranks` holds each worker's total and skipped backward passes."""
    passes = CounterMetricFamily(
        "backupsync_ddp_backward_passes",
        "Backward passes of a DDP job's workers, by outcome (computed or skipped).",
        labels=("rank", "outcome"),
    )
    for rank, (total, skipped) in sorted(ranks.items()):
        passes.add_metric((str(rank), "computed"), total - skipped)
        passes.add_metric((str(rank), "skipped"), skipped)
    yield passes
    yield GaugeMetricFamily(
        "backupsync_ddp_saved_seconds",
        "Estimated time that a DDP job has saved over plain DDP; with b = 0, the time that one backup worker "
        "would have saved.",
        value=saved_seconds,
    )


def waiting_families(totals: WaitingTotals) -> Iterator[Metric]:
    """Yield the Prometheus metrics on how long ranks have waited, why, and for which slow workers."""
    values = totals.seconds, totals.communication_seconds, totals.loading_seconds
    for (name, text), value in zip(_TIMES.items(), values, strict=True):
        yield CounterMetricFamily(f"backupsync_{name}_seconds", text, value=value)
    causes = CounterMetricFamily(
        "backupsync_waiting_seconds",
        f"The part of the analyzed time for which ranks waited for others, by cause ({', '.join(CAUSES)}).",
        labels=("cause",),
    )
    for cause in CAUSES:
        causes.add_metric(
            (cause,), sum(delay.seconds for delay in totals.delays.values() if delay.cause == cause)
        )
    ranks = CounterMetricFamily(
        "backupsync_waiting_for_rank_seconds",
        "The waiting that a rank has caused, for the ranks that the status names: at most 16 per cause. In a "
        "DDP job, `rank` is the rank in the script's process group.",
        labels=("cause", "rank", "rank_node"),
    )
    breakdown = totals.breakdown()
    findings = breakdown.findings if breakdown else ()
    named = {(finding.cause, rank) for finding in findings for rank in finding.ranks}
    series: dict[tuple[str, str, str], float] = {}
    for delay in totals.delays.values():
        if (delay.cause, delay.rank) in named:
            labels = delay.cause, str(delay.rank), delay.node
            series[labels] = series.get(labels, 0.0) + delay.seconds
    for labels, seconds in series.items():
        ranks.add_metric(labels, seconds)
    yield from (causes, ranks)
    yield from _slow_worker_families(totals.slow_workers)


def _slow_worker_families(slow: SlowWorkers) -> Iterator[Metric]:
    yield CounterMetricFamily(
        "backupsync_analyzed_blocks",
        "Blocks of 5 to 20 iterations in which the workers were compared.",
        value=slow.blocks,
    )
    yield CounterMetricFamily(
        "backupsync_slow_worker_waiting_seconds",
        "The time by which slow workers have lengthened the job.",
        value=slow.waiting_seconds,
    )
    yield CounterMetricFamily(
        "backupsync_slow_worker_hidden_seconds",
        "The capacity that slow workers have cost behind a backup worker, a skipped pass or a smaller "
        "batch, as seconds of the whole job.",
        value=slow.hidden_seconds,
    )
    for name, (field, text) in _SLOW_WORKER_GAUGES.items():
        gauge = GaugeMetricFamily(
            f"backupsync_worker_{name}",
            f"{text} Only workers that are slow now have a sample.",
            labels=("rank", "attempt", "cause"),
        )
        for worker in slow.current():
            gauge.add_metric((str(worker.rank), str(worker.attempt), worker.cause), getattr(worker, field))
        yield gauge


def hang_families(hang: Hang | None, members: Sequence[MemberStatus]) -> Iterator[Metric]:
    """Yield the gauges of how long a DDP job has been hanging, and how long each worker has been silent."""
    missing = GaugeMetricFamily(
        "backupsync_ddp_hang_seconds",
        "How long a DDP job has been hanging, for up to 16 missing ranks of the script's process group.",
        labels=("cause", "rank"),
    )
    if hang is not None:
        for rank in hang.ranks or ("unknown",):
            missing.add_metric((hang.cause, str(rank)), hang.seconds)
    silent = GaugeMetricFamily(
        "backupsync_ddp_silent_seconds",
        "How long a worker of a DDP job has been silent while others were heard.",
        labels=("rank",),
    )
    for member in members:
        if member.silent_seconds is not None:
            silent.add_metric((str(member.rank),), member.silent_seconds)
    yield from (missing, silent)


def placement_families(placement: Placement) -> Iterator[Metric]:
    """Yield the info metrics with the node of each DDP worker, and of each rank that holds up a hung job."""
    for name, nodes, text in (
        ("backupsync_ddp_worker_info", placement.workers, "each worker of a DDP job"),
        (
            "backupsync_ddp_missing_rank_info",
            placement.missing_ranks,
            "each rank in `backupsync_ddp_hang_seconds`",
        ),
    ):
        family = GaugeMetricFamily(
            name,
            f"Always 1; the node of {text}, if known.",
            labels=("rank", "rank_node"),
        )
        for rank, node in sorted(nodes.items()):
            family.add_metric((str(rank), node), 1)
        yield family


def batch_families(members: Sequence[MemberStatus]) -> Iterator[Metric]:
    """Yield the gauge of each worker's batch size, which has samples only if the job balances batches."""
    sizes = GaugeMetricFamily(
        "backupsync_batch_size", "Each live worker's batch size, if the job balances them.", labels=("rank",)
    )
    live_sizes = {member.rank: member.batch_size for member in members if member.state == "Live"}
    for rank, size in live_sizes.items():
        if size:
            sizes.add_metric((str(rank),), size)
    yield sizes
