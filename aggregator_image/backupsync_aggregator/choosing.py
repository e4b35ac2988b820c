"""`aggregation.choose`: whether another N of the same workers would be faster, window by window."""

from collections.abc import Callable
from typing import Final

from backupsync.control import SplitChoice
from backupsync.dividing import WORTH, advise
from backupsync.noise import ENDLESS
from backupsync.report.shown import StepWatch
from backupsync.spec import Choose, JobSpec
from backupsync.trace import Line
from backupsync_aggregator.round.events import Chosen

_FEWEST_TIMES: Final = 16
"""Step times of a rank that are kept, however short a window is."""


class Chooser:
    """Reads the lines of the trace, and has an event for the round when N should move."""

    def __init__(self, spec: JobSpec, noise_scale: Callable[[], float]) -> None:
        self.choice: SplitChoice | None = None
        """What people are told; its words stay until there is news."""
        self._spec, self._noise_scale = spec, noise_scale
        self._watch = StepWatch(spec.aggregation, max(_FEWEST_TIMES, spec.stragglers.window.iterations // 2))
        self._news: tuple[object, ...] = ()
        self._due: list[Chosen] = []

    def on(self, line: Line, closes_window: bool) -> None:
        """Take note of a line."""
        self._watch.on(line)
        if closes_window:
            self._look()
            self._watch.begin_anew()

    def due(self) -> list[Chosen]:
        """Return, once, what the round has to hear of."""
        due, self._due = self._due, []
        return due

    def _look(self) -> None:
        watch, spec = self._watch, self._spec
        if lack := watch.lack():
            self._say(SplitChoice("SplitUnknown", lack))
            return
        # Of two workers one may be left, and one gradient tells nothing of its noise: take the worst.
        noise = self._noise_scale() if min(watch.workers, watch.machines - 1) > 1 else ENDLESS
        advice = advise(watch.shown(), watch.machines, noise, spec.training, spec.reference_workers)
        advice = advice.from_(spec.aggregation.below_quorum.minimum)
        now, best = advice.of(watch.workers), advice.best
        assert now is not None
        if best.speed < WORTH * now.speed:
            self._say(SplitChoice("SplitKept", f"no other split is 5 % faster than {now.split}"))
        elif spec.aggregation.choose is Choose.RECOMMEND:
            self._say(SplitChoice("SplitRecommended", advice.against(now)), best.workers)
        else:
            step = now.workers + (1 if best.workers > now.workers else -1)
            self._due.append(Chosen(step, watch.machines))
            way = "" if step == best.workers else f", one step towards N = {best.workers}"
            said = f"now N = {step}, b = {watch.machines - step}{way}. {advice.against(now)}"
            self._say(SplitChoice("SplitChanged", said), step)

    def _say(self, choice: SplitChoice, towards: int = 0) -> None:
        news = (choice.reason, self._watch.workers, self._watch.machines, towards)
        if news != self._news:
            self._news, self.choice = news, choice
