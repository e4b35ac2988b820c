"""Generates docs/reference/metrics.md from the metrics that the processes register, for `make docs`."""

from pathlib import Path
from typing import Any, Final

from prometheus_client import CollectorRegistry, Metric

from backupsync.runtime.markdown import markdown_table
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_operator.telemetry.metrics import OperatorMetrics
from backupsync_worker.telemetry.metrics import WorkerMetrics

PAGE: Final = Path(__file__).resolve().parents[2] / "docs" / "reference" / "metrics.md"
_HEAD: Final = """\
<!-- Made by `make docs` with dashboards/backupsync_dashboards/metrics_page.py; do not edit. -->

# Metrics

The aggregator and the workers serve `/metrics`. The shards do not: the aggregator exports their
series, with a shard's index as `shard`. `backupsync metrics JOB --local` prints the addresses, and with
`-o json` prints them as targets for Prometheus' `file_sd`. Names follow the Prometheus conventions: base
units, and `_total` for counters. No label identifies the job or pod; the Prometheus that scrapes a series
adds those as target labels. `rank` and `attempt` identify a worker's slot and process. There is one pair per
worker, and an attempt's series end when the attempt does. The operator's per-job metrics carry the job's
`namespace` and `job_name`, and end with the job: scrape them with `honor_labels`, as the chart does.

The metrics for straggler detection are computed per window. The aggregator closes a window after
`stragglers.window.iterations` iterations and `stragglers.window.seconds` seconds, whichever takes longer.
Windows do not overlap, a scrape returns the whole latest closed window, and `window_id` distinguishes a new
window from one that was already scraped, so a lost scrape costs nothing. A worker's values are those of the
latest window that it took part in:

- Times are quantiles over a
  [sample of the mini-batches](../reference/threshold-rule.md#how-step-times-are-sampled), whose size is
  `backupsync_worker_window_samples`. A frozen worker has no samples, and therefore no times.
- Busy time measures only the worker: if its gradient arrives while the aggregator is applying an update,
  writing a checkpoint or reading another gradient, the arrival time is used.
- `late_ratio` and `accepted_ratio` are shares of the iterations that the worker took part in from start to
  finish. Iterations in which it joined, left or evaluated do not count, and if fewer than half of the window
  remain, there is no ratio. In Async there is no `late_ratio` at all.
- A restart in place resets the worker's values; `backupsync_worker_start` identifies the process that they
  belong to.
- Arrivals after the N-th are late gradients that were not abandoned. Once a gradient is abandoned, its place
  in the order is unknown, so further arrivals in that iteration are omitted.

In a DDP job, an iteration is one gradient all-reduce, and a gradient is dropped if the worker skipped all its
backward passes in that iteration. Busy, compute and arrival times include an estimate for skipped passes, and
exclude the wait for other workers. Data time is all time outside the forward and backward passes. Push time,
the learning rate, the gradient norm, evaluations and checkpoints are not measured.

Under another launcher, [the aggregator beside rank 0](../reference/ddp.md#metrics-under-your-own-launcher)
serves some of the aggregator's metrics.
"""

REGISTRIES: Final = {
    "aggregator": Metrics().registry,
    "worker": WorkerMetrics().registry,
    "operator": OperatorMetrics().registry,
}


def exported(registry: CollectorRegistry) -> list[tuple[Metric, tuple[str, ...]]]:
    """Return every metric family of the registry with its labels, sorted by name."""
    found = []
    collectors: list[Any] = list(registry._collector_to_names)
    for collector in collectors:
        for family in collector.describe():
            of = collector if hasattr(collector, "_labelnames") else family
            found.append((family, tuple(of._labelnames)))
    return sorted(found, key=lambda each: each[0].name)


def _table(registry: CollectorRegistry) -> str:
    rows = []
    for family, labelnames in exported(registry):
        name = family.name + ("_total" if family.type == "counter" else "")
        labels = ", ".join(f"`{label}`" for label in labelnames)
        rows.append((f"`{name}`", family.type, labels, family.documentation.rstrip(".")))
    return markdown_table(("metric", "type", "labels", "description"), rows)


def page() -> str:
    """Return the page, with a table per process."""
    return _HEAD + "".join(f"\n## {name.title()}\n\n{_table(each)}\n" for name, each in REGISTRIES.items())


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
