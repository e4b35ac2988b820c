"""Collects what the program passes to `log()`, and averages it over the micro-batches of a gradient."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from backupsync import reasons
from backupsync.analysis.best_and_mean_metrics import mean_of
from backupsync.errors import ProgramError
from backupsync.reasons import Notice
from backupsync_worker.telemetry.metric_validation import MAX_METRICS, validate_metrics


class WeightedValues(NamedTuple):
    """The metrics that were logged in one micro-batch, and the weight of its loss."""

    values: dict[str, float]
    weight: float


class ProcessLog(NamedTuple):
    """The logged values that one process contributes to a gradient."""

    ticket: int
    last_sent: int
    """The ticket of the last gradient that was sent, or -1. Only the sending process knows it."""
    before_push: list[WeightedValues]
    after_push: dict[int, list[WeightedValues]]
    """What earlier gradients logged too late to be sent with them, by ticket. The ticket shows whether that
    gradient was sent, since a worker with several processes may still abandon a complete one."""
    outside: list[WeightedValues]


class LoggedValues:
    """Assigns each logged value to its micro-batch, so that it is dropped if that gradient is dropped."""

    def __init__(self, notice: Notice, export: Callable[[str, float], None]) -> None:
        self._notice = notice
        self._export = export
        self._pending: list[dict[str, Any]] = []
        self._before_push: list[WeightedValues] = []
        self._after_push: list[WeightedValues] = []
        self._earlier_after_push: dict[int, list[WeightedValues]] = {}
        self._last_sent = -1
        self._outside: dict[str, float] = {}  # logged outside any micro-batch
        self._unpushed: dict[str, float] = {}  # logged in this micro-batch, before its `push()`
        self._target = self._outside  # receives what is logged now
        self._names: set[str] = set()
        self._undelivered: dict[str, float] = {}
        """What was logged outside the loop or after a `push()`. It is sent until a gradient is accepted."""
        self.late_weights: dict[str, float] = {}
        """The weight in averages of each metric that an earlier gradient logged after its `push()`."""

    def append(self, metrics: dict[str, Any]) -> None:
        """Queue logged metrics for `flush` without reading their values, which is safe in torch.compile."""
        self._pending.append({n: v.detach() if isinstance(v, Tensor) else v for n, v in metrics.items()})

    def flush(self) -> None:
        """Record what `append` has queued. Raises ProgramError for invalid or too many metrics."""
        while self._pending:
            values = validate_metrics("log()", self._pending.pop(0))
            self._target.update(values)
            self._names.update(values)
            if (count := len(self._names)) > MAX_METRICS:
                raise ProgramError(
                    f"log() was called with {count} different metric names in one step, but at most 64 are "
                    "allowed"
                )
            for name, value in values.items():
                self._export(name, value)

    def begin_pass(self, *, first: bool) -> None:
        """Start collecting the metrics of one micro-batch; `first` means that it begins a new gradient."""
        self.end_pass()
        if first:
            self._before_push = []
            self._after_push = []
        self._target = self._unpushed

    def end_pass(self) -> None:
        """End the loop's body. Without a `push()`, its metrics count as logged outside the loop."""
        self._outside.update(self._unpushed)
        self._unpushed = {}
        self._target = self._outside

    def pushed(self, weight: float | None) -> None:
        """Give the metrics so far the weight of the pushed loss. None discards them, as for padding."""
        before = self._unpushed
        self._unpushed = {}
        self._target = {}
        if weight is not None:
            self._before_push.append(WeightedValues(before, weight))
            self._after_push.append(WeightedValues(self._target, weight))

    def take(self, ticket: int) -> ProcessLog:
        """Remove and return this process's metrics for a finished gradient."""
        outside = [WeightedValues(self._outside, 1.0)]
        log = ProcessLog(ticket, self._last_sent, self._before_push, self._earlier_after_push, outside)
        self._earlier_after_push = self._earlier_after_push | {ticket: self._after_push}
        self._before_push = []
        self._outside = {}
        self._names = set()
        return log

    def prune(self, sender: ProcessLog) -> None:
        """Keep only the metrics logged after a `push()` that `sender`'s next gradient may still carry."""
        needed = sender.ticket, sender.last_sent
        self._earlier_after_push = {
            ticket: values for ticket, values in self._earlier_after_push.items() if ticket in needed
        }

    def means(self, logs: Sequence[ProcessLog], *, previous_accepted: bool) -> dict[str, float]:
        """Return each metric's mean over the worker's processes, with any that were not delivered yet."""
        late = [part for log in logs for part in log.after_push.get(self._last_sent, ())]
        if logs:
            self._last_sent = logs[0].ticket
        parts = late + [part for log in logs for part in (*log.before_push, *log.outside)]
        if not (self._undelivered or self.late_weights or any(part.values for part in parts)):
            return {}
        if previous_accepted:
            self._undelivered = self._mean(late)
            self.late_weights = dict.fromkeys(self._undelivered, sum(part.weight for part in late))
        outside = self._mean([part for log in logs for part in log.outside])
        own = self._mean([part for log in logs for part in log.before_push])
        self._undelivered = _newest(self._undelivered | outside)
        self.late_weights = _newest(
            {name: weight for name, weight in self.late_weights.items() if name not in outside | own}
        )
        return _newest(self._undelivered | own)

    def _mean(self, parts: list[WeightedValues]) -> dict[str, float]:
        """Average each metric where it was finite. One that never was stays NaN, and is reported."""
        weights = [part.weight for part in parts]
        means = mean_of([part.values for part in parts], weights)
        not_finite = [name for name, value in means.items() if not math.isfinite(value)]
        if not_finite:
            finite = mean_of([_finite(values) if weight else {} for values, weight in parts], weights)
            means |= finite
            partly_finite = [name for name in not_finite if name in finite]
            if partly_finite:
                self._notice(
                    reasons.FIGURES_NOT_FINITE,
                    f"the program logged NaN or infinity for {', '.join(partly_finite)} in some "
                    "micro-batches, which are excluded from the mean",
                    "check for a division by zero or a metric that is computed over no examples",
                )
        return validate_metrics("log()", means)


def _finite(values: dict[str, float]) -> dict[str, float]:
    return {name: value for name, value in values.items() if math.isfinite(value)}


def _newest(values: dict[str, float]) -> dict[str, float]:
    return dict(list(values.items())[-MAX_METRICS:])
