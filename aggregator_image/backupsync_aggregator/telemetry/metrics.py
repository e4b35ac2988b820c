"""The aggregator's Prometheus metrics."""

import collections
import math
from collections.abc import Iterator
from typing import Final

from prometheus_client import Counter, Gauge
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from backupsync.analysis.metrics.common import CommonMetrics
from backupsync.protocol.control_api import AggregatorStatus, AggregatorTiming
from backupsync.runtime.cpu_usage import CpuCounters
from backupsync_aggregator.telemetry.optional_metrics import mirror_families, shard_families
from backupsync_aggregator.telemetry.shard_timing import ShardTimings

_CPU_TIMES: Final = {
    "cpu": "CPU time of the aggregator.",
    "run_queue": "Total time that the aggregator's runnable threads have waited for a CPU.",
    "throttled": "Time for which the aggregator's container was throttled by its CPU limit (CFS quota).",
}
"""The help text of each CPU time's metric, in the order of the fields of `CpuTimes`."""
_STALENESS_BUCKETS: Final = (0, 1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 64, 128)


def _cpu_families(counters: CpuCounters) -> Iterator[CounterMetricFamily]:
    for (name, text), seconds in zip(_CPU_TIMES.items(), counters.read(), strict=True):
        yield CounterMetricFamily(f"backupsync_aggregator_{name}_seconds", text, value=seconds)


def _slowdown_families(timing: AggregatorTiming | None) -> Iterator[GaugeMetricFamily]:
    slow = GaugeMetricFamily(
        "backupsync_aggregator_slow",
        "1 while the aggregator is slow compared with its own past, otherwise 0. Absent in local runs, in "
        "DDP jobs, and until its usual times are known.",
    )
    delay = GaugeMetricFamily(
        "backupsync_aggregator_delay_seconds", "Time that a slow aggregator adds to each iteration, or 0."
    )
    if timing is not None:
        slow.add_metric((), float(timing.cause is not None))
        delay.add_metric((), 0.0 if timing.cause is None else timing.delay_seconds)
    yield from (slow, delay)


class Metrics(CommonMetrics):
    """The metrics of one aggregator of a job, in their own registry."""

    def __init__(self) -> None:
        super().__init__()
        self._totals: dict[Counter, int] = {}
        # The optimizer
        self.learning_rate = self._gauge("backupsync_learning_rate", "Current learning rate.")
        self.noise_scale = self._gauge(
            "backupsync_gradient_noise_scale",
            "Gradient noise scale: the number of mini-batches up to which averaging more still helps; NaN "
            "if unknown.",
        )
        self.noise_scale_error = self._gauge(
            "backupsync_gradient_noise_scale_error", "Standard error of the estimated gradient noise scale."
        )
        self.staleness = self._histogram(
            "backupsync_staleness",
            "Staleness: the number of updates applied between computing a gradient and applying it.",
            buckets=_STALENESS_BUCKETS,
        )

        # The program
        self.gradient_norm = self._gauge(
            "backupsync_gradient_norm", "Mean gradient norm of the latest update, before clipping."
        )
        self.logged = self._gauge(
            "backupsync_logged",
            "Latest value that the program logged, averaged over an update's gradients.",
            ["name"],
        )
        self.evaluation = self._gauge(
            "backupsync_evaluation",
            "Values that the latest evaluation of the model returned, by metric name.",
            ["name"],
        )
        self.best = self._gauge(
            "backupsync_best",
            "Best value so far of the evaluation metric that selects the best model.",
            ["name"],
        )
        self._named: dict[Gauge, set[str]] = {}
        """The names that each gauge exports, so that the series of names that are gone can be removed."""

        # The servers' processes
        self.shards = self._optional(shard_families, 0, (), ShardTimings())
        self.mirrors = self._optional(mirror_families, ())
        self.slowdown = self._optional(_slowdown_families, None)
        cpu_counters = CpuCounters()
        self._optional(_cpu_families, cpu_counters).publish(cpu_counters)

        # The network
        self.received_bytes = self._counter(
            "backupsync_received_bytes", "Bytes received from workers, excluding those that go to shards."
        )
        self.sent_bytes = self._counter(
            "backupsync_sent_bytes", "Bytes queued for workers, excluding those that shards send."
        )
        self.refused_messages = self._counter(
            "backupsync_refused_messages", "Messages that the aggregator refused, by error code.", ["code"]
        )
        self.discarded_chunks = self._counter(
            "backupsync_discarded_chunks", "Gradient chunks discarded as unexpected or outdated."
        )

        # Checkpoints
        self.checkpoint_seconds = self._histogram(
            "backupsync_checkpoint_duration_seconds", "Time taken to write a checkpoint."
        )
        self.checkpoint_success = self._gauge(
            "backupsync_checkpoint_last_success_timestamp_seconds",
            "Unix time of the last successful checkpoint.",
        )
        self.checkpoint_interval = self._gauge(
            "backupsync_checkpoint_interval_seconds", "The job's checkpoint.everySeconds; 0 if it is not set."
        )
        self.checkpoint_failures = self._counter(
            "backupsync_checkpoint_failures", "Checkpoints that could not be written."
        )

    def raise_to(self, counter: Counter, total: int) -> None:
        """Bring a counter up to a `total` that is kept elsewhere."""
        counter.inc(total - self._totals.get(counter, 0))
        self._totals[counter] = total

    def set_status(self, status: AggregatorStatus) -> None:
        """Set the Prometheus gauges that all kinds of job have, such as the iteration, from `status`."""
        self.iteration.set(status.iteration)
        self.required.set(status.required)
        self.backups.set(status.backups)
        self.set_phase(status.phase)
        self.batches.publish(status.members)
        self.slowdown.publish(status.timing)
        self.hang.publish(status.hang, status.members)
        self.noise_scale.set(status.noise_scale.value if status.noise_scale else math.nan)
        self.noise_scale_error.set(status.noise_scale.error if status.noise_scale else math.nan)
        self.set_workers(collections.Counter(member.state for member in status.members))

        self.gradient_norm.set(math.nan if status.gradient_norm is None else status.gradient_norm)
        best = {status.best.metric: status.best.value} if status.best else {}
        for gauge, values in (
            (self.logged, status.metrics),
            (self.evaluation, status.evaluation),
            (self.best, best),
        ):
            for name in self._named.get(gauge, set()) - values.keys():
                gauge.remove(name)
            for name, value in values.items():
                gauge.labels(name).set(value)
            self._named[gauge] = set(values)
