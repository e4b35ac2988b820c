"""The panel of the report plot that shows where the training time went."""

from collections.abc import Sequence
from textwrap import wrap
from typing import Final, NamedTuple

from matplotlib.axes import Axes
from matplotlib.ticker import PercentFormatter

from backupsync.analysis.waiting.time_shares import PARTS
from backupsync_client.plotting.colours import CAUSE_COLOURS, PART_COLOURS
from backupsync_client.plotting.report_panels import PlottedRun

_COLUMNS: Final = 150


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
        remedy = wrap(f"remedy: {self.remedy}", _COLUMNS) if self.remedy else []
        return [*wrap(f"{self.ratio:.0%} {self.label}", _COLUMNS), *remedy]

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
