"""`aggregation.choose`: checks after each window whether another N/b split would train faster."""

from collections.abc import Callable
from typing import Final

from backupsync import reasons
from backupsync.analysis.backup_advisor import MIN_SPEEDUP, advise
from backupsync.analysis.gradient_noise import MAX_NOISE_SCALE
from backupsync.protocol.control_api import SplitChoice
from backupsync.report.advisor_inputs import StepStatsCollector
from backupsync.spec import Choose, JobSpec
from backupsync.trace import Line, Resized
from backupsync_aggregator.round.events import SplitChosen

_MIN_STEP_TIMES: Final = 16
"""The fewest recent step times that are kept for each rank."""


class BackupAdvisor:
    """Advises another split into N and b, and unless it only recommends, queues the event that sets it."""

    def __init__(self, spec: JobSpec, noise_scale: Callable[[], float]) -> None:
        self.choice: SplitChoice | None = None
        """The advice in the status, if any. Its message changes only when the advice does."""
        self._spec = spec
        self._noise_scale = noise_scale
        self._collector = StepStatsCollector(spec.aggregation, _MIN_STEP_TIMES)
        self.resize_window(spec.stragglers.window.iterations)
        self._last_key: tuple[object, ...] = ()
        self._described = (0, 0)
        """The (N, b) that the advice is about. It is withdrawn if they change."""
        self._due: list[SplitChosen] = []

    def resize_window(self, iterations: int) -> None:
        """Keep each worker's step times of half a window of `iterations`."""
        self._collector.keep(max(_MIN_STEP_TIMES, iterations // 2))

    def on(self, line: Line, closes_window: bool) -> None:
        """Record a trace line, and compute the advice again if it closes a window."""
        self._collector.on(line)
        if isinstance(line, Resized) and self.choice and (line.required, line.backups) != self._described:
            message = f"the new split, N = {line.required}, b = {line.backups}, has not been timed yet"
            self._set_choice(SplitChoice(reasons.SPLIT_UNKNOWN, message))
        if closes_window:
            self._evaluate()
            self._collector.reset_arrivals()

    def take_due(self) -> list[SplitChosen]:
        """Return the pending events that change the number of workers N, and clear them."""
        due = self._due
        self._due = []
        return due

    def _evaluate(self) -> None:
        collector = self._collector
        spec = self._spec
        if missing_data := collector.missing_data():
            self._set_choice(SplitChoice(reasons.SPLIT_UNKNOWN, missing_data))
            return
        # A single gradient gives no noise estimate, so assume the worst if only one may be left.
        noise = self._noise_scale() if min(collector.workers, collector.machines - 1) > 1 else MAX_NOISE_SCALE
        advice = advise(collector.stats(), collector.machines, noise, spec.training, spec.reference_workers)
        advice = advice.with_fewest(spec.aggregation.below_quorum.minimum)
        current = advice.of(collector.workers)
        best = advice.best
        assert current is not None
        if best.speed < MIN_SPEEDUP * current.speed:
            message = "no other split into workers (N) and backup workers (b) is at least 5 % faster than"
            self._set_choice(SplitChoice(reasons.SPLIT_KEPT, f"{message} {current.split}"))
        elif spec.aggregation.choose is Choose.RECOMMEND:
            self._set_choice(SplitChoice(reasons.SPLIT_RECOMMENDED, advice.against(current)), best.workers)
        else:
            next_workers = current.workers + (1 if best.workers > current.workers else -1)
            self._due.append(SplitChosen(next_workers, collector.machines))
            direction = "" if next_workers == best.workers else f", one step towards N = {best.workers}"
            message = (
                f"the job now uses N = {next_workers}, b = {collector.machines - next_workers}{direction}. "
                f"{advice.against(current)}"
            )
            self._set_choice(SplitChoice(reasons.SPLIT_CHANGED, message), next_workers)

    def _set_choice(self, choice: SplitChoice, towards: int = 0) -> None:
        key = (choice.reason, self._collector.workers, self._collector.machines, towards)
        workers = towards if choice.reason == reasons.SPLIT_CHANGED else self._collector.workers
        self._described = (workers, self._collector.machines - workers)
        if key != self._last_key:
            self._last_key = key
            self.choice = choice
