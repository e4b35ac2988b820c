"""Plots the demo's iteration times, each worker's busy time, and the remediation events."""

import re
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from backupsync.trace import Gradient, Header, Iteration, Line, read_trace
from backupsync_client.local.events import Event

WARM_UP: Final = 10
"""Warm-up iterations that belong to no phase."""
SMOOTHED: Final = 9
"""Window of the running median, in iterations."""
PHASES: Final = {
    "before": ("all healthy", "white"),
    "both slow": ("two slow:\nmore than b", "#FBE3D6"),
    "one slow, and hidden": ("one slow:\nhidden by b", "#FFF4D6"),
    "after": ("both replaced", "#E1F3EC"),
}
"""The run's phases, with their titles and background colours."""
MARKS: Final = {
    "StragglerDetected": "detected",
    "StragglerRestarted": "restarted",
    "StragglerReplaced": "replaced",
}
"""The events to mark, with their labels."""
BLUE, GREY = "#0072B2", "#9A9A9A"
SLOW_COLOURS: Final = ("#D55E00", "#AA4499", "#56B4E9")
"""The colours of the detected stragglers, by rank."""
Phases = dict[str, list[float]]
"""Iteration times in seconds, by phase."""


class Bounds(NamedTuple):
    """The start of each phase in seconds since the job started; infinity if it never started."""

    bad: float
    first: float
    last: float
    end: float

    def phase(self, at: float) -> str:
        """The phase that `at` belongs to."""
        return list(PHASES)[sum(at >= moment for moment in self[:3])]


def draw(trace: Path, story: Sequence[Event], out: Path) -> Phases:
    """Draw the run of `trace` and the events of `story` into `out`; return iteration times by phase."""
    lines = list(read_trace(trace))
    started = next(line.started for line in lines if isinstance(line, Header))
    iterations = [line for line in lines if isinstance(line, Iteration)]
    bounds = _bounds(story, started, iterations[-1].at)
    phases: Phases = {name: [] for name in PHASES}
    for line in iterations[WARM_UP:]:
        phases[bounds.phase(line.at)].append(line.seconds)
    figure = Figure(figsize=(11, 6), layout="constrained")
    FigureCanvasAgg(figure)
    above, below = figure.subplots(2, sharex=True, height_ratios=(3, 2))
    figure.suptitle(
        "N = 4, b = 1: two of five workers become slow, and are detected and replaced", fontsize=13
    )
    _iteration_time(above, iterations)
    _busy_time(below, lines, _named(story))
    for axes in (above, below):
        _ground(axes, bounds)
        axes.spines[["top", "right"]].set_visible(False)
    _titles(above, bounds, phases)
    _marks(above, below, story, started)
    figure.savefig(out, dpi=110)
    return phases


def figures(phases: Phases) -> str:
    """Format the median iteration time of each phase, relative to the first."""
    base = statistics.median(phases["before"])
    rows = (
        f"{name:22} {statistics.median(times) * 1e3:5.0f} ms  {statistics.median(times) / base:.2f} ×"
        f"  ({len(times)} iterations)"
        for name, times in phases.items()
        if times
    )
    return "\n".join(("median iteration time", *rows))


def _bounds(story: Sequence[Event], started: float, end: float) -> Bounds:
    never = float("inf")
    bad = [e.at - started for e in story if e.reason == "MachinesGoBad"] or [never]
    replaced = [e.at - started for e in story if e.reason == "StragglerReplaced"] or [never]
    return Bounds(bad[0], replaced[0], replaced[-1] if len(replaced) > 1 else never, end)


def _named(story: Sequence[Event]) -> list[int]:
    """Parse the stragglers' ranks from event messages such as "worker 3 (attempt 1): ..."."""
    return sorted(
        {int(re.findall(r"worker (\d+)", e.message)[0]) for e in story if e.reason == "StragglerDetected"}
    )


def _iteration_time(axes: Axes, iterations: Sequence[Iteration]) -> None:
    at, seconds = [i.at for i in iterations], [i.seconds * 1e3 for i in iterations]
    half = SMOOTHED // 2
    running = [statistics.median(seconds[max(0, i - half) : i + half + 1]) for i in range(len(seconds))]
    axes.plot(at, seconds, ".", ms=3, color=BLUE, alpha=0.35, mew=0)
    axes.plot(at, running, lw=1.6, color=BLUE)
    axes.set(ylabel="iteration time (ms)", ylim=(0, 1.45 * max(running)), xlim=(0, at[-1] + 0.5))


def _busy_time(axes: Axes, lines: Sequence[Line], named: Sequence[int]) -> None:
    """Plot what the detector measures: the busy time of completed mini-batches, including late ones."""
    whole = [g for g in lines if isinstance(g, Gradient) and g.to_the_end and g.busy_seconds is not None]
    healthy = [g for g in whole if g.rank not in named]
    axes.plot(*_points(healthy), "o", ms=3, color=GREY, alpha=0.5, mew=0, label="other workers")
    for rank, colour in zip(named, SLOW_COLOURS, strict=False):
        first = [g for g in whole if g.rank == rank and g.attempt == 1]
        later = [g for g in whole if g.rank == rank and g.attempt > 1]
        axes.plot(*_points(first), "o", ms=3.6, color=colour, mew=0, label=f"worker {rank}")
        label = f"worker {rank}, replacement"
        axes.plot(*_points(later), "o", ms=3.6, mfc="white", color=colour, mew=0.9, label=label)
    axes.set(xlabel="seconds since the job started", ylabel="busy per mini-batch (ms)", ylim=(0, None))
    axes.legend(frameon=False, ncols=5, loc="upper center", bbox_to_anchor=(0.5, -0.2), handletextpad=0.1)


def _points(gradients: Sequence[Gradient]) -> tuple[list[float], list[float]]:
    return [g.at for g in gradients], [(g.busy_seconds or 0.0) * 1e3 for g in gradients]


def _ground(axes: Axes, bounds: Bounds) -> None:
    edges = [min(at, bounds.end) for at in (0.0, *bounds)]
    for (_, colour), left, right in zip(PHASES.values(), edges, edges[1:], strict=False):
        if right > left:
            axes.axvspan(left, right, color=colour, lw=0, zorder=0)


def _titles(axes: Axes, bounds: Bounds, phases: Phases) -> None:
    edges = [min(at, bounds.end) for at in (0.0, *bounds)]
    for (name, (title, _)), left, right in zip(PHASES.items(), edges, edges[1:], strict=False):
        if phases[name]:
            text = f"{title}\nmedian {statistics.median(phases[name]) * 1e3:.0f} ms"
            place = {"xycoords": ("data", "axes fraction"), "ha": "center", "va": "top", "fontsize": 9}
            axes.annotate(text, ((left + right) / 2, 0.98), **place)


def _marks(above: Axes, below: Axes, story: Sequence[Event], started: float) -> None:
    """Draw a labelled line for each event; simultaneous events share one line."""
    reported: dict[tuple[str, float], list[int]] = {}
    for happened in story:
        if happened.reason in MARKS:
            rank = int(re.findall(r"worker (\d+)", happened.message)[0])
            reported.setdefault((MARKS[happened.reason], round(happened.at - started, 1)), []).append(rank)
    for (word, at), ranks in reported.items():
        for axes in (above, below):
            axes.axvline(at, color="black", lw=0.9, ls="-" if word == "replaced" else ":")
        side, offset = ("right", -3) if word == "detected" else ("left", 3)
        place = {"xycoords": ("data", "axes fraction"), "textcoords": "offset points", "ha": side}
        text = f"{' and '.join(map(str, ranks))}\n{word}"
        above.annotate(text, (at, 0.03), (offset, 0), fontsize=9, **place)
