"""The Prometheus gauges of the latest closed window."""

from collections.abc import Container, Iterator
from typing import Final

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from backupsync.analysis.metrics.window_stats import (
    ITERATION_QUANTILES,
    MEMBER_QUANTILES,
    PARTS,
    MemberWindow,
    Part,
    Window,
)
from backupsync.protocol.control_api import MemberId

_WORKER_LABELS: Final = ("rank", "attempt")
_IN_WINDOW: Final = "in the worker's latest metrics window"
_FIELDS: Final = {"id": "number", "window_id": "window", "window_samples": "samples"}
"""The field of `Window` or `MemberWindow` for the end of a gauge's name, where the two differ."""
_JOB_GAUGES: Final = {
    "id": "Sequence number of the latest completed metrics window (a group of consecutive iterations), "
    "starting at 1 in each aggregator process.",
    "iterations": "Iterations in the latest completed metrics window.",
    "seconds": "Duration of the latest completed metrics window.",
}
_WORKER_GAUGES: Final = {
    "window_id": "Sequence number of the latest completed metrics window that the worker took part in.",
    "window_samples": f"Number of mini-batches completed {_IN_WINDOW}; the worker's timings are based on "
    "them.",
    "start": f"Number of times that the worker's process has restarted in place, as seen {_IN_WINDOW}.",
    "late_ratio": f"Share of the iterations {_IN_WINDOW} in which its gradient was the last one needed, "
    "arrived too late, or never arrived.",
    "accepted_ratio": f"Share of the iterations {_IN_WINDOW} in which its gradient was accepted.",
    "cpu_ratio": f"CPU time as a share of the worker's step time, {_IN_WINDOW}.",
    "run_queue_ratio": "Time that runnable threads waited for a CPU, as a share of the worker's step time, "
    f"{_IN_WINDOW}.",
    "throttled_ratio": "Time throttled by the CPU limit (CFS quota), as a share of the worker's step time, "
    f"{_IN_WINDOW}.",
    "extra_busy_threads": "Number of busy threads that the worker's program has and a typical worker's "
    f"lacks, {_IN_WINDOW}; absent if there are none.",
}
_TIMES: Final[dict[Part, str]] = {
    "busy": "Time from sending the parameters to receiving the gradient",
    "compute": "Time in the forward and backward passes",
    "data": "Time waiting for the mini-batch",
    "push": "Time for network transfers and for any shards' optimizer step (step time minus compute and "
    "data loading)",
    "arrival_lag": "Time from the start of an iteration to the gradient's arrival",
}


class WindowMetrics(Collector):
    """A collector of the latest window's timings. The event loop writes them, and scrapes read them."""

    def __init__(self) -> None:
        self._latest: tuple[Window | None, dict[MemberId, MemberWindow]] = (None, {})

    def publish(self, window: Window) -> None:
        """Export the statistics of a completed metrics window. Workers absent from it keep their values."""
        self._latest = (window, self._latest[1] | window.members)

    def keep_only(self, members: Container[MemberId]) -> None:
        """Stop exporting the time series of all workers that are not in `members`."""
        window, shown = self._latest
        if any(member not in members for member in shown):
            self._latest = (window, {member: stats for member, stats in shown.items() if member in members})

    def describe(self) -> Iterator[GaugeMetricFamily]:
        """Yield this collector's Prometheus gauges without samples, to register their names."""
        yield from _job_families(None)
        yield from _member_families({})

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the Prometheus gauges of the job's and the workers' recent timings, with their samples."""
        window, members = self._latest
        yield from _job_families(window)
        yield from _member_families(members)


def _job_families(window: Window | None) -> Iterator[GaugeMetricFamily]:
    for name, text in _JOB_GAUGES.items():
        value = None if window is None else getattr(window, _FIELDS.get(name, name))
        yield GaugeMetricFamily(f"backupsync_window_{name}", text, value=value)
    family = GaugeMetricFamily(
        "backupsync_window_iteration_seconds",
        "Time from the start of an iteration to its update, over the latest completed metrics window.",
        labels=("quantile",),
    )
    for quantile, seconds in zip(
        ITERATION_QUANTILES, window.iteration_seconds if window else (), strict=False
    ):
        family.add_metric((str(quantile),), seconds)
    yield family
    family = GaugeMetricFamily(
        "backupsync_arrival_seconds",
        "Median time from the start of an iteration until its k-th gradient arrives, over the latest "
        "completed metrics window.",
        labels=("place",),
    )
    for place, seconds in window.arrivals if window else ():
        family.add_metric((str(place),), seconds)
    yield family


def _member_families(members: dict[MemberId, MemberWindow]) -> Iterator[GaugeMetricFamily]:
    labelled = [((str(member.rank), str(member.attempt)), stats) for member, stats in sorted(members.items())]
    for name, text in _WORKER_GAUGES.items():
        family = GaugeMetricFamily(f"backupsync_worker_{name}", text, labels=_WORKER_LABELS)
        for labels, stats in labelled:
            if (value := getattr(stats, _FIELDS.get(name, name))) is not None:
                family.add_metric(labels, value)
        yield family
    for part in PARTS:
        text = f"{_TIMES[part]}, for mini-batches completed {_IN_WINDOW}."
        family = GaugeMetricFamily(
            f"backupsync_worker_{part}_seconds", text, labels=(*_WORKER_LABELS, "quantile")
        )
        for labels, stats in labelled:
            for quantile, seconds in zip(MEMBER_QUANTILES, stats.times.get(part, ()), strict=False):
                family.add_metric((*labels, str(quantile)), seconds)
        yield family
