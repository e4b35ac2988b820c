"""The metrics that need nothing but a job's trace lines and the states of its workers."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, ParamSpec

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, Metric, generate_latest

from backupsync.analysis.metrics.families import (
    OptionalMetrics,
    Placement,
    batch_families,
    ddp_families,
    hang_families,
    placement_families,
    waiting_families,
)
from backupsync.analysis.metrics.window_gauges import WindowMetrics
from backupsync.analysis.run_warnings import RunCounters
from backupsync.analysis.waiting.totals import WaitingTotals
from backupsync.protocol.wire.messages import Outcome
from backupsync.trace import Gradient, Iteration

_SECONDS_BUCKETS: Final = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1,
    2.5,
    5,
    10,
    30,
    60,
    300,
)
_PHASES: Final = ("Joining", "Training", "Evaluating", "Suspended", "Succeeded", "Failed")
_STATES: Final = ("Live", "Candidate", "Lost", "Fenced")
_P = ParamSpec("_P")


class CommonMetrics:
    """The metrics that every aggregator has, in their own registry."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self._gauge = partial(Gauge, registry=self.registry)
        self._counter = partial(Counter, registry=self.registry)
        self._histogram = partial(Histogram, buckets=_SECONDS_BUCKETS, registry=self.registry)
        self.iteration = self._gauge(
            "backupsync_iteration", "Optimizer updates that the job has applied so far."
        )
        self.iterations = self._counter(
            "backupsync_iterations", "Optimizer updates applied by this aggregator process."
        )
        self.iteration_seconds = self._histogram(
            "backupsync_iteration_duration_seconds",
            "Time from the start of an iteration to its optimizer update.",
        )
        self.required = self._gauge(
            "backupsync_required_gradients", "Current number of gradients per update (N)."
        )
        self.backups = self._gauge("backupsync_backup_workers", "Current number of backup workers (b).")
        self.examples_applied = self._counter(
            "backupsync_examples_applied", "Training examples in the gradients that were used for updates."
        )
        self.examples_dropped = self._counter(
            "backupsync_examples_dropped",
            "Training examples in the gradients that were dropped, for example because they arrived late.",
        )
        self.loss = self._gauge("backupsync_loss", "Training loss of the latest gradient.", ["outcome"])
        self.phase = self._gauge(
            "backupsync_aggregator_phase",
            "1 for the aggregator's current phase, 0 for the other phases.",
            ["phase"],
        )

        self.gradients = self._counter(
            "backupsync_gradients",
            "Gradients from workers, by outcome (accepted, dropped or refused).",
            ["rank", "outcome", "reason"],
        )
        self.windows = WindowMetrics()
        self.registry.register(self.windows)
        self.workers = self._gauge("backupsync_workers", "Number of workers in each state.", ["state"])

        self.ddp = self._optional(ddp_families, {}, 0.0)
        self._placement = self._optional(placement_families, Placement({}, {}))
        self.waiting = self._optional(waiting_families, WaitingTotals())
        self.hang = self._optional(hang_families, None, ())
        self.batches = self._optional(batch_families, ())

    def _optional(
        self, families: Callable[_P, Iterable[Metric]], *args: _P.args, **kwargs: _P.kwargs
    ) -> OptionalMetrics[_P]:
        collector = OptionalMetrics(families, *args, **kwargs)
        self.registry.register(collector)
        return collector

    def count_gradient(self, line: Gradient) -> None:
        """Update the metrics for one gradient: the counts of gradients and examples, and the loss gauge."""
        self.gradients.labels(str(line.rank), line.outcome, line.reason or "").inc()
        if line.outcome == Outcome.ACCEPTED:
            self.examples_applied.inc(line.examples)
        elif line.outcome == Outcome.DROPPED:
            self.examples_dropped.inc(line.examples)
        if line.loss is not None:
            self.loss.labels(line.outcome).set(line.loss)

    def count_iteration(self, line: Iteration) -> None:
        """Count an iteration and its time."""
        self.iteration.set(line.iteration + 1)
        self.iterations.inc()
        self.iteration_seconds.observe(max(0.0, line.seconds))

    def set_ddp(self, counters: RunCounters, backups: int, placement: Placement) -> None:
        """Update a DDP job's metrics: computed and skipped backward passes, time saved, and node names."""
        passes = {rank: (outcomes.passes, outcomes.skipped) for rank, outcomes in counters.ranks.items()}
        self.ddp.publish(passes, counters.saving(backups))
        self._placement.publish(placement)

    def set_phase(self, current: str) -> None:
        """Set the gauge of the aggregator's phase: 1 for the phase `current`, 0 for the others."""
        for phase in _PHASES:
            self.phase.labels(phase).set(phase == current)

    def set_workers(self, counts: dict[str, int]) -> None:
        """Set the number of Live, Candidate, Lost and Fenced workers. A missing state counts as 0."""
        for state in _STATES:
            self.workers.labels(state).set(counts.get(state, 0))

    def render(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return generate_latest(self.registry)
