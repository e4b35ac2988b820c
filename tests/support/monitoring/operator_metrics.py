"""Reads the operator's own metrics."""

from collections.abc import Mapping

from backupsync_operator.telemetry.metrics import OperatorMetrics


def metric_sum(metrics: OperatorMetrics, name: str, labels: Mapping[str, str] | None = None) -> float:
    """Return the sum of the samples of `name` that have these `labels`."""
    wanted = (labels or {}).items()
    samples = (sample for family in metrics.registry.collect() for sample in family.samples)
    return float(sum(s.value for s in samples if s.name == name and wanted <= s.labels.items()))
