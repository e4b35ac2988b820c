"""The picture of a comparison of straggler rules: mistakes against delay, where they fall, what is saved."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from backupsync_client.plotting.sheet import COLOURS, dress, write

if TYPE_CHECKING:
    from backupsync_client.simulate import Comparison, Line

REFERENCES: Final = ("oracle", "none")
"""Rules that nobody can have: they stand in the pictures as bounds."""
GOAL: Final = 0.2
"""False steps per 10,000 worker-iterations that our rule must stay within."""
WORTH: Final = 0.005
"""Share of the time below which there is nothing to save."""


def plot(told: "Comparison", out: Path) -> None:
    """Draw the comparison into `out` (png, svg or pdf). Raises PlotError."""
    write(draw(told), out)


def draw(told: "Comparison") -> Figure:
    """Return the sheet as a figure of its own."""
    figure = Figure(figsize=(16, 6), layout="constrained")
    FigureCanvasAgg(figure)
    axes = figure.subplots(1, 3, width_ratios=[1.1, 1.1, 1.0])
    rules = [line for line in told.totals if line.rule not in REFERENCES]
    colours = {line.rule: COLOURS[at % len(COLOURS)] for at, line in enumerate(rules)}
    for one in axes:
        dress(one)
    _trade(axes[0], rules, colours)
    _where(axes[1], told, colours)
    _saved(axes[2], told, colours)
    return figure


def _trade(axes: Axes, rules: Sequence["Line"], colours: dict[str, str]) -> None:
    """Mistakes against delay: the lower left is where a rule wants to be."""
    for line in rules:
        if line.delay_windows_median is None:
            continue
        x, y = line.delay_windows_median, line.false_per_10000
        axes.plot(x, y, "o", color=colours[line.rule], markersize=10)
        share = f"{line.found}/{line.stragglers}"
        axes.annotate(f"{line.rule} ({share})", (x, y), xytext=(8, 5), textcoords="offset points", fontsize=9)
    axes.axhline(GOAL, color="0.4", linewidth=1, linestyle="--")
    axes.annotate("goal", (1, GOAL), xycoords=("axes fraction", "data"), xytext=(-4, 3),
                  textcoords="offset points", ha="right", color="0.4", fontsize=9)  # fmt: skip
    axes.set_yscale("symlog", linthresh=0.1, linscale=0.5)
    axes.set_ylim(-0.03, 2 * max(GOAL, *(line.false_per_10000 for line in rules)))
    delays = [line.delay_windows_median for line in rules if line.delay_windows_median is not None]
    axes.set_xlim(0, 1.4 * max(delays, default=1))
    axes.set(
        title="False steps against delay (stragglers found / all)",
        xlabel="windows from onset to detection, median",
        ylabel="false steps per 10,000 worker-iterations",
    )


def _where(axes: Axes, told: "Comparison", colours: dict[str, str]) -> None:
    """False steps by scenario."""
    names = list(told.scenarios)
    cells = {(line.scenario, line.rule): line.false_per_10000 for line in told.lines}
    height = 0.8 / len(colours)
    for at, (rule, colour) in enumerate(colours.items()):
        places = [index + (at - (len(colours) - 1) / 2) * height for index in range(len(names))]
        axes.barh(places, [cells[name, rule] for name in names], height, color=colour, label=rule)
    axes.set_yticks(range(len(names)), names)
    axes.invert_yaxis()
    axes.set(title="False steps by scenario", xlabel="per 10,000 worker-iterations")
    axes.legend(loc="lower right", frameon=False, fontsize=9)


def _saved(axes: Axes, told: "Comparison", colours: dict[str, str]) -> None:
    """Time saved of what knowing all would have saved, where that is worth speaking of."""
    cells = {(line.scenario, line.rule): line.saved for line in told.lines}
    names = [name for name in told.scenarios if cells.get((name, "oracle"), 0.0) > WORTH]
    height = 0.8 / len(colours)
    for at, (rule, colour) in enumerate(colours.items()):
        places = [index + (at - (len(colours) - 1) / 2) * height for index in range(len(names))]
        shares = [100 * cells[name, rule] / cells[name, "oracle"] for name in names]
        axes.barh(places, shares, height, color=colour)
    axes.axvline(100, color="0.15", linewidth=1.2)
    axes.set_yticks(range(len(names)), [f"{n}\n({cells[n, 'oracle']:.1%})" for n in names])
    axes.invert_yaxis()
    axes.set(title="Time saved of what could be saved", xlabel="%")
