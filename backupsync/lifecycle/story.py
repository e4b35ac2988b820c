"""How a job's stragglers are judged and what was found of whom, in words: for `explain`, of either engine."""

import math
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from backupsync.lifecycle.words import ranks_of
from backupsync.spec.stragglers import FULL_BATCH_SHARE, StragglerSpec
from backupsync.stragglers.patience import detection_latency, window_length

EVENTS: Final = (
    "SplitChanged",
    "StragglerDetected",
    "StragglerRecovered",
    "StragglerRestarted",
    "StragglerSurged",
    "StragglerDryRun",
    "StragglerReplaced",
    "SurgeCancelled",
    "CandidateFailed",
    "StragglerFollowsRank",
    "StragglerBudgetExhausted",
    "StragglersJobWide",
    "TooShortToJudge",
    "CPUOversubscribed",
)
"""Events that tell the story of a job's stragglers."""
NEWEST: Final = 12
"""Of them that are told."""


class RankStory(NamedTuple):
    """What was found of one rank."""

    rank: int
    attempt: int
    state: str
    reason: str


def rule_in_words(
    rule: StragglerSpec, workers: int, backups: int, iterations_per_second: float, *, paused: bool
) -> Iterator[str]:
    """Say what may be done about stragglers, and how soon one is named: what follows from the settings.

    `iterations_per_second` is the present rate; where it is 0 the shortest windows are told. `workers` is N.
    """
    limits = _limits_in_words(rule, backups, iterations_per_second, paused=paused)
    yield next(limits)
    if workers + backups <= rule.minimum_peers:
        yield (
            f"stragglers: nobody is judged: there are {workers + backups} workers, and minimumPeers "
            f"{rule.minimum_peers} asks for as many beside the one in question"
        )
        return
    yield from limits
    yield from _peers_in_words(rule, workers + backups)
    yield from _samples_in_words(rule, iterations_per_second)


def _limits_in_words(
    rule: StragglerSpec, backups: int, iterations_per_second: float, *, paused: bool
) -> Iterator[str]:
    mode = f"mode {rule.mode}" + (", paused by annotation" if paused else "")
    windows = f"at least {rule.window.iterations} iterations and {duration(rule.window.seconds)} each"
    if not (math.isfinite(iterations_per_second) and iterations_per_second > 0):
        yield f"stragglers: {mode}; windows of {windows}"
        return
    seconds = 1.0 / iterations_per_second
    length = duration(window_length(rule, seconds))
    yield f"stragglers: {mode}; windows of {length} at the present {seconds:.3g} s an iteration ({windows})"
    slack, patience = f"at most {backups}" if backups else "none", rule.patience
    yield (
        f"stragglers: a worker that becomes slow is named within {_latency(rule, seconds, slack=True)} "
        f"({patience.with_slack} windows in a row and the one it begins in) with {slack} slow, within "
        f"{_latency(rule, seconds, slack=False)} ({patience.without_slack} and one) with more; one that "
        f"has just begun is judged after {rule.warm_up_windows} windows"
    )


def _peers_in_words(rule: StragglerSpec, total: int) -> Iterator[str]:
    """Say so where every worker is needed to judge any; of fewer the verdicts tell."""
    if total == rule.minimum_peers + 1:
        yield (
            f"stragglers: with N + b = {total} and minimumPeers {rule.minimum_peers} every worker is needed "
            f"to judge any other: after a start, restart or replacement of one nobody is judged for "
            f"{rule.warm_up_windows} windows, nor in a window that says nothing of one"
        )


def _samples_in_words(rule: StragglerSpec, iterations_per_second: float) -> Iterator[str]:
    """Say so where a window often holds fewer whole mini-batches of a worker than are asked for."""
    iterations = float(rule.window.iterations)
    if math.isfinite(iterations_per_second) and iterations_per_second > 0:
        iterations = max(iterations, rule.window.seconds * iterations_per_second)
    whole = iterations / FULL_BATCH_SHARE
    if 2 * rule.window.samples > whole:
        yield (
            f"stragglers: a window holds about {whole:.3g} whole mini-batches of a worker, and "
            f"window.samples asks for {rule.window.samples}: many windows say nothing of one, and naming "
            f"takes longer; with window.iterations {2 * FULL_BATCH_SHARE * rule.window.samples} few would"
        )


def found_in_words(found: Iterable[RankStory]) -> Iterator[str]:
    """Say what was found of every rank, the same of several but once."""
    same: dict[tuple[str, str], list[RankStory]] = {}
    for one in found:
        reason = "" if one.state == "Healthy" else one.reason
        same.setdefault((one.state, reason), []).append(one)
    for (state, reason), group in same.items():
        who = f"worker {group[0].rank} (attempt {group[0].attempt})"
        if len(group) > 1:
            who = f"workers {ranks_of(one.rank for one in group)}"
        yield f"{who}: {state}" + (f": {reason}" if reason else "")


def duration(seconds: float) -> str:
    """A time in the unit that fits it: `8.5 s`, `14 min`, `2.0 h`."""
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"


def _latency(rule: StragglerSpec, seconds: float, *, slack: bool) -> str:
    return duration(detection_latency(rule, seconds, slack))
