"""The rules that are compared: ours, and what other systems decide by, over the same windows.

A peer's rule is its published threshold and nothing else: it is asked at every closed window and whatever it
flags is replaced. The remedy is everybody's alike, the surge replacement (others kill and restart, which
costs more), so that rules differ by what they decide and not by their hands.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

import numpy as np

from backupsync_client.simulate.pace import Flags, Floats, Who
from backupsync_client.simulate.windows import SimulatedWindow

MAD_TO_SIGMA: Final = 1.4826
"""Standard deviations of a normal distribution in one median absolute deviation."""


class RuleScene(NamedTuple):
    """What a rule may know beside the windows."""

    now: float
    """Seconds since the job began."""
    crew: tuple[Who, ...]
    """Who holds each rank."""
    ready: Flags
    """Ranks whose process is there."""
    surging: Flags
    """Ranks with a candidate on its way."""
    iterations_left: int
    """Until the job ends."""
    lasting: Floats
    """The truth, which no rule but the oracle may look at."""


class Judgement(NamedTuple):
    """What a rule makes of a window."""

    flagged: Flags
    """Ranks that it calls stragglers now."""
    restart: tuple[int, ...] = ()
    """Ranks to be restarted in place."""
    surge: tuple[int, ...] = ()
    """Ranks to be replaced."""
    cancel: tuple[int, ...] = ()
    """Ranks whose candidate is given up."""


class Judge(Protocol):
    """A rule in one job: it may remember."""

    def judge(self, window: SimulatedWindow, scene: RuleScene) -> Judgement:
        """Judge the window that has just closed."""


class Rule(NamedTuple):
    """A rule by name."""

    name: str
    what: str
    """Its condition in words."""
    begin: Callable[[], Judge]
    """Return its judge of a new job."""


class Never:
    """No rule at all: the time that stragglers cost."""

    def judge(self, window: SimulatedWindow, _scene: RuleScene) -> Judgement:
        """Leave everybody alone."""
        return Judgement(np.zeros(len(window.samples), dtype=bool))


class Oracle:
    """Knows: the time that there is to save."""

    def judge(self, _window: SimulatedWindow, scene: RuleScene) -> Judgement:
        """Replace whoever is slow for good, once."""
        flagged: Flags = scene.lasting >= 1.5
        due = flagged & ~scene.surging & np.array([who.attempt == 1 for who in scene.crew])
        return Judgement(flagged, surge=tuple(np.flatnonzero(due).tolist()))


class Threshold:
    """A peer: a condition on one window; whoever meets it is replaced."""

    def __init__(self, condition: Callable[[SimulatedWindow, Flags], Flags]) -> None:
        """`condition` gets the window and whom it may judge: those who were there all through it."""
        self._condition = condition

    def judge(self, window: SimulatedWindow, scene: RuleScene) -> Judgement:
        """Flag and replace."""
        known = window.whole & scene.ready & ~np.isnan(window.busy)
        flagged = self._condition(window, known) & known if known.any() else known
        return Judgement(flagged, surge=tuple(np.flatnonzero(flagged & ~scene.surging).tolist()))


class DlRover:
    """DLRover's check: the faster of two rounds takes more than twice the median; above three nodes."""

    def __init__(self) -> None:
        """Begin without a first round."""
        self._before: Floats | None = None
        self._crew: tuple[Who, ...] = ()

    def judge(self, window: SimulatedWindow, scene: RuleScene) -> Judgement:
        """Take this window and the one before as the two rounds."""
        before, crew = self._before, self._crew
        self._before, self._crew = window.busy, scene.crew
        flagged = np.zeros(len(window.busy), dtype=bool)
        if before is None:
            return Judgement(flagged)
        same = np.array([a == b for a, b in zip(crew, scene.crew, strict=True)])
        known = window.whole & scene.ready & same & ~np.isnan(window.busy) & ~np.isnan(before)
        if known.sum() <= 3:
            return Judgement(flagged)
        faster = np.minimum(window.busy, before)
        flagged = known & (faster > 2.0 * np.median(faster[known]))
        return Judgement(flagged, surge=tuple(np.flatnonzero(flagged & ~scene.surging).tolist()))


class Patient:
    """A peer that waits until it has flagged one and the same process in several windows in a row."""

    def __init__(self, judge: Judge, windows: int) -> None:
        """`windows` in a row."""
        self._judge = judge
        self._windows = windows
        self._streaks: dict[int, tuple[Who, int]] = {}

    def judge(self, window: SimulatedWindow, scene: RuleScene) -> Judgement:
        """Flag and replace whom it would have struck in each of the last windows."""
        struck = self._judge.judge(window, scene).flagged
        before, self._streaks = self._streaks, {}
        for rank in np.flatnonzero(struck).tolist():
            who, windows = before.get(rank, (scene.crew[rank], 0))
            self._streaks[rank] = (scene.crew[rank], windows + 1 if who == scene.crew[rank] else 1)
        enough = [rank for rank, (_, windows) in self._streaks.items() if windows >= self._windows]
        flagged = np.isin(np.arange(len(struck)), enough)
        return Judgement(flagged, surge=tuple(np.flatnonzero(flagged & ~scene.surging).tolist()))


def patient(rule: Rule, windows: int) -> Rule:
    """Return the rule with a patience that its system does not have; unchanged for one window."""
    if windows == 1:
        return rule
    what = f"{rule.what}, {windows} windows in a row"
    return Rule(rule.name, what, lambda: Patient(rule.begin(), windows))


def drop_ratio(window: SimulatedWindow, _known: Flags) -> Flags:
    """More than 0.8 of its gradients are late: what one thinks of first."""
    flagged: Flags = 1.0 - window.accepted > 0.8
    return flagged


def nvrx(window: SimulatedWindow, known: Flags) -> Flags:
    """NVRx's relative score, the fastest rank's time over one's own, is below 0.75."""
    flagged: Flags = np.min(window.busy[known]) / window.busy < 0.75
    return flagged


def envoy(window: SimulatedWindow, known: Flags) -> Flags:
    """Envoy's success rate (here: accepted) below mean - 1.9 sigma; from 5 hosts, at most 10 % or 1."""
    rate = np.where(known, window.accepted, np.inf)
    if known.sum() < 5:
        return np.zeros_like(known)
    low = rate < np.mean(rate[known]) - 1.9 * np.std(rate[known])
    worst = np.argsort(rate, kind="stable")[: max(1, int(0.1 * known.sum()))]
    flagged: Flags = low & np.isin(np.arange(len(rate)), worst)
    return flagged


def hadoop(window: SimulatedWindow, known: Flags) -> Flags:
    """Hadoop's outlier rule: above median + 3 scaled median absolute deviations, from 10 resources."""
    if known.sum() < 10:
        return np.zeros_like(known)
    median = np.median(window.busy[known])
    deviation = MAD_TO_SIGMA * np.median(np.abs(window.busy[known] - median))
    flagged: Flags = window.busy > median + 3.0 * deviation
    return flagged


PEERS: Final = (
    Rule("drop-ratio", "dropped in more than 80 % of the window's iterations", lambda: Threshold(drop_ratio)),
    Rule("nvrx", "fastest busy p50 / own < 0.75 (NVRx)", lambda: Threshold(nvrx)),
    Rule("dlrover", "busy p50 > 2 × median in two windows (DLRover)", DlRover),
    Rule("envoy", "accepted ratio < mean − 1.9 σ (Envoy)", lambda: Threshold(envoy)),
    Rule("hadoop", "busy p50 > median + 3 × 1.4826 × MAD (Hadoop)", lambda: Threshold(hadoop)),
)
NEVER: Final = Rule("none", "nobody is ever replaced", Never)
ORACLE: Final = Rule("oracle", "knows who is slow for good", Oracle)
