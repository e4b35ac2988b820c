"""The Prometheus metrics that only some jobs have: those of shards and their mirrors.

The aggregator exports them, as shards have no HTTP server.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from backupsync.protocol.control_api import PartStatus, ShardStatus
from backupsync_aggregator.telemetry.shard_timing import ShardTimings

_SHARD_STATES: Final = ("Missing", "Waiting", "Live", "Leaving", "Lost")
_SHARD_GAUGES: Final = {
    "parameter_bytes": "Size of the shard's part of the parameters, without optimizer state.",
    "step_seconds": "Median time that the shard needs to average its gradients and step its optimizer.",
    "delay_seconds": "Median delay per iteration of this shard, compared with the job's median shard.",
    "slow": "1 if the shard persistently delays iterations, otherwise 0.",
}
_SHARD_COUNTERS: Final = {
    "received_bytes": "Bytes that the shard has received from workers.",
    "sent_bytes": "Bytes that the shard has queued for workers.",
}
_PART_STATES: Final = ("Redundant", "SingleCopy", "CopiesOnOneNode")


def shard_families(shards: int, statuses: Sequence[ShardStatus], timings: ShardTimings) -> Iterator[Metric]:
    """Yield the metrics of the job's `shards`. One that is not in `statuses` is Missing."""
    yield _shard_states(shards, statuses)
    for name, text in _SHARD_GAUGES.items():
        gauge = GaugeMetricFamily(f"backupsync_shard_{name}", text, labels=("shard",))
        for status in statuses:
            if status.state in ("Live", "Leaving") and (value := getattr(status, name)) is not None:
                gauge.add_metric((str(status.index),), float(value))
        yield gauge
    for name, text in _SHARD_COUNTERS.items():
        counter = CounterMetricFamily(f"backupsync_shard_{name}", text, labels=("shard",))
        for index in range(shards):
            counter.add_metric((str(index),), getattr(timings, name).get(index, 0))
        yield counter


def _shard_states(shards: int, statuses: Sequence[ShardStatus]) -> Metric:
    family = GaugeMetricFamily(
        "backupsync_shard_state",
        "Number of replicas of the shard in each state (Waiting, Live, Leaving or Lost); the "
        "state Missing is 1 if no replica has connected.",
        labels=("shard", "state"),
    )
    counts = Counter[tuple[int, str]]((status.index, status.state) for status in statuses)
    connected = {status.index for status in statuses}
    for index in range(shards):
        counts[index, "Missing"] = int(index not in connected)
        for state in _SHARD_STATES:
            family.add_metric((str(index), state), counts[index, state])
    return family


def mirror_families(parts: Sequence[PartStatus]) -> Iterator[Metric]:
    """Yield the gauge that counts the parts by how redundant their copies are."""
    family = GaugeMetricFamily(
        "backupsync_shard_parts",
        "Number of the model's parts in each state (Redundant, SingleCopy or CopiesOnOneNode), in a job "
        "with mirrored shards.",
        labels=("state",),
    )
    counts = Counter(map(_part_state, parts))
    for state in _PART_STATES:
        family.add_metric((state,), counts[state])
    yield family


def _part_state(part: PartStatus) -> str:
    if part.mirror is None:
        return "SingleCopy"
    return "CopiesOnOneNode" if part.same_node else "Redundant"
