"""Builds each kind of panel with the Grafana Foundation SDK."""

from collections.abc import Callable, Mapping
from string import ascii_uppercase
from typing import Any, Final

from grafana_foundation_sdk.builders import common, dashboard, heatmap, stat, statetimeline, table, timeseries
from grafana_foundation_sdk.models import common as common_models
from grafana_foundation_sdk.models import dashboard as models
from grafana_foundation_sdk.models import heatmap as heatmap_models

from backupsync_dashboards.model import BLUE, GREY, RED, Panel, Threshold

Builder = Any
"""The SDK's panel builders share their methods but have no common type."""


def panel_builder(spec: Panel) -> Builder:
    """Return a panel's builder with everything set except its queries and position."""
    builder = _KINDS[spec.kind](spec)
    if spec.kind in ("lines", "area", "bars"):
        # Series with the same name have the same colour in every panel.
        by_name = models.FieldColorModeId.PALETTE_CLASSIC_BY_NAME
        builder.color_scheme(dashboard.FieldColor().mode(by_name))
    if spec.decimals is not None:
        builder.decimals(spec.decimals)
    if spec.steps or spec.kind in (
        "number",
        "table",
    ):  # Grafana's default thresholds turn values from 80 on red
        scheme = dashboard.FieldColor().mode(models.FieldColorModeId.THRESHOLDS)
        builder.thresholds(_thresholds(spec.steps)).color_scheme(scheme)
    if spec.empty_text:
        builder.no_value(spec.empty_text)
    if spec.states:
        builder.mappings([_state(*state) for state in spec.states])
    for pattern, colour in spec.colours:
        fixed = _value("color", {"mode": "fixed", "fixedColor": colour})
        builder.override_by_regexp(f"/^({pattern})$/", [fixed])
    for name in spec.dashed:
        builder.override_by_name(name, _DASHED)
    return builder


def _lines(spec: Panel) -> timeseries.Panel:
    filled = spec.kind in ("area", "bars")
    builder = (
        timeseries.Panel()
        .fill_opacity(45 if filled else 4)
        .line_width(1 if filled else 2)
        .show_points(common_models.VisibilityMode.AUTO)
        .span_nulls(False)
        .tooltip(
            common.VizTooltipOptions()
            .mode(common_models.TooltipDisplayMode.MULTI)
            .sort(common_models.SortOrder.DESCENDING)
        )
        .legend(
            common.VizLegendOptions()
            .display_mode(common_models.LegendDisplayMode.LIST)
            .placement(common_models.LegendPlacement.BOTTOM)
            .show_legend(True)
        )
    )
    if spec.kind == "bars":
        builder.draw_style(common_models.GraphDrawStyle.BARS)
    if filled:
        builder.stacking(common.StackingConfig().mode(common_models.StackingMode.NORMAL))
    if spec.low is not None:
        builder.min(spec.low)
    if spec.high is not None:
        builder.max(spec.high)
    return builder


def _number(spec: Panel) -> stat.Panel:
    """Build a stat panel. If the series has a legend, it shows the legend instead of the value."""
    named = any(query.legend for query in spec.queries)
    return (
        stat.Panel()
        .reduce_options(common.ReduceDataOptions().calcs(["lastNotNull"]))
        .graph_mode(common_models.BigValueGraphMode.NONE)
        .color_mode(common_models.BigValueColorMode.VALUE)
        .text_mode(common_models.BigValueTextMode.NAME if named else common_models.BigValueTextMode.VALUE)
        .no_value("-")
    )


def _table(spec: Panel) -> table.Panel:
    """One row per series: queries are merged by their labels."""
    letters = ascii_uppercase[: len(spec.queries)]
    # Grafana calls the value of query A `Value #A`.
    fields = [f"Value #{field}" if field in letters else field for field, _, __ in spec.columns]
    hidden = {f"Value #{letter}" for letter in letters} - set(fields)
    organized = {
        "excludeByName": {"Time": True} | dict.fromkeys(sorted(hidden), True),
        "indexByName": {field: place for place, field in enumerate(fields)},
        "renameByName": {
            field: heading for field, (_, heading, __) in zip(fields, spec.columns, strict=True)
        },
    }
    builder = (
        table.Panel()
        .with_transformation(models.DataTransformerConfig(id_val="merge", options={}))
        .with_transformation(models.DataTransformerConfig(id_val="organize", options=organized))
    )
    for field, heading, unit in spec.columns:
        if field not in letters:
            # With any other unit, Grafana turns the name "007" into the number 7, also in links.
            builder.override_by_name(heading, [_value("unit", "string")])
        elif unit is not None:
            builder.override_by_name(heading, [_value("unit", unit)])
    for heading, link in spec.column_links:
        builder.override_by_name(heading, [_value("links", [{"title": link.title, "url": link.url}])])
    return builder


def _heatmap(_: Panel) -> heatmap.Panel:
    mode = heatmap_models.HeatmapColorMode.SCHEME
    return (
        heatmap.Panel()
        .calculate(False)
        .cell_gap(1)
        .color(heatmap.HeatmapColorOptions().mode(mode).scheme("Oranges").steps(64))
        .y_axis(heatmap.YAxisConfig().unit("s"))
        .filter_values(heatmap.FilterValueRange().le(1e-9))
    )


def _timeline(_: Panel) -> statetimeline.Panel:
    never = common_models.VisibilityMode.NEVER
    # In the mode "thresholds", Grafana would merge the values by threshold and ignore the states' colours.
    fixed = dashboard.FieldColor().mode(models.FieldColorModeId.FIXED).fixed_color(GREY)
    return (
        statetimeline.Panel()
        .color_scheme(fixed)
        .show_value(never)
        .row_height(0.8)
        .merge_values(True)
        .fill_opacity(80)
    )


_KINDS: Final[Mapping[str, Callable[[Panel], Builder]]] = {
    "lines": _lines,
    "area": _lines,
    "bars": _lines,
    "number": _number,
    "table": _table,
    "heatmap": _heatmap,
    "timeline": _timeline,
}


def _thresholds(steps: tuple[Threshold, ...]) -> dashboard.ThresholdsConfig:
    """Grafana's first step has no value: it colours everything below the second."""
    known = [models.Threshold(value=step.value, color=step.colour) for step in steps]
    base = models.Threshold(value=None, color=RED if steps else BLUE)
    return dashboard.ThresholdsConfig().steps([base, *known])


def _state(value: str, text: str, colour: str) -> models.ValueMap:
    return models.ValueMap(options={value: models.ValueMappingResult(text=text, color=colour)})


def _value(name: str, value: object) -> models.DynamicConfigValue:
    return models.DynamicConfigValue(id_val=name, value=value)


_DASHED: Final = [
    _value("custom.lineStyle", {"fill": "dash", "dash": [8, 8]}),
    _value("custom.lineWidth", 1),
    _value("custom.fillOpacity", 0),
]
