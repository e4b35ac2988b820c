"""The figure of `backupsync plot`, which compares run reports, and the style shared by all plots.

The colours are Okabe and Ito's colour-blind-safe palette.
"""

import math
import re
import warnings
from collections.abc import Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final, TypeVar

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.text import Text
from msgspec.structs import replace

from backupsync.errors import BackupSyncError
from backupsync.report import Report
from backupsync.report.model import CurvePoint, EvaluationPoint, LoggedPoint
from backupsync.runtime.logs import printable_lines
from backupsync_client.plotting import report_panels
from backupsync_client.plotting.report_panels import metric_panel
from backupsync_client.plotting.waiting_panel import shares_of, time_shares

_PAUSE_FACTOR: Final = 5
"""A gap between two points counts as a pause above this multiple of the median gap."""
_COLUMNS: Final = 6
"""The columns of the figure's grid, which can be divided among one, two or three panels."""
_MISSING_GLYPH: Final = re.compile(r"Glyph (\d+) .* missing from")
"""Matches the warning that matplotlib gives for each character that its font lacks."""
_Point = TypeVar("_Point", CurvePoint, EvaluationPoint, LoggedPoint)
FORMATS: Final = ("png", "svg", "pdf")
COLOURS: Final = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")


def without_pauses(report: Report) -> Report:
    """Cut the time between stops and resumes, taken to be the unusually long gaps, from the report."""
    gaps = [(b.wall_seconds - a.wall_seconds, a.wall_seconds) for a, b in pairwise(report.curve)]
    if not report.resumes or not gaps:
        return report
    usual = median(length for length, _ in gaps)
    longest = sorted(gaps, reverse=True)[: report.resumes]
    pauses = [(begin + usual, length - usual) for length, begin in longest if length > _PAUSE_FACTOR * usual]

    def closed(wall_seconds: float) -> float:
        return wall_seconds - sum(min(max(0.0, wall_seconds - begin), length) for begin, length in pauses)

    def moved(points: Sequence[_Point]) -> list[_Point]:
        return [replace(point, wall_seconds=closed(point.wall_seconds)) for point in points]

    return replace(
        report,
        wall_seconds=closed(report.wall_seconds),
        curve=moved(report.curve),
        evaluations=moved(report.evaluations),
        logged=moved(report.logged),
    )


class PlotError(BackupSyncError):
    """A plot cannot be drawn or saved."""


def plot(reports: Sequence[Report], out: Path, names: Sequence[str] = ()) -> str:
    """Save the figure of `draw`, and return the characters that its font lacks. Raises PlotError."""
    if not reports:
        raise PlotError("no reports to plot; name at least one")
    if len(reports) > len(COLOURS):
        raise PlotError(f"{len(reports)} reports are too many for one plot; name at most {len(COLOURS)}")
    check_format(out)
    return save_figure(draw(reports, names), out)


def save_figure(figure: Figure, out: Path) -> str:
    """Save the figure, and return the characters that its font lacks. Raises PlotError."""
    check_format(out)
    for text in figure.findobj(Text):
        text.set_text(printable_lines(text.get_text()))
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", _MISSING_GLYPH.pattern)
            figure.savefig(out, dpi=110)
    except OSError as error:
        raise PlotError(f"{out}: cannot be written: {error}") from error
    missing = []
    for warning in caught:
        if glyph := _MISSING_GLYPH.match(str(warning.message)):
            missing.append(chr(int(glyph[1])))
        else:
            warnings.showwarning(warning.message, warning.category, warning.filename, warning.lineno)
    return "".join(dict.fromkeys(missing))


def check_format(out: Path) -> None:
    """Raise PlotError for an unsupported file extension."""
    if out.suffix.lstrip(".") not in FORMATS:
        raise PlotError(f"{out}: the file name must end in one of {', '.join('.' + f for f in FORMATS)}")


def draw(reports: Sequence[Report], names: Sequence[str] = ()) -> Figure:
    """Draw the reports, with an extra panel for each metric in `names`, without pyplot's global state."""
    runs = [
        report_panels.PlottedRun(without_pauses(report), COLOURS[index])
        for index, report in enumerate(reports)
    ]
    shares = shares_of(runs)
    extra: list[report_panels.Panel] = [partial(metric_panel, name=name) for name in names]
    if any(run.balances for run in runs):
        extra.append(report_panels.batch_sizes)
    extra_rows = math.ceil(len(extra) / 3)
    heights = [4.5, 4.5] + [3.0] * extra_rows  # in inches
    if shares:
        heights.append(0.6 + 1.2 * sum(share.height for share in shares))
    figure = Figure(figsize=(17, sum(heights)), layout="constrained")
    grid = figure.add_gridspec(len(heights), _COLUMNS, height_ratios=heights)
    standard = report_panels.DDP_PANELS if all(report.ddp for report in reports) else report_panels.PANELS
    drawn = [*standard, *extra]
    for index, panel in enumerate(drawn):
        row, column = divmod(index, 3)
        span = _COLUMNS // min(3, len(drawn) - 3 * row)  # the panels of the last row fill it
        axes = figure.add_subplot(grid[row, column * span : (column + 1) * span])
        apply_style(axes)
        panel(axes, runs)
    if shares:
        axes = figure.add_subplot(grid[-1, :])
        apply_style(axes)
        time_shares(axes, shares)
    handles = [Patch(color=run.colour, label=run.label) for run in runs]
    legend = figure.legend(
        handles=handles, loc="outside upper center", ncols=min(len(runs), 4), frameon=False
    )
    for label in legend.get_texts():
        label.set_parse_math(False)  # it may have a file's name
    return figure


def apply_style(axes: Axes) -> None:
    """Apply the common plot style."""
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(visible=True, alpha=0.25, linewidth=0.6)
    axes.set_axisbelow(True)
