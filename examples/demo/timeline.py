"""Draws demo.png from the traces: what each machine did in each run, on one time axis."""

from collections.abc import Sequence
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from runs import MACHINES, REPLACED, SLOW_RANK, Result

from backupsync import reasons
from backupsync.trace import Gradient
from backupsync_client.plotting.colours import PART_COLOURS
from backupsync_client.plotting.report import COLOURS

TRAINED: Final = PART_COLOURS["computing"]
DROPPED: Final = COLOURS[4]
WAITING: Final = "0.88"
MUTED: Final = "0.35"
LEGEND: Final = {"computing": TRAINED, "computing a gradient that is dropped": DROPPED, "waiting": WAITING}
ROW_HEIGHT: Final = 0.78
MARK_ROW: Final = MACHINES - 0.1
"""Just below the slow machine, which has the last row."""
FOOTNOTE: Final = "Steps are simulated by sleeps, and the detector's settings are shortened."


def draw(results: Sequence[Result]) -> Figure:
    """Draw a panel for each run, with a row for each machine."""
    figure = Figure(figsize=(10, 6), layout="constrained")
    figure.get_layout_engine().set(w_pad=0.12, h_pad=0.08)
    figure.suptitle("Six machines train the same examples, and one of them is slow", fontsize=15)
    panels = figure.subplots(len(results), sharex=True)
    for axes, result in zip(panels, results, strict=True):
        _draw_machines(axes, result)
        _label(axes, result)
        _mark_replacement(axes, result)
    longest_seconds = max(result.report.wall_seconds for result in results)
    bottom = panels[-1]
    bottom.set_xlim(0, 1.19 * longest_seconds)  # leaves room for the longest run's figures
    bottom.set_xticks([tick for tick in bottom.get_xticks() if tick <= longest_seconds])
    bottom.xaxis.set_major_formatter("{x:g} s")
    bottom.spines.bottom.set(visible=True, position=("outward", 20), bounds=(0, longest_seconds), color=MUTED)
    bottom.tick_params(axis="x", length=3, colors=MUTED)
    entries = [Patch(color=colour, label=label) for label, colour in LEGEND.items()]
    figure.legend(handles=entries, loc="outside lower center", ncols=len(entries), frameon=False)
    bottom.set_xlabel(FOOTNOTE, color=MUTED, fontsize=9)
    return figure


def _draw_machines(axes: Axes, result: Result) -> None:
    began_at = result.began_at
    gradients = [line for line in result.trace if isinstance(line, Gradient) and line.busy_seconds]
    for rank in range(MACHINES):
        row = (rank - ROW_HEIGHT / 2, ROW_HEIGHT)
        axes.broken_barh([(0, result.report.wall_seconds)], row, color=WAITING, linewidth=0)
        for outcome, colour in (("accepted", TRAINED), ("dropped", DROPPED)):
            own = [one for one in gradients if one.rank == rank and one.outcome == outcome]
            steps = [(one.at - began_at - one.busy_seconds, one.busy_seconds) for one in own]
            axes.broken_barh(steps, row, color=colour, linewidth=0, snap=False)
    axes.set_yticks([(SLOW_RANK - 1) / 2, SLOW_RANK], ["healthy", "slow"], color=MUTED)
    axes.set_ylim(MACHINES - 0.5, -0.5)
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)


def _label(axes: Axes, result: Result) -> None:
    title = axes.set_title(result.run.title, loc="left", fontsize=12, fontweight="bold", pad=5)
    description = result.run.description
    if result.run is REPLACED and result.replaced_after is None:
        description = "the slow worker was not replaced in this run"
    beside_title = {"xy": (1, 0), "xycoords": title, "xytext": (8, 0), "textcoords": "offset points"}
    axes.annotate(description, **beside_title, va="bottom", color=MUTED, fontsize=11)

    report = result.report
    at_end = {"xy": (report.wall_seconds, (MACHINES - 1) / 2), "textcoords": "offset points"}
    axes.annotate(f"{report.wall_seconds:.1f} s", **at_end, xytext=(10, 0), fontsize=19, fontweight="bold")
    axes.annotate(f"{report.final['accuracy']:.1%} accuracy", **at_end, xytext=(10, -16), color=MUTED)


def _mark_replacement(axes: Axes, result: Result) -> None:
    marks = {
        "found": (result.seconds_until(reasons.STRAGGLER_DETECTED), "right"),
        "replaced": (result.replaced_after, "left"),
    }
    for word, (seconds, side) in marks.items():
        if seconds is not None:
            axes.plot(seconds, MARK_ROW, "^", color="black", markersize=6, clip_on=False)
            offset = (-6 if side == "right" else 6, 0)
            place = {"xytext": offset, "textcoords": "offset points", "ha": side, "va": "center"}
            axes.annotate(word, (seconds, MARK_ROW), **place, annotation_clip=False)
