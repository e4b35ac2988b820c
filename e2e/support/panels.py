"""Runs the dashboards' queries against the bundled Prometheus."""

import os
import time
from collections.abc import Mapping
from typing import Any

from backupsync_dashboards import runner
from backupsync_dashboards.picture import draw_dashboard
from backupsync_dashboards.prometheus_api import Prometheus as Client
from backupsync_dashboards.prometheus_api import Series
from backupsync_dashboards.registry import DASHBOARDS
from support.prometheus import Prometheus

SCRAPE_SECONDS = 1
"""The scrape interval of the bundled Prometheus in these tests."""


class Panels:
    """A dashboard's panels, queried for one job."""

    def __init__(self, prometheus: Prometheus, namespace: str, job_name: str) -> None:
        chosen = {"namespace": namespace, "job_name": job_name}
        self._variables = chosen | runner.intervals(SCRAPE_SECONDS)

        def ask(path: str, parameters: Mapping[str, str]) -> Any:
            return prometheus.ask(path, **parameters)

        self._client = Client(ask)

    def ask(self, name: str, minutes: float = 2) -> list[runner.QueryResult]:
        """Run every query of a dashboard."""
        now = time.time()
        self.span = runner.TimeSpan(now - 60 * minutes, now)
        return list(runner.run_queries(DASHBOARDS[name], self._client, self._variables, self.span))

    def shown(self, name: str, title: str) -> list[Series]:
        """Return the current series of all queries of one panel."""
        (panel,) = [panel for panel in DASHBOARDS[name].panels if panel.title == title]
        expressions = [runner.substitute_variables(query.expr, self._variables) for query in panel.queries]
        return [series for expr in expressions for series in self._client.instant(expr, time.time())]

    def explain(self, name: str) -> str:
        """List the queries that should return data but do not."""
        return "\n".join(f"{one.panel.title}: {one.query.expr}" for one in self.ask(name) if one.missing)

    def complete(self, name: str) -> bool:
        """Whether every query that should return data does."""
        return not self.explain(name)

    def draw(self, name: str, found: list[runner.QueryResult]) -> None:
        """Save a plot of the dashboard."""
        if out := os.environ.get("E2E_OUT"):
            draw_dashboard(DASHBOARDS[name], found, self.span).savefig(f"{out}/dashboard-{name}.png", dpi=110)
