"""Computes the cost of two stragglers until their replacement, from the trace and watched objects."""

import re
import statistics
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from backupsync.planner.kube import names
from backupsync.trace import Header, Iteration, Line, Membership

STEPS: Final = {
    "found": "slowed down → detected",
    "created": "→ replacement pod created",
    "started": "→ its container started",
    "joined": "→ joined as a surge replica",
    "promoted": "→ promoted, straggler fenced",
    "gone": "→ straggler's pod deleted",
}
"""The steps of a replacement, in order, with their labels."""
PHASES: Final = {
    "before": "before: all workers healthy",
    "two slow": "two stragglers: more than b",
    "one slow": "one straggler: hidden by b",
    "after": "after: both replaced",
}
"""The phases of a trial, with their labels."""
ORDER: Final = ("first", "second")
"""The replacements, in order of promotion."""


class Timeline(NamedTuple):
    """The times of a trial's events, in Unix seconds."""

    healthy_at: float
    """All workers were found healthy; the baseline starts."""
    slow: float
    """The CPU quotas were set."""
    steps: dict[int, dict[str, float]]
    """For each slow rank, when each of STEPS was completed."""

    @property
    def ranks(self) -> list[int]:
        """The slow ranks, in order of replacement."""
        return sorted(self.steps, key=lambda rank: self.steps[rank]["promoted"])

    def phase(self, at: float) -> str:
        """Return the phase at this time; empty before the baseline."""
        if at < self.healthy_at:
            return ""
        ends = (self.slow, *(self.steps[rank]["promoted"] for rank in self.ranks))
        return list(PHASES)[sum(at >= end for end in ends)]


class Update(NamedTuple):
    """One iteration."""

    number: int
    at: float
    """Unix time at which it ended."""
    seconds: float


def updates(lines: Sequence[Line]) -> list[Update]:
    """Return the iterations of a trace."""
    started_at = _started(lines)
    iterations = (line for line in lines if isinstance(line, Iteration))
    return [Update(line.iteration, started_at + line.at, line.seconds) for line in iterations]


def replacement_times(lines: Sequence[Line], attempt: int) -> dict[int, dict[str, float]]:
    """Return, by rank, when the workers of this attempt joined and were promoted."""
    started_at = _started(lines)
    found: dict[int, dict[str, float]] = {}
    for line in lines:
        if isinstance(line, Membership) and line.attempt == attempt and line.event in STEPS:
            found.setdefault(line.rank, {}).setdefault(line.event, started_at + line.at)
    return found


Object = dict[str, Any]
Seen = Sequence[tuple[float, Object]]
"""Object versions with the times at which they were seen."""


def watched(pods: Seen, events: Seen, rank: int) -> dict[str, float]:
    """Return when a straggler was detected, its replacement created and started, and its pod deleted."""
    ends = {
        "found": _first(events, lambda event: _names_straggler(event, rank)),
        "created": _first(pods, lambda pod: _member(pod) == (rank, 2)),
        "started": _first(pods, lambda pod: _member(pod) == (rank, 2) and _runs(pod)),
        # A watch shows a deleted object one last time.
        "gone": max((at for at, pod in pods if _member(pod) == (rank, 1)), default=None),
    }
    assert None not in ends.values(), f"worker {rank}: some steps were not observed: {ends}"
    return {step: at for step, at in ends.items() if at is not None}


def _first(seen: Seen, fits: Callable[[Object], bool]) -> float | None:
    return next((at for at, found in list(seen) if fits(found)), None)


def _names_straggler(event: Object, rank: int) -> bool:
    who = re.search(r"worker (\d+)", event.get("message", ""))
    return event.get("reason") == "StragglerDetected" and who is not None and int(who[1]) == rank


def _member(pod: Object) -> tuple[int, int]:
    """Return the rank and attempt of a worker pod; (-1, -1) for other pods."""
    labels = pod["metadata"]["labels"]
    if labels[names.ROLE_LABEL] != "worker":
        return -1, -1
    return int(labels[names.RANK_LABEL]), int(labels[names.ATTEMPT_LABEL])


def _runs(pod: Object) -> bool:
    return any("running" in (c.get("state") or {}) for c in pod["status"].get("containerStatuses") or ())


def measured(completed: Sequence[Update], timeline: Timeline) -> dict[str, Any]:
    """Return a trial's results: iteration time by phase, ratios, delays and plot data.

    The phase `after` starts at the last promotion, while the stragglers' pods may still be terminating.
    """
    by_phase: dict[str, list[float]] = {name: [] for name in PHASES}
    for update in completed:
        if phase := timeline.phase(update.at):
            by_phase[phase].append(update.seconds)
    assert all(by_phase.values()), (
        f"a phase has no iterations: { ({k: len(v) for k, v in by_phase.items()}) }"
    )
    median = {name: statistics.median(seconds) for name, seconds in by_phase.items()}
    return {
        "phases": {name: _statistics(seconds) for name, seconds in by_phase.items()},
        "ratio": median["after"] / median["before"],
        "ratio_slow": median["two slow"] / median["before"],
        "ratio_hidden": median["one slow"] / median["before"],
        "delays": dict(
            zip(ORDER, (_delays(completed, timeline, rank) for rank in timeline.ranks), strict=True)
        ),
        **_plot_data(completed, timeline),
    }


def _started(lines: Iterable[Line]) -> float:
    return next(line.started for line in lines if isinstance(line, Header))


def _statistics(seconds: Sequence[float]) -> dict[str, float]:
    return {
        "iterations": len(seconds),
        "median_seconds": statistics.median(seconds),
        "p90_seconds": _p90(seconds),
        "mean_seconds": statistics.fmean(seconds),
    }


def _p90(seconds: Sequence[float]) -> float:
    ordered = sorted(seconds)
    return ordered[min(len(ordered) - 1, int(0.9 * len(ordered)))]


def _delays(completed: Sequence[Update], timeline: Timeline, rank: int) -> dict[str, Any]:
    """Return the duration of each replacement step; 0 for one that ended before its predecessor."""
    seconds: dict[str, float] = {}
    iterations: dict[str, int] = {}
    last = timeline.slow
    for step in STEPS:
        end = max(last, timeline.steps[rank][step])
        seconds[step] = end - last
        iterations[step] = _number_at(completed, end) - _number_at(completed, last)
        last = end
        if step == "promoted":
            seconds["replaced"] = end - timeline.slow
            iterations["replaced"] = _number_at(completed, end) - _number_at(completed, timeline.slow)
    return {"rank": rank, "seconds": seconds, "iterations": iterations}


def _number_at(completed: Sequence[Update], at: float) -> int:
    """Return the number of iterations that had finished by this time."""
    return sum(update.at < at for update in completed)


def _plot_data(completed: Sequence[Update], timeline: Timeline) -> dict[str, Any]:
    """Return the iteration times since the baseline started, in ms, and the iteration of each step."""
    seen = [update for update in completed if update.at >= timeline.healthy_at]
    marks = {
        str(rank): {step: _number_at(seen, at) for step, at in steps.items()}
        for rank, steps in timeline.steps.items()
    }
    return {
        "iteration_ms": " ".join(f"{update.seconds * 1e3:.1f}" for update in seen),
        "slow_at": _number_at(seen, timeline.slow),
        "marks": marks,
    }


def over_trials(trials: Sequence[dict[str, Any]], key: str) -> dict[str, float]:
    """Return the median and range of a value over the trials."""
    values = [float(trial[key]) for trial in trials]
    return {"median": statistics.median(values), "low": min(values), "high": max(values)}
