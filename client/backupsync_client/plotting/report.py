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
from textwrap import wrap
from typing import Final, NamedTuple, TypeVar

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.text import Text
from matplotlib.ticker import PercentFormatter
from msgspec.structs import replace

from backupsync.analysis.waiting.time_shares import PARTS
from backupsync.errors import BackupSyncError
from backupsync.report import Report
from backupsync.report.model import CurvePoint, EvaluationPoint, LoggedPoint
from backupsync.runtime.logs import printable_lines
from backupsync_client.plotting import report_panels
from backupsync_client.plotting.colours import CAUSE_COLOURS, PART_COLOURS
from backupsync_client.plotting.report_panels import PlottedRun, metric_panel

_PAUSE_FACTOR: Final = 5
"""A gap between two points counts as a pause above this multiple of the median gap."""
_COLUMNS: Final = 6
"""The columns of the figure's grid, which can be divided among one, two or three panels."""
_MISSING_GLYPH: Final = re.compile(r"Glyph (\d+) .* missing from")
"""Matches the warning that matplotlib gives for each character that its font lacks."""
_Point = TypeVar("_Point", CurvePoint, EvaluationPoint, LoggedPoint)
FORMATS: Final = ("png", "svg", "pdf")
COLOURS: Final = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
_BAR_TEXT_WIDTH: Final = 150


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
    runs = [PlottedRun(without_pauses(report), COLOURS[index]) for index, report in enumerate(reports)]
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


class Share(NamedTuple):
    """One bar of the plot "Where the time went": an activity or a slowdown, and its fraction of the time."""

    label: str
    ratio: float
    colour: str
    remedy: str = ""
    is_finding: bool = False

    @property
    def lines(self) -> list[str]:
        """The text beside this bar of the plot of where the time went: its percentage, label and any fix."""
        remedy = wrap(f"remedy: {self.remedy}", _BAR_TEXT_WIDTH) if self.remedy else []
        return [*wrap(f"{self.ratio:.0%} {self.label}", _BAR_TEXT_WIDTH), *remedy]

    @property
    def height(self) -> float:
        """The height in inches of the row that this bar and its text take in the plot."""
        return max(0.42, 0.1 + 0.16 * len(self.lines))


def shares_of(runs: Sequence[PlottedRun]) -> list[Share]:
    """Return the bars of the plot "Where the time went", for each run whose report has that analysis."""
    shares = []
    for run in runs:
        if breakdown := run.report.time_breakdown:
            name = f": {run.label}" if len(runs) > 1 else ""
            shares += [
                Share(f"{PARTS[part]}{name}", ratio, PART_COLOURS[part])
                for part, ratio in breakdown.shares().items()
                if round(ratio, 2)
            ]
            shares += [
                Share(
                    f"{finding.message}{name}",
                    finding.ratio,
                    CAUSE_COLOURS.get(finding.cause, CAUSE_COLOURS["unknown"]),
                    finding.remedy,
                    is_finding=True,
                )
                for finding in breakdown.findings
            ]
    return shares


def time_shares(axes: Axes, shares: Sequence[Share]) -> None:
    """Plot thick bars for the activities, and thin ones for the findings that explain them."""
    top = 0.0
    for share in shares:
        thickness = 0.16 if share.is_finding else 0.33
        bar = axes.barh(top + share.height / 2, share.ratio, thickness, color=share.colour)
        text = "\n".join(share.lines)
        size = 9 if share.is_finding else 10
        axes.bar_label(bar, [text], padding=5, size=size, parse_math=False, in_layout=False)
        top += share.height
    end = max([1, *(3 * share.ratio for share in shares if share.is_finding)])  # room for the text
    axes.set(title="Where the time went", xlabel="share of the training time", xlim=(0, 1.1 * end), yticks=[])
    axes.set(ylim=(top, 0), xticks=[0, 0.25, 0.5, 0.75, 1])
    axes.xaxis.set_major_formatter(PercentFormatter(1))
