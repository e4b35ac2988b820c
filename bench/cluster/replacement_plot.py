"""Plots one straggler trial: iteration times and the timeline of both replacements."""

import statistics
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure
from replacement_analysis import PHASES

SMOOTHED: Final = 9
"""Window of the running median."""
BACKGROUNDS: Final = ("white", "#FBE3D6", "#FFF4D6", "#E1F3EC")
TITLES: Final = ("all healthy", "two slow: more than b", "one slow: hidden by b", "both replaced")
MARKS: Final = {
    "found": ("detected", "v"),
    "started": ("replacement started", "^"),
    "promoted": ("promoted", "D"),
    "gone": ("slow pod deleted", "X"),
}
"""The steps that are marked, with their labels and markers."""
BLUE, SLOW, NEW, CANDIDATE = "#0072B2", "#D55E00", "#009E73", "#A6DBC9"
_TEXT: Final[dict[str, Any]] = {"xycoords": ("data", "axes fraction"), "va": "top", "fontsize": 9}
_MARKER: Final[dict[str, Any]] = {"mfc": "white", "mec": "black", "mew": 0.9, "ms": 6.5, "ls": ""}
MARGIN: Final = 25
"""Extra iterations on each side of the close-up."""


def draw(trial: dict[str, Any], out: Path, title: str) -> None:
    """Plot the whole trial, with a close-up of the replacements below it."""
    seconds = [float(word) / 1e3 for word in trial["iteration_ms"].split()]
    figure = Figure(figsize=(11, 7.6), layout="constrained")
    FigureCanvasAgg(figure)
    whole, close, lanes = figure.subplots(3, height_ratios=(3, 3, 1.7))
    figure.suptitle(title, fontsize=12)
    edges = _edges(trial, len(seconds))
    for axes in (whole, close):
        _iteration_time(axes, seconds)
        _shade_phases(axes, edges)
    whole.set_xlim(0, len(seconds))
    marks = trial["marks"].values()
    left = max(0, trial["slow_at"] - MARGIN)
    right = min(len(seconds), max(step for steps in marks for step in steps.values()) + MARGIN)
    _lanes(lanes, trial, right)
    _titles(close, trial, [left, *edges[1:-1], right])
    close.set(xlim=(left, right), xticklabels=[])
    lanes.set(xlim=(left, right), xlabel="iteration (close-up)")
    whole.set_xlabel("iteration (since all workers were found healthy)")
    for axes in (whole, close, lanes):
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(out, dpi=110)


def _edges(trial: dict[str, Any], end: int) -> list[int]:
    """Return the first iteration of each phase, and the end."""
    promoted = sorted(steps["promoted"] for steps in trial["marks"].values())
    return [0, trial["slow_at"], *promoted, end]


def _iteration_time(axes: Axes, seconds: list[float]) -> None:
    half = SMOOTHED // 2
    running = [statistics.median(seconds[max(0, i - half) : i + half + 1]) for i in range(len(seconds))]
    axes.plot(seconds, ".", ms=3.5, color=BLUE, alpha=0.4, mew=0)
    axes.plot(running, lw=1.5, color=BLUE)
    # One outlier must not flatten the rest.
    axes.set(ylabel="iteration time (s)", ylim=(0, 1.5 * max(running)))


def _shade_phases(axes: Axes, edges: list[int]) -> None:
    for colour, (left, right) in zip(BACKGROUNDS, pairwise(edges), strict=True):
        axes.axvspan(left, right, color=colour, lw=0, zorder=0)


def _titles(axes: Axes, trial: dict[str, Any], edges: list[int]) -> None:
    """Label each phase with its name and median."""
    for phase, title, (left, right) in zip(PHASES, TITLES, pairwise(edges), strict=True):
        text = f"{title}\nmedian {trial['phases'][phase]['median_seconds']:.3f} s"
        axes.annotate(text, ((left + right) / 2, 0.97), ha="center", **_TEXT)


def _lanes(axes: Axes, trial: dict[str, Any], right: int) -> None:
    """Draw each slow worker's attempts as bars, with the steps as markers."""
    ranks = sorted(trial["marks"], key=lambda rank: trial["marks"][rank]["promoted"])
    for lane, rank in enumerate(reversed(ranks)):
        steps = trial["marks"][rank]
        bars = (
            (trial["slow_at"], steps["promoted"], lane + 0.14, SLOW, "straggler trains"),
            (steps["promoted"], steps["gone"], lane + 0.14, "#F2C4A5", "straggler is fenced and exits"),
            (steps["created"], steps["promoted"], lane - 0.14, CANDIDATE, "replacement starts"),
            (steps["promoted"], right, lane - 0.14, NEW, "replacement trains"),
        )
        for begin, end, height, colour, legend in bars:
            label = legend if lane == 0 else None
            axes.barh(height, end - begin, 0.26, left=begin, color=colour, label=label, lw=0)
        for step, (legend, marker) in MARKS.items():
            height = lane + (0.14 if step in ("found", "gone") else -0.14)
            axes.plot(steps[step], height, marker, label=legend if lane == 0 else None, **_MARKER)
    names = [f"worker {rank}" for rank in reversed(ranks)]
    axes.set(yticks=range(len(ranks)), yticklabels=names, ylim=(-0.45, len(ranks) - 0.55))
    axes.legend(frameon=False, ncols=4, loc="upper center", bbox_to_anchor=(0.5, -0.38), fontsize=9)
