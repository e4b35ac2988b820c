"""Data classes that describe a dashboard independently of Grafana: rows, panels and queries."""

from dataclasses import dataclass
from typing import Final, Literal

Kind = Literal["lines", "bars", "area", "number", "table", "heatmap", "timeline"]
"""How a panel is drawn. `area` and `bars` are stacked."""

Unit = Literal["s", "percentunit", "short", "cps", "ops", "reqps", "Bps", "bytes", "none", "dateTimeAsIso"]
"""Grafana's unit ids."""

WIDTH: Final = 24
"""Columns of Grafana's grid."""


@dataclass(frozen=True, kw_only=True)
class Query:
    """One PromQL query of a panel.

    `legend` names its series, with labels in double braces. `optional` explains why a healthy job may have no
    such series; if it is empty, the series must exist.
    """

    expr: str
    legend: str = ""
    optional: str = ""


@dataclass(frozen=True, kw_only=True)
class Threshold:
    """A threshold: the panel uses this colour from `value` upwards."""

    value: float
    colour: str


@dataclass(frozen=True, kw_only=True)
class Link:
    """A link to another dashboard. Grafana fills in the variables of its URL."""

    title: str
    url: str


@dataclass(frozen=True, kw_only=True)
class Panel:
    """One panel, its queries and how they are drawn."""

    title: str
    description: str
    unit: Unit
    queries: tuple[Query, ...]
    kind: Kind = "lines"
    width: int = 12
    height: int = 8
    low: float | None = 0
    high: float | None = None
    decimals: int | None = None
    steps: tuple[Threshold, ...] = ()
    dashed: tuple[str, ...] = ()
    """Names of series that show a limit or an expected value, not a measurement."""
    colours: tuple[tuple[str, str], ...] = ()
    """Pairs of a series name pattern and a colour."""
    columns: tuple[tuple[str, str, Unit | None], ...] = ()
    """A table's columns: (field, heading, unit)."""
    column_links: tuple[tuple[str, Link], ...] = ()
    """Pairs of a column's heading and the link that its cells open."""
    states: tuple[tuple[str, str, str], ...] = ()
    """(value, text, colour)."""
    empty_text: str = ""
    """Replaces Grafana's "No data" in a panel that is empty for a healthy job."""


@dataclass(frozen=True, kw_only=True)
class PanelRow:
    """A heading and the panels below it."""

    title: str
    panels: tuple[Panel, ...]
    collapsed: bool = True


@dataclass(frozen=True, kw_only=True)
class Variable:
    """A dashboard variable that selects among the values of a label."""

    name: str
    title: str
    query: str
    multiple: bool = False


@dataclass(frozen=True, kw_only=True)
class Annotation:
    """A query whose series are drawn as marks on the time axis."""

    name: str
    expr: str
    title: str
    text: str
    step: str
    colour: str


@dataclass(frozen=True, kw_only=True)
class Dashboard:
    """A whole dashboard."""

    uid: str
    title: str
    description: str
    variables: tuple[Variable, ...]
    rows: tuple[PanelRow, ...]
    link: Link
    annotations: tuple[Annotation, ...] = ()
    since: str = "now-1h"

    @property
    def panels(self) -> tuple[Panel, ...]:
        """Every panel, in order."""
        return tuple(panel for row in self.rows for panel in row.panels)


GREEN, ORANGE, RED, BLUE, PURPLE, GREY, YELLOW = (
    "green", "orange", "red", "blue", "purple", "#8e8e8e", "yellow",
)  # fmt: skip
