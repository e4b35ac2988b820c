"""Converts a dashboard to Grafana's JSON with the Grafana Foundation SDK.

It uses the classic schema, which every Grafana since version 9 can load from a ConfigMap.
"""

import json
import warnings
from itertools import count
from string import ascii_uppercase
from typing import Final

with warnings.catch_warnings():
    warnings.filterwarnings("ignore", "Prefer using dashboardv2", DeprecationWarning)
    from grafana_foundation_sdk.builders import dashboard, prometheus
    from grafana_foundation_sdk.cog.encoder import JSONEncoder
    from grafana_foundation_sdk.models import common
    from grafana_foundation_sdk.models import dashboard as models
    from grafana_foundation_sdk.models import prometheus as prometheus_models

    from backupsync_dashboards.grafana_panels import Builder, panel_builder

from backupsync_dashboards.model import Annotation, Dashboard, Link, Panel, Query, Variable

SOURCE: Final = common.DataSourceRef(type_val="prometheus", uid="${datasource}")
REFRESH: Final = "10s"
TAG: Final = "backupsync"


def to_json(spec: Dashboard) -> str:
    """Return the dashboard's JSON, as it is committed."""
    return json.dumps(_built(spec), cls=JSONEncoder, indent=1, sort_keys=True) + "\n"


def _built(spec: Dashboard) -> models.Dashboard:
    builder = (
        dashboard.Dashboard(spec.title)
        .uid(spec.uid)
        .description(spec.description)
        .tags([TAG])
        .time(spec.since, "now")
        .refresh(REFRESH)
        .timezone("browser")
        .editable()
        .tooltip(models.DashboardCursorSync.CROSSHAIR)
        .with_variable(dashboard.DatasourceVariable("datasource").label("Data source").type("prometheus"))
        .link(_link(spec.link))
    )
    for variable in spec.variables:
        builder.with_variable(_variable(variable))
    for annotation in spec.annotations:
        builder.annotation(_annotation(annotation))
    numbers = count(1)
    for row in spec.rows:
        heading = dashboard.Row(row.title).id(next(numbers))
        panels = [_panel(panel, next(numbers)) for panel in row.panels]
        # Grafana keeps a collapsed row's panels inside the row, and an open row's panels after it.
        if row.collapsed:
            for panel in panels:
                heading.with_panel(panel)
            builder.with_row(heading)
        else:
            builder.with_row(heading)
            for panel in panels:
                builder.with_panel(panel)
    return builder.build()


def _link(spec: Link) -> dashboard.DashboardLink:
    return (
        dashboard.DashboardLink(spec.title)
        .type(models.DashboardLinkType.LINK)
        .icon("dashboard")
        .url(spec.url)
        .keep_time(True)
    )


def _variable(spec: Variable) -> dashboard.QueryVariable:
    builder = (
        dashboard.QueryVariable(spec.name)
        .label(spec.title)
        .datasource(SOURCE)
        .query(spec.query)
        .refresh(models.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(models.VariableSort.ALPHABETICAL_ASC)
    )
    return builder.multi(True).include_all(True).all_value(".+") if spec.multiple else builder


def _annotation(spec: Annotation) -> dashboard.AnnotationQuery:
    return (
        dashboard.AnnotationQuery()
        .name(spec.name)
        .datasource(SOURCE)
        .enable(True)
        .icon_color(spec.colour)
        .expr(spec.expr)
        .step(spec.step)
        .title_format(spec.title)
        .text_format(spec.text)
    )


def _panel(spec: Panel, number: int) -> Builder:
    builder = (
        panel_builder(spec).id(number).title(spec.title).description(spec.description).datasource(SOURCE)
    )
    builder.span(spec.width).height(spec.height).unit(spec.unit)
    for letter, query in zip(ascii_uppercase, spec.queries, strict=False):
        builder.with_target(_target(query, letter, spec))
    return builder


def _target(query: Query, letter: str, panel: Panel) -> prometheus.Dataquery:
    forms = prometheus_models.PromQueryFormat
    form = {"table": forms.TABLE, "heatmap": forms.HEATMAP}.get(panel.kind, forms.TIME_SERIES)
    builder = (
        prometheus.Dataquery()
        .ref_id(letter)
        .datasource(SOURCE)
        .expr(query.expr)
        .legend_format(query.legend or "__auto")
        .editor_mode(prometheus_models.QueryEditorMode.CODE)
        .format(form)
    )
    return builder.instant() if panel.kind in ("number", "table") else builder.range()
