"""Draws each kind of Grafana panel with matplotlib."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf, nan
from typing import Final, NamedTuple

from matplotlib.axes import Axes
from matplotlib.colors import LogNorm
from matplotlib.lines import Line2D
from matplotlib.ticker import FixedLocator, FuncFormatter, MaxNLocator

from backupsync_client.plotting.report import COLOURS, apply_style
from backupsync_dashboards.model import Panel, Unit
from backupsync_dashboards.prometheus_api import Series
from backupsync_dashboards.runner import Mark, QueryResult, TimeSpan

LONGEST_NAME: Final = 40
"""Maximum characters in a legend entry or a table cell."""
NAMED: Final = {
    "green": "#009E73", "orange": "#E69F00", "red": "#D55E00", "blue": "#0072B2", "purple": "#CC79A7",
    "yellow": "#F0E442",
}  # fmt: skip
"""Panel colours mapped to the Okabe-Ito palette, which is safe for colour blindness."""
MANY: Final = (*COLOURS[:6], "#999999", "#882255", "#44AA99", "#DDCC77", "#332288", "#117733")
INK: Final = "0.25"
LEGEND_ENTRIES: Final = 12
LEGEND_LINES: Final = 3
"""More lines would overlap the panel below."""
SHORT_SECONDS: Final = 180
INCHES_PER_COLUMN: Final = 0.53
_NOTHING: Final = 1e-9
"""Smaller counts are rounding errors of increase()."""
INCHES_PER_LETTER: Final = 0.085
"""The character width in a table's bold heading."""


def shorten(text: str) -> str:
    """Return a name, shortened in the middle if it is too long."""
    if len(text) <= LONGEST_NAME:
        return text
    return f"{text[: LONGEST_NAME // 2]}…{text[-(LONGEST_NAME // 2 - 1) :]}"


def legend_of(found: QueryResult, series: Series) -> str:
    """Return the name that Grafana would give a series."""
    if not found.query.legend:
        return ", ".join(f"{k}={v}" for k, v in series.labels.items()) or found.panel.title
    return re.sub(r"{{(\w+)}}", lambda label: series.labels.get(label[1], ""), found.query.legend)


def format_value(value: float, unit: Unit, decimals: int | None = None) -> str:
    """Format a value with its unit."""
    if unit == "s":
        return format_seconds(value)
    if unit == "percentunit":
        percent = value * 100
        return f"{percent:.0f} %" if percent >= 10 else f"{round(percent, 2):g} %"
    if unit == "bytes":
        return f"{_scaled(value)}B"
    if unit == "Bps":
        return f"{_scaled(value)}B/s"
    if unit in ("cps", "ops", "reqps"):
        return f"{_scaled(value)}/s"
    return f"{value:.{decimals}f}" if decimals is not None else f"{value:g}" if value % 1 else f"{value:.0f}"


def format_seconds(value: float) -> str:
    """Format a duration in a suitable unit."""
    for limit, scale, name in ((1, 1e-3, "ms"), (120, 1, "s"), (7200, 60, "min"), (172800, 3600, "h")):
        if abs(value) < limit:
            return f"{value / scale:.3g} {name}"
    return f"{value / 86400:.3g} d"


def _scaled(value: float) -> str:
    for limit, scale, name in ((1e3, 1, ""), (1e6, 1e3, "k"), (1e9, 1e6, "M")):
        if abs(value) < limit:
            return f"{value / scale:.3g} {name}"
    return f"{value / 1e9:.3g} G"


class Canvas(NamedTuple):
    """The axes of one panel, with the query results to draw."""

    axes: Axes
    panel: Panel
    found: Sequence[QueryResult]
    span: TimeSpan
    marks: Sequence[Mark] = ()

    def named(self) -> list[tuple[str, Series]]:
        """Return all series with their names in natural order: worker 2 before worker 10."""
        pairs = [(legend_of(found, series), series) for found in self.found for series in found.series]
        return sorted(pairs, key=lambda pair: _natural(pair[0]))

    def minutes(self, at: float) -> float:
        """Convert a Unix time to minutes since the start of the plot."""
        return (at - self.span.begin) / 60

    def colours(self, names: Sequence[str]) -> Mapping[str, str]:
        """Map each name to the colour that the panel sets for it, or to the next unused one."""
        fixed = {
            name: NAMED.get(colour, colour)
            for name in names
            for pattern, colour in self.panel.colours
            if re.fullmatch(pattern, name)
        }
        free = self._free(set(fixed.values()))
        return {name: fixed.get(name) or _of_rank(name) or next(free) for name in dict.fromkeys(names)}

    def frame(self) -> None:
        """Draw the frame and the time axis."""
        apply_style(self.axes)
        self.axes.set_xlim(0, self.minutes(self.span.end))
        seconds = self.span.end - self.span.begin
        short = seconds < SHORT_SECONDS
        # Round numbers of seconds are not round numbers of minutes.
        ticks = [at / 60 for at in MaxNLocator(6).tick_values(0, seconds) if 0 <= at <= seconds]
        self.axes.xaxis.set_major_locator(FixedLocator(ticks) if short else MaxNLocator(8, integer=True))
        self.axes.xaxis.set_major_formatter(lambda x, _: f"{60 * x:.0f} s" if short else f"{x:g} min")
        self.axes.tick_params(labelsize=8, colors=INK)

    def finish(self, entries: int) -> None:
        """Set the unit and limits of the y axis, and draw the legend."""
        axes, panel = self.axes, self.panel
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: format_value(value, panel.unit)))
        axes.yaxis.set_major_locator(MaxNLocator(5, integer=panel.decimals == 0))
        low, high = axes.get_ylim()
        if panel.low is not None:
            low = panel.low
        axes.set_ylim(low, panel.high or high + (high - low) * 0.05)
        self.legend(entries + self.draw_marks())

    def draw_marks(self) -> int:
        """Draw a vertical line for each mark, and return the number of legend entries that they add."""
        titles: set[str] = set()
        for mark in self.marks:
            title = mark.annotation.title.lower()
            label = None if title in titles else title
            colour = NAMED[mark.annotation.colour]
            self.axes.axvline(self.minutes(mark.at), color=colour, label=label, linewidth=1, linestyle="--")
            titles.add(title)
        return len(titles)

    def legend(self, entries: int) -> None:
        """Draw the legend below the time axis, in as many columns as fit."""
        if not 0 < entries <= LEGEND_ENTRIES:
            return
        handles, names = self.axes.get_legend_handles_labels()
        names = [shorten(name) for name in names]
        fitting = INCHES_PER_COLUMN * self.panel.width / (0.058 * max(map(len, names)) + 0.5)
        columns = max(1, min(entries, int(fitting)))
        most = LEGEND_LINES * columns
        if len(names) > most:
            names = [*names[: most - 1], f"and {len(names) - most + 1} more"]
            handles = [*handles[: most - 1], Line2D([], [], alpha=0)]
        self.axes.legend(
            handles, names,
            loc="upper center", bbox_to_anchor=(0.5, -0.15), ncols=columns,
            frameon=False, fontsize=7.5, handlelength=1.4, columnspacing=1.2, labelcolor=INK,
            borderaxespad=0,
        )  # fmt: skip

    def show_empty(self) -> None:
        """Show why the panel is empty."""
        why = next((found.query.optional for found in self.found if found.query.optional), "no data")
        why = self.panel.empty_text or why
        self.axes.text(
            0.5, 0.5, why, ha="center", va="center", fontsize=9, color="0.55", transform=self.axes.transAxes
        )
        self.axes.set_yticks([])

    @staticmethod
    def _free(taken: set[str]) -> Iterator[str]:
        while True:
            yield from (colour for colour in MANY if colour not in taken)


def _of_rank(name: str) -> str | None:
    """Return a rank's colour, which is the same in every panel and for every attempt."""
    found = re.search(r"\b(?:rank|worker) (\d+)", name)
    return MANY[int(found[1]) % len(MANY)] if found else None


def _natural(text: str) -> list[tuple[int, str]]:
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", text)]


def draw(canvas: Canvas) -> None:
    """Draw a panel."""
    canvas.axes.set_title(canvas.panel.title, fontsize=9.5, loc="left", color=INK, fontweight="bold")
    _KINDS[canvas.panel.kind](canvas)


def _lines(canvas: Canvas) -> None:
    canvas.frame()
    named = canvas.named()
    if all(found.constant for found in canvas.found if found.series):
        return canvas.show_empty()
    colours = canvas.colours([name for name, _ in named])
    for name, series in named:
        times, values = zip(*((canvas.minutes(at), value) for at, value in series.points), strict=True)
        dashes = (0, (5, 4)) if name in canvas.panel.dashed else (0, (1, 1)) if _later(name) else "solid"
        canvas.axes.plot(times, values, color=colours[name], label=name, linewidth=1.5, linestyle=dashes)
    return canvas.finish(len(colours))


def _later(name: str) -> bool:
    """Return whether this is an even attempt, which is dotted to distinguish it from the previous one."""
    found = re.search(r"worker \d+-(\d+)$", name)
    return found is not None and int(found[1]) % 2 == 0


def _area(canvas: Canvas) -> None:
    """Stack the series over the union of their timestamps."""
    canvas.frame()
    named = canvas.named()
    if not named:
        return canvas.show_empty()
    moments = sorted({at for _, series in named for at, _ in series.points})
    rows = [[values.get(at, 0.0) for at in moments] for values in (dict(s.points) for _, s in named)]
    names = [name for name, _ in named]
    colours = [canvas.colours(names)[name] for name in names]
    times = [canvas.minutes(at) for at in moments]
    canvas.axes.stackplot(times, rows, labels=names, colors=colours, alpha=0.8, linewidth=0)
    return canvas.finish(len(names))


def _number(canvas: Canvas) -> None:
    axes, panel = canvas.axes, canvas.panel
    axes.set_axis_off()
    (found,) = canvas.found
    shown, colour = "-", INK
    if found.series:
        series = found.series[-1]
        named = bool(found.query.legend)
        shown = legend_of(found, series) if named else format_value(series.last, panel.unit, panel.decimals)
        reached = [step.colour for step in panel.steps if series.last >= step.value]
        colour = NAMED[[*(["red"] if panel.steps else ["blue"]), *reached][-1]]
        for value, text, state_colour in panel.states:
            if series.last == float(value):
                shown = text
                colour = NAMED.get(state_colour, state_colour)
    axes.text(0.0, 0.35, shown, va="center", fontsize=17, color=colour, transform=axes.transAxes)


def _table(canvas: Canvas) -> None:
    """One row for each set of labels, as Grafana merges them."""
    canvas.axes.set_axis_off()
    columns = canvas.panel.columns
    rows = _merged(canvas)
    if not rows:
        return canvas.show_empty()
    cells = [[shorten(row.get(field, "-")) for field, _, __ in columns] for row in rows]
    heads = [heading for _, heading, __ in columns]
    table = canvas.axes.table(
        cells, colLabels=heads, loc="upper center", edges="horizontal", cellLoc="center",
        colWidths=_shares(canvas, [heads, *cells]),
    )  # fmt: skip
    table.auto_set_font_size(False)
    table.set_fontsize(9)
    table.scale(1, 1.3)
    for (row, _), cell in table.get_celld().items():
        cell.set_edgecolor("0.85")
        cell.set_text_props(color=INK, weight="bold" if row == 0 else "normal")
    return None


def _shares(canvas: Canvas, rows: Sequence[Sequence[str]]) -> list[float]:
    """Return each column's share of the table width, based on its longest text."""
    wide = canvas.axes.get_window_extent().width / canvas.axes.figure.dpi
    needed = [INCHES_PER_LETTER * max(map(len, texts)) for texts in zip(*rows, strict=True)]
    spare = max(0.0, wide - sum(needed)) / len(needed)
    whole = sum(needed) + spare * len(needed)
    return [(inches + spare) / whole for inches in needed]


def _merged(canvas: Canvas) -> list[dict[str, str]]:
    """Return a table's rows, keyed by the labels that all queries share."""
    units = {field: unit or "none" for field, _, unit in canvas.panel.columns}
    answers = {chr(ord("A") + place): found.series for place, found in enumerate(canvas.found)}
    labels = [field for field in units if field not in answers]
    shared = [
        field for field in labels if all(field in s.labels for found in answers.values() for s in found)
    ]
    rows: dict[tuple[str, ...], dict[str, str]] = {}
    for letter, found in answers.items():
        for series in found:
            row = rows.setdefault(tuple(series.labels[field] for field in shared), {})
            row.update({field: series.labels[field] for field in labels if field in series.labels})
            row[letter] = format_value(series.last, units.get(letter, "none"))
    return [rows[key] for key in sorted(rows)]


def _heatmap(canvas: Canvas) -> None:
    """Draw counts per bucket over time. Prometheus's buckets are cumulative."""
    canvas.frame()
    buckets = sorted((float(s.labels["le"]), dict(s.points)) for found in canvas.found for s in found.series)
    moments = sorted({at for _, points in buckets for at in points})
    below, rows = dict.fromkeys(moments, 0.0), []
    for bound, points in buckets:
        rows.append((bound, [points.get(at, 0.0) - below[at] for at in moments]))
        below |= points
    used = [place for place, (_, counts) in enumerate(rows) if max(counts, default=0) > _NOTHING]
    if not used:
        return canvas.show_empty()
    shown = rows[max(0, used[0] - 1) : used[-1] + 2]
    counts = [[count if count > _NOTHING else nan for count in row] for _, row in shown]
    times = [canvas.minutes(at) for at in moments]
    places = range(len(shown))
    canvas.axes.pcolormesh(times, places, counts, cmap="YlOrRd", shading="nearest", norm=LogNorm())
    names = [f"≤ {format_seconds(bound)}" if bound < inf else "longer" for bound, _ in shown]
    canvas.axes.set_yticks(places, names)
    canvas.axes.grid(visible=False)
    return None


def _timeline(canvas: Canvas) -> None:
    """A bar for every series, coloured by its state, in the order of the queries."""
    canvas.frame()
    named = [(legend_of(found, series), series) for found in canvas.found for series in found.series]
    if not named:
        return canvas.show_empty()
    axes, states = canvas.axes, canvas.panel.states
    colours = {float(value): NAMED.get(colour, colour) for value, _, colour in states}
    width = canvas.span.step / 60
    for place, (_, series) in enumerate(named):
        bars = [(canvas.minutes(at), width) for at, _ in series.points]
        axes.broken_barh(
            bars,
            (place - 0.08, 0.44),
            facecolors=[colours.get(v, INK) for _, v in series.points],
            antialiased=False,
        )
    # Names go above the bars, because pod names do not fit next to the axes.
    for place, (name, _) in enumerate(named):
        axes.text(
            0.01, place - 0.12, name, transform=axes.get_yaxis_transform(), fontsize=8, color=INK, va="bottom"
        )
    axes.set_yticks([])
    axes.set_ylim(len(named) - 0.5, -0.6)
    axes.grid(visible=False)
    for _, text, colour in states:
        axes.plot([], [], color=NAMED.get(colour, colour), linewidth=6, label=text)
    return canvas.legend(len(states))


_KINDS: Final[Mapping[str, Callable[[Canvas], None]]] = {
    "lines": _lines,
    "bars": _area,
    "area": _area,
    "number": _number,
    "table": _table,
    "heatmap": _heatmap,
    "timeline": _timeline,
}
