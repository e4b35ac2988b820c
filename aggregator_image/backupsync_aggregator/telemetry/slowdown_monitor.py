"""Measures the aggregator's own effect on the iterations, in the windows that `slowdown` judges."""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from statistics import median_low
from typing import Final

from backupsync.analysis.metrics.window_stats import duration_or_zero
from backupsync.protocol.control_api import AggregatorTiming
from backupsync.runtime.cpu_usage import CpuTimes
from backupsync.trace import Evaluation, Gradient, Iteration, Line, Membership, Traffic
from backupsync_aggregator.telemetry.slowdown import History, Window, advance, delay_matters

WINDOW_SECONDS: Final = 5.0
"""A window spans many periods of a CPU limit, which are 0.1 s long."""
WINDOW_ITERATIONS: Final = 4
"""The fewest iterations in a window. It is small, because a slow aggregator completes few."""


@dataclass
class _Sums:
    """The current window's totals. In mode Async, one update for each live worker is one iteration."""

    cpu_before: CpuTimes
    live: int
    required: int
    all_iterations: float = 0.0
    """Unlike `iterations`, this includes those with a pause, such as for a checkpoint."""
    iterations: float = 0.0
    seconds: float = 0.0
    working_seconds: float = 0.0
    worker_seconds: defaultdict[int, float] = field(default_factory=lambda: defaultdict(float))
    worker_examples: Counter[int] = field(default_factory=Counter)

    @property
    def iteration_seconds(self) -> float:
        return self.seconds / self.iterations

    @property
    def exchange_seconds(self) -> float:
        return max(0.0, self.seconds - self.working_seconds) / self.iterations

    def window(self, cpu: CpuTimes, cpu_limit: float) -> Window:
        paces = [self.worker_seconds[rank] / examples for rank, examples in self.worker_examples.items()]
        return Window(
            seconds=self.seconds,
            iteration_seconds=self.iteration_seconds,
            exchange_seconds=self.exchange_seconds,
            cpu=cpu.plus(self.cpu_before, -1).scaled(1 / self.all_iterations),
            worker_seconds=median_low(paces or [0.0]),
            live=self.live,
            required=self.required,
            cpu_limit=cpu_limit,
        )


class SlowdownMonitor:
    """Detects whether the aggregator is slower than usual, from its CPU times and its log of iterations.

    It does so only in a job on several machines. On one machine, the aggregator shares its CPUs and its
    cgroup with the workers.
    """

    def __init__(
        self,
        read_cpu: Callable[[], CpuTimes],
        read_cpu_limit: Callable[[], float] = lambda: math.inf,
        *,
        is_async: bool = False,
    ) -> None:
        self._read_cpu = read_cpu
        self._read_cpu_limit = read_cpu_limit
        self._is_async = is_async
        self._is_judged = False
        self._history = History()
        self._sums: _Sums | None = None
        self._is_warm = False
        """Whether the first window is over. That one is ignored, because it includes one-off setup."""
        self._has_pause = False
        """Whether the current iteration includes a checkpoint, an evaluation or a wait for a worker."""
        self._skips_iterations = False
        self._working_seconds = 0.0
        """The longest time for loading data and computing among this iteration's accepted gradients."""

    @property
    def timing(self) -> AggregatorTiming | None:
        """The latest and usual timings and any slowdown; None until the usual times are known."""
        return self._history.timing

    @property
    def seems_slow(self) -> bool:
        """Whether the aggregator is slow, or the latest measurement suggests so without confirming it."""
        return self._history.slow_windows > 0

    @property
    def has_new_delay(self) -> bool:
        """Whether the unfinished window shows a delay beyond the workers' time, of a cause yet unknown."""
        sums = self._sums
        if sums is None or not sums.iterations or self.timing is None:
            return False
        return delay_matters(sums.exchange_seconds - self.timing.exchange_seconds, sums.iteration_seconds)

    def forget(self) -> None:
        """Discard the aggregator's usual timings and all measurements, because its work has changed."""
        self._history = History()
        self._sums = None
        self._is_warm = False

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Return a context whose work, such as a checkpoint, does not make the aggregator seem slow."""
        sums = None if self._skips_iterations else self._sums
        before = self._read_cpu() if sums is not None else CpuTimes()
        try:
            yield
        finally:
            self._has_pause = True
            if sums is not None:
                sums.cpu_before = sums.cpu_before.plus(self._read_cpu()).plus(before, -1)

    @contextmanager
    def skip_iterations(self) -> Iterator[None]:
        """Leave iterations out of the measurement, as while another thread writes a checkpoint."""
        with self.pause():
            self._skips_iterations = True
            try:
                yield
            finally:
                self._skips_iterations = False

    def take(self, line: Line) -> None:
        """Use a trace line, such as a gradient or an iteration, to measure the aggregator's speed."""
        match line:
            case Traffic():
                self._is_judged = not line.one_host
            case _ if not self._is_judged:
                pass
            case Gradient(outcome="accepted"):
                self._add_gradient(line)
            case Iteration():
                self._add_iteration(line)
            case Evaluation() | Membership():
                self._has_pause = True

    def _add_gradient(self, line: Gradient) -> None:
        working = duration_or_zero(line.compute_seconds) + duration_or_zero(line.data_seconds)
        self._working_seconds = max(self._working_seconds, working)
        if self._sums is not None and line.examples > 0:
            reported = (line.cpu_seconds, line.run_queue_seconds, line.throttled_seconds)
            self._sums.worker_seconds[line.rank] += CpuTimes(*map(duration_or_zero, reported)).total
            self._sums.worker_examples[line.rank] += line.examples

    def _add_iteration(self, line: Iteration) -> None:
        sums = self._sums
        live = max(1, line.live)
        if self._skips_iterations:
            pass
        elif sums is None or (sums.live, sums.required) != (live, line.required):
            self._sums = _Sums(self._read_cpu(), live, line.required)
        else:
            share = 1 / live if self._is_async else 1.0
            sums.all_iterations += share
            if not self._has_pause:
                sums.iterations += share
                sums.seconds += line.seconds
                sums.working_seconds += share * self._working_seconds
            if sums.seconds >= WINDOW_SECONDS and sums.iterations >= WINDOW_ITERATIONS:
                self._close_window(sums)
        self._has_pause = False
        self._working_seconds = 0.0

    def _close_window(self, sums: _Sums) -> None:
        cpu = self._read_cpu()
        if self._is_warm:
            self._history = advance(self._history, sums.window(cpu, self._read_cpu_limit()))
        self._is_warm = True
        self._sums = _Sums(cpu, sums.live, sums.required)
