"""The Prometheus metrics that only a DDP job has."""

from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from backupsync.run_warnings import RunCounters


class DdpCollector(Collector):
    """Holds the latest totals of a DDP job; the event loop writes, scrapes read."""

    def __init__(self) -> None:
        self._latest: list[Metric] = []

    def publish(self, counters: RunCounters, backups: int) -> None:
        """Publish the totals of a job that now has this many backup workers."""
        self._latest = list(_families(counters, backups))

    def describe(self) -> Iterator[Metric]:
        """Yield every family."""
        return _families(RunCounters(), 0)

    def collect(self) -> Iterator[Metric]:
        """Yield every family with its current samples; nothing in other jobs."""
        return iter(self._latest)


def _families(counters: RunCounters, backups: int) -> Iterator[Metric]:
    passes = CounterMetricFamily(
        "backupsync_ddp_backward_passes",
        "Backward passes of a DDP job's workers, by outcome (computed or skipped).",
        labels=("rank", "outcome"),
    )
    for rank, its in sorted(counters.ranks.items()):
        passes.add_metric((str(rank), "computed"), its.passes - its.skipped)
        passes.add_metric((str(rank), "skipped"), its.skipped)
    yield passes
    yield GaugeMetricFamily(
        "backupsync_ddp_saved_seconds",
        "Estimated time that a DDP job has saved over plain DDP; with b = 0, the time that one backup worker "
        "would have saved.",
        value=counters.saving(backups),
    )
