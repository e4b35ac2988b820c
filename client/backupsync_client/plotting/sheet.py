"""One sheet: iteration time, k-th arrival, accepted and dropped, loss, evaluation, and the main figures.

Colours are Okabe and Ito's, which stay apart under every common colour blindness; a run keeps its colour in
all of them.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from matplotlib.axes import Axes
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from backupsync.errors import BackupSyncError
from backupsync.report import Report
from backupsync_client.plotting import panels
from backupsync_client.plotting.pauses import without_pauses
from backupsync_client.plotting.series import series

FORMATS: Final = ("png", "svg", "pdf")
COLOURS: Final = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")


class PlotError(BackupSyncError):
    """A picture that cannot be drawn."""


def plot(reports: Sequence[Report], out: Path, names: Sequence[str] = ()) -> None:
    """Draw the reports side by side into `out` (png, svg or pdf). Raises PlotError."""
    if not reports:
        raise PlotError("no reports: name at least one report to plot")
    if len(reports) > len(COLOURS):
        raise PlotError(f"{len(reports)} reports are too many for one sheet: name at most {len(COLOURS)}")
    check(out)
    write(draw(reports, names), out)


def write(figure: Figure, out: Path) -> None:
    """Write the figure to `out`, in the format of its ending. Raises PlotError."""
    check(out)
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(out, dpi=110)
    except OSError as error:
        raise PlotError(f"{out}: cannot be written: {error}") from error


def check(out: Path) -> None:
    """Refuse a file that no picture can be written to, before the work is done. Raises PlotError."""
    if out.suffix.lstrip(".") not in FORMATS:
        raise PlotError(f"{out}: must end in one of {', '.join('.' + f for f in FORMATS)}")


def draw(reports: Sequence[Report], names: Sequence[str] = ()) -> Figure:
    """Return the sheet as a figure of its own, apart from pyplot's global state; `names`: series below."""
    heights = [4.5, 4.5] + [3.0] * -(-len(names) // 3)
    figure = Figure(figsize=(17, sum(heights)), layout="constrained")
    FigureCanvasAgg(figure)
    grid = figure.add_gridspec(len(heights), 3, height_ratios=heights)
    runs = [
        panels.DrawnReport(without_pauses(report), COLOURS[index]) for index, report in enumerate(reports)
    ]
    drawn: list[panels.Panel] = [*panels.ALL, *(partial(series, name=name) for name in names)]
    for index, panel in enumerate(drawn):
        axes = figure.add_subplot(grid[index])
        dress(axes)
        panel(axes, runs)
    handles = [panels.swatch(run) for run in runs]
    figure.legend(handles=handles, loc="outside upper center", ncols=min(len(runs), 4), frameon=False)
    return figure


def dress(axes: Axes) -> None:
    """Give axes the looks of all our pictures."""
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(visible=True, alpha=0.25, linewidth=0.6)
    axes.set_axisbelow(True)
