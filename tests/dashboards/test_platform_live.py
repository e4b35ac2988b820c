"""Runs the platform dashboard's queries against a real Prometheus that scrapes a real operator.

The operator runs in this process against a fake API server. The aggregator's real telemetry code exports
synthetic step times in which rank 1 is slow.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from tools import tool

from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_dashboards import runner
from backupsync_dashboards.picture import draw_dashboard
from backupsync_dashboards.prometheus_api import Prometheus, Series
from backupsync_dashboards.registry import DASHBOARDS

pytest.importorskip("kubernetes", reason="the operator's extra is not installed")

from aiohttp import web
from kubernetes_fakes.fake_api import FakeApi
from kubernetes_fakes.fake_cluster import Kubelet
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.fake_prometheus import FakePrometheus, scraped_for_any_target
from monitoring.metrics_page import page, window
from monitoring.real_prometheus import RealPrometheus
from web_server import WebServer

RULES = Path(__file__).resolve().parents[2] / "charts" / "backupsync" / "alerts" / "backupsync.yaml"
BUSY = {(rank, 1): 0.4 if rank == 1 else 0.1 for rank in range(5)}
"""Median busy seconds by rank and attempt."""
NAMED = (
    "backupsync_job_stragglers == 1 and on () sum(backupsync_remediations_suppressed_total) > 1"
    " and on () rate(backupsync_iteration_duration_seconds_count[1m]) > 0"
    " and on () rate(backupsync_remediations_suppressed_total[4s]) > 0"
)
"""The last condition waits for two scrapes of the operator within the panels' interval for rates."""
CHOSEN = {"namespace": "default"} | runner.intervals(1)
STRAGGLERS = {
    "mode": "Observe",
    "minimumPeers": 2,
    "patience": {"withSlack": 2, "withoutSlack": 1},
    "warmUpWindows": 1,
    "window": {"iterations": 20, "seconds": 1, "samples": 1},
}


class Live:
    """The result of each query on a real Prometheus, and the state of the alert rules."""

    def __init__(
        self, found: list[runner.QueryResult], rules: list[dict[str, Any]], span: runner.TimeSpan
    ) -> None:
        self.found, self.rules, self.span = found, rules, span

    def series(self, title: str) -> tuple[Series, ...]:
        return next(f.series for f in self.found if f.panel.title == title)


def training_page(closed_windows: int) -> str:
    """Return the page of an aggregator whose iterations take 0.2 s."""
    metrics = Metrics()
    metrics.set_phase("Training")
    metrics.windows.publish(window(closed_windows, BUSY))
    for _ in range(closed_windows):
        metrics.iteration_seconds.observe(0.2)
    return metrics.render().decode()


def page_server(reported: Callable[[], str]) -> WebServer:
    """Serve the aggregator's page on some port."""

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(text=reported(), headers={"Content-Type": "text/plain; version=0.0.4"})

    return WebServer(web.get("/metrics", metrics))


def configuration(operator: int, aggregator: int) -> dict[str, Any]:
    """The chart's two scrapes, with targets on this machine."""
    whose = {"namespace": "default", "job_name": "digits", "pod": "digits-aggregator-1", "role": "aggregator"}
    system = {"namespace": "system", "pod": "operator-a"}
    return {
        "global": {"scrape_interval": "250ms", "scrape_timeout": "250ms", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [
            {
                "job_name": "operator",
                "honor_labels": True,
                "static_configs": [{"targets": [f"127.0.0.1:{operator}"], "labels": system}],
            },
            {
                "job_name": "jobs",
                "static_configs": [{"targets": [f"127.0.0.1:{aggregator}"], "labels": whose}],
            },
        ],
    }


async def watched(place: Path) -> Live:
    started = time.monotonic()

    def closed_windows() -> int:
        """A window closes every 1.5 s: the operator, which asks every second, misses none."""
        return 1 + int((time.monotonic() - started) / 1.5)

    binary = tool("prometheus")
    async with (
        FakeApi() as api,
        Kubelet(api) as kubelet,
        FakePrometheus(scraped_for_any_target(lambda: page(closed_windows(), BUSY))) as asked,
        page_server(lambda: training_page(closed_windows())) as aggregator,
    ):
        cluster = Cluster(api, kubelet)
        async with cluster.operator(prometheus_url=asked.url, prometheus_interval_seconds=1.0) as operator:
            await cluster.api.put("backupsyncjobs", job(workers=4, **forever(), stragglers=STRAGGLERS))
            port = await cluster.until("the operator serves", lambda: operator.http.port)
            async with RealPrometheus(binary, place, configuration(port, aggregator.port)) as server:
                prometheus = Prometheus.at(server.url)

                async def named() -> bool:
                    seen = await asyncio.to_thread(prometheus.instant, NAMED, time.time())
                    return bool(seen)

                await server.until("the slow worker is named", named)
                span = runner.TimeSpan(time.time() - 20, time.time())
                asked_all = runner.run_queries(DASHBOARDS["platform"], prometheus, CHOSEN, span)
                found = await asyncio.to_thread(list, asked_all)
                groups = (await server.ask("rules"))["groups"]
                return Live(found, [rule for group in groups for rule in group["rules"]], span)


@pytest.fixture(scope="module")
def live(tmp_path_factory):
    return asyncio.run(watched(tmp_path_factory.mktemp("platform")))


def test_every_panel_shows_something(live):
    assert not [(f.panel.title, f.query.expr) for f in live.found if f.missing]
    blank = {f.panel.title for f in live.found} - {f.panel.title for f in live.found if f.series}
    assert blank == {
        "Remediations in 24 h", "Remediations, by action and reason",  # it only observes
        "Failed Prometheus queries",  # none did
        "Enforce would have saved",  # its rule is Threshold
        "Lost time as a share of twice the replacement cost",  # likewise
        "Jobs with a slow worker, by node", "Slow nodes of the last 24 hours",  # its pods have no node
    }  # fmt: skip


def test_the_values_match_the_operator(live):
    (active,) = live.series("Active operators")
    assert active.last == 1
    (jobs,) = live.series("Jobs")
    assert jobs.last == 1
    (slow,) = live.series("Slow workers")
    assert slow.last == 1
    assert [s.labels["rank"] for s in live.series("All slow workers")] == ["1"]
    assert {s.labels["guard"] for s in live.series("Suppressed remediations, by guard")} == {"Observe"}
    (iteration,) = live.series("Iteration time, by job")
    assert (iteration.labels["job_name"], iteration.last) == ("digits", pytest.approx(0.2))
    ages = {s.labels["resource"]: s.last for s in live.series("Time since the last watch event")}
    assert {"backupsyncjobs", "pods"} <= ages.keys()
    assert all(0 <= age < 60 for age in ages.values())


def test_a_job_is_one_row_of_the_table(live):
    rows = {
        (series.labels["namespace"], series.labels["job_name"])
        for found in live.found
        if found.panel.title == "All jobs"
        for series in found.series
    }
    assert rows == {("default", "digits")}


def test_prometheus_evaluates_every_alert(live):
    alerts = yaml.safe_load(RULES.read_text())["groups"]
    assert {rule["name"] for rule in live.rules} == {r["alert"] for group in alerts for r in group["rules"]}
    assert {(rule["health"], rule.get("lastError", "")) for rule in live.rules} == {("ok", "")}
    assert {rule["name"] for rule in live.rules if rule["state"] == "firing"} == set(), (
        "every alert has a pending period"
    )


def test_the_plot_has_every_panel(live, tmp_path):
    figure = draw_dashboard(DASHBOARDS["platform"], live.found, live.span)
    titles = {axes.get_title(loc="left") for axes in figure.axes} - {""}
    assert titles == {panel.title for panel in DASHBOARDS["platform"].panels}
    figure.savefig(tmp_path / "platform.png")
    assert (tmp_path / "platform.png").stat().st_size > 50_000
