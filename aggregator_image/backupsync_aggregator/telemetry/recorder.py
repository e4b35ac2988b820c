"""Writes each trace line, and updates the metrics and the status values from it."""

import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable
from itertools import pairwise
from statistics import median

import msgspec

from backupsync import reasons
from backupsync.analysis.best_and_mean_metrics import mean_of
from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.metrics.window_stats import sample_of
from backupsync.analysis.run_warnings import RunContext, RunCounters, warnings_for
from backupsync.analysis.run_warnings.checks import SUMMED_UP
from backupsync.analysis.run_warnings.counters import CANCELLED_EVALUATIONS
from backupsync.analysis.waiting.parameter_server import GradientWaits
from backupsync.protocol.wire.messages import Outcome
from backupsync.reasons import Remark
from backupsync.runtime.cpu_usage import CpuTimes
from backupsync.trace import Ended, Evaluation, Gradient, Header, Iteration, Line, Noticed, Waiting
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.slowdown_monitor import SlowdownMonitor
from backupsync_aggregator.telemetry.trace_file import TraceFile

_RECENT_SAMPLES = 64
"""The recent iterations in the status's rate, and the recent step times in each worker's median."""
_MIN_PAUSE_SECONDS = 3.0
_PAUSE_ITERATIONS = 10
_PAUSE_STEPS = 2
"""A pause must also exceed this many steps, as Async updates may come in bursts a whole step apart."""
_FLUSH_SECONDS = 1.0
_MAX_LOGGED = 64
_Values = dict[str, float]

_log = logging.getLogger(__name__)


class Recorder:
    """Writes the trace, if there is one, and derives the status values and the metrics from its lines.

    The service creates it, and only the event loop calls it. Every trace line must go through `write`, so
    that the status, the metrics and a later report agree. Lines that come before `open` are buffered.
    """

    def __init__(
        self,
        trace: TraceFile | None,
        metrics: Metrics,
        windows: WindowBuilder,
        counters: RunCounters | None = None,
        reader: Callable[[Line, bool], None] | None = None,
        data_length: Callable[[], int | None] = lambda: None,
        *,
        waits: GradientWaits | None = None,
        slowdown: SlowdownMonitor | None = None,
    ) -> None:
        """`reader` gets every line, and whether it closes a window. `data_length` is per epoch."""
        self._reader = reader
        self._data_length = data_length
        self._waits = waits
        self.slowdown = slowdown or SlowdownMonitor(CpuTimes)
        self.loss: float | None = None
        self.learning_rate: float | None = None
        self.gradient_norm: float | None = None
        self.logged: dict[str, float] = {}
        self.evaluation: dict[str, float] = {}
        """The latest evaluation's metrics; empty if it had no result."""
        self.evaluation_iteration: int | None = None
        self.evaluation_problem = ""
        self.counters = counters or RunCounters()
        """The job's running totals, including those of earlier aggregators."""
        self.busy: dict[MemberId, deque[float]] = {}
        """Each worker's recent step times in seconds, from the mini-batches that it computed to the end."""
        self.logged_reasons: set[str] = set()
        self._metrics = metrics
        self.windows = windows
        self.trace = trace
        self.opened = False
        self._held: list[Line] = []
        self._flushed = 0.0
        self._iteration = 0
        self._times: deque[tuple[float, int]] = deque(maxlen=_RECENT_SAMPLES + 1)
        self._ended = False
        self._step_seconds = 0.0
        self._publish_waiting()

    def open(self, header: Header | None, *first: Line) -> None:
        """Start a trace with `header`, or append if that is None: `first`, then the buffered lines."""
        self.opened = True
        if self.trace is not None and not self.trace.opened:
            self.trace.open(truncate=header is not None)
            for line in (header, *first, *self._held):
                if line is not None:
                    self.trace.write(_json_safe(line))
            self.flush()
        self._held.clear()

    @property
    def batches_per_epoch(self) -> int | None:
        """Mini-batches in one epoch, or None if unknown."""
        return self._data_length()

    @property
    def problem(self) -> str:
        """Why writing the trace has failed, such as a full disk, so that it ends early; "" if it has not."""
        return self.trace.problem if self.trace is not None else ""

    def warnings(self, context: RunContext) -> tuple[Remark, ...]:
        """Return the warnings about the run, and one if the trace is incomplete."""
        remedy = "the rest of the run will be missing from reports, plots and replays; free some disk space"
        incomplete = (Remark(reasons.TRACE_INCOMPLETE, self.problem, remedy),) if self.problem else ()
        return warnings_for(self.counters, context) + incomplete

    def log_new(self, warnings: Iterable[Remark]) -> None:
        """Log the first warning of each reason."""
        for warning in warnings:
            if warning.reason not in self.logged_reasons:
                self.logged_reasons.add(warning.reason)
                _log.warning("%s", warning.message)

    @property
    def exists(self) -> bool:
        """Whether an earlier aggregator of the job has left a trace file, to which this one can append."""
        return self.trace is not None and self.trace.exists

    def write(self, line: Line) -> None:
        """Write a line to the trace, or buffer it until that is open; update the status and metrics."""
        self.slowdown.take(line)
        if self._waits is not None:
            self._waits.aggregator_is_slow = self.slowdown.seems_slow
            if waiting := self._waits.take(line):
                self.write(waiting)
        self.counters.take(line)
        if isinstance(line, Gradient):
            self._count_gradient(line)
        elif isinstance(line, Iteration):
            self._count_iteration(line)
        elif isinstance(line, Evaluation) and line.error not in CANCELLED_EVALUATIONS:
            self.evaluation_problem = line.error or ""
            self.evaluation = dict(line.metrics) if line.error is None else {}
            self.evaluation_iteration = line.iteration if self.evaluation else None
        elif isinstance(line, Waiting):
            self._publish_waiting()
        elif isinstance(line, Ended):
            self._ended = True
        window = self.windows.on(line)
        if window is not None:
            self._metrics.windows.publish(window)
        if self._reader is not None:
            self._reader(line, window is not None)
        if self.trace is not None and self.opened:
            self.trace.write(_json_safe(line))
        elif self.trace is not None:
            self._held.append(line)

    def warn_once(self, warning: Remark, iteration: int, now: float) -> None:
        """Write a warning for the user to the trace, unless the job already has one with the same reason."""
        if warning.reason not in self.counters.noticed:
            self.write(Noticed.of(warning, now, iteration))

    def finite_metrics(self, metrics: _Values, iteration: int, source: str, now: float) -> _Values:
        """Drop NaN and infinity from `metrics`, and warn once per job, naming their `source`."""
        kept = finite_only(metrics)
        if len(kept) < len(metrics):
            names = ", ".join(name for name in metrics if name not in kept)
            fact = (
                f"the value of {names}, {source} at iteration {iteration}, was NaN or infinite and is not "
                "recorded"
            )
            remedy = "check for a division by zero, or for a mean over no examples"
            self.warn_once(Remark(reasons.FIGURES_NOT_FINITE, fact, remedy), iteration, now)
        return kept

    def record_update(self, stats: UpdateStats, iteration: int, now: float) -> _Values:
        """Keep an optimizer step's statistics for the status, and return the mean logged metrics."""
        self.learning_rate = stats.learning_rate
        self.gradient_norm = stats.gradient_norm
        values = [
            ({name: value}, weights[name])
            for metrics, weights in stats.logged
            for name, value in self.finite_metrics(metrics, iteration, "logged", now).items()
        ]
        mean = mean_of([value for value, _ in values], [weight for _, weight in values])
        # A name whose new value is NaN loses its previous value.
        renewed = {name for metrics, _ in stats.logged for name in metrics}
        older = [(name, value) for name, value in self.logged.items() if name not in renewed]
        self.logged = dict([*older, *mean.items()][-_MAX_LOGGED:])
        return mean

    def rate(self, now: float) -> float:
        """Return the iterations per second since the last pause; 0 during one. It freezes at the end."""
        iterations = 0
        seconds = 0.0
        pause = math.inf
        for (end, after), (begin, before) in pairwise(reversed(self._times)):
            if end - begin > pause:
                break
            iterations = iterations + after - before
            seconds = seconds + end - begin
            many_iterations_seconds = _PAUSE_ITERATIONS * seconds / max(1, iterations)
            pause = max(_MIN_PAUSE_SECONDS, many_iterations_seconds, _PAUSE_STEPS * self._step_seconds)
        if iterations <= 0:
            return 0.0
        last_at, _ = self._times[-1]
        idle = 0.0 if self._ended else now - last_at
        if idle > pause:
            return 0.0
        overdue = max(0.0, idle - seconds / iterations)
        return iterations / max(seconds + overdue, 1e-9)

    def pause_seconds(self, now: float) -> float:
        """Return the seconds since the last iteration if that is far longer than usual, and otherwise 0."""
        if len(self._times) < 2 or self.rate(now):
            return 0.0
        last_at, _ = self._times[-1]
        return now - last_at

    def busy_p50(self, member: MemberId) -> float | None:
        """Return a worker's median recent step time in seconds, or None if it has completed no step."""
        busy = self.busy.get(member)
        return median(busy) if busy else None

    def evaluates(self, member: MemberId) -> None:
        """Exclude a worker that starts to evaluate from the straggler statistics until it is done."""
        self.windows.evaluates(member)
        if self._waits is not None:
            self._waits.evaluates(member.rank)

    def keep_only(self, members: Collection[MemberId]) -> None:
        """Drop the step time statistics and the Prometheus series of all workers not in `members`."""
        for member in self.windows.members - set(members):
            self.windows.forget(member)
        for member in self.busy.keys() - members:
            del self.busy[member]
        self._metrics.windows.keep_only(members)

    def wrote_checkpoint(self, seconds: float) -> None:
        """Note how long a checkpoint blocked the aggregator, so that the delay is attributed to it."""
        if self._waits is not None:
            self._waits.wrote_checkpoint(seconds)

    def flush(self, now: float | None = None) -> None:
        """Flush the trace. With `now`, do so at most once a second, and compact it if it is large."""
        if self.trace is None:
            return
        if now is None:
            self.trace.flush()
            return
        if now - self._flushed >= _FLUSH_SECONDS:
            self._flushed = now
            self.trace.flush()
        if self.trace.compact(now) is not None:
            self._warn_summarized(self.trace, now)

    def close(self) -> None:
        """Close the trace."""
        if self.trace is not None:
            self.trace.close()

    def _warn_summarized(self, trace: TraceFile, now: float) -> None:
        capacity = f"{trace.allowed / (1 << 20):.3g} MiB"
        fact = (
            f"the job's trace file is limited to {capacity}, so its oldest records are replaced by a summary"
        )
        more = "a larger disk" if trace.allowed < trace.asked else "a higher trace.limitMebibytes"
        remedy = f"reports and plots still cover the whole run; {more} keeps more detail"
        self.warn_once(Remark(SUMMED_UP, fact, remedy), self._iteration, now)

    def _publish_waiting(self) -> None:
        self._metrics.waiting.publish(self.counters.waiting.copy())

    def _count_gradient(self, line: Gradient) -> None:
        metrics = self._metrics
        metrics.count_gradient(line)
        if line.outcome == Outcome.ACCEPTED:
            self._step_seconds = line.busy_seconds or 0.0
            metrics.staleness.observe(max(0, (line.applied_at or line.iteration) - line.iteration))
        if line.busy_seconds is not None and sample_of(line) is not None:
            member = MemberId(line.rank, line.attempt)
            self.busy.setdefault(member, deque(maxlen=_RECENT_SAMPLES)).append(line.busy_seconds)

    def _count_iteration(self, line: Iteration) -> None:
        metrics = self._metrics
        metrics.count_iteration(line)
        if self.slowdown.seems_slow:  # advice about shards must rest on the aggregator's usual times
            self.counters.timing.times.clear()
        if line.learning_rate is not None:
            metrics.learning_rate.set(line.learning_rate)
        if line.loss is not None:
            self.loss = line.loss
        self._iteration = line.iteration + 1
        self._times.append((line.at, self._iteration))


def finite_only(metrics: dict[str, float]) -> dict[str, float]:
    """Return the metrics without NaN and infinity, which JSON cannot represent."""
    return {name: value for name, value in metrics.items() if math.isfinite(value)}


def _json_safe(line: Line) -> Line:
    """Replace the NaN or infinite `scale` of a refused gradient, which JSON cannot represent, by 0."""
    if isinstance(line, Gradient) and not math.isfinite(line.scale):
        return msgspec.structs.replace(line, scale=0.0)
    return line
