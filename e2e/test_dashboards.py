"""Every panel of both dashboards returns series from the bundled Prometheus that match the job."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from backupsync_dashboards import runner
from backupsync_dashboards.prometheus_api import Series
from backupsync_dashboards.registry import DASHBOARDS
from support.api import name_of
from support.cli import Cli
from support.manifest import LONG, endless
from support.namespace import Namespace
from support.operator import NAMESPACE, Operator
from support.panels import Panels
from support.prometheus import Prometheus
from support.waiting import wait
from support.warning_events import CRASHED_WORKER

RUNBOOKS = Path(__file__).parents[1] / "docs" / "runbooks"
"""One page for each alert."""
WATCHED: dict[str, Any] = {
    **endless(),
    "aggregation": {"workers": 2, "backupWorkers": 1},
    "stragglers": {"window": {"iterations": 8, "seconds": 2, "samples": 1}, "minimumPeers": 2},
}


def series(found: list[runner.QueryResult], title: str) -> tuple[Series, ...]:
    """The series of a panel's first query."""
    return next(one.series for one in found if one.panel.title == title)


@pytest.mark.full
def test_every_panel_returns_series_that_match_the_job(ns: Namespace, operator: Operator) -> None:
    job = ns.start("watched", **WATCHED)
    job.wait(lambda: job.holds("MetricsAvailable", "MetricsFresh"))
    prometheus = Prometheus(operator.api)
    panels = Panels(prometheus, job.namespace, job.name)
    before = job.iteration()
    job.wait_for_more(60)
    for name in DASHBOARDS:
        # A rate needs two scrapes of every pod, and the window metrics need a completed window.
        wait(partial(panels.complete, name), explain=partial(panels.explain, name))
        panels.draw(name, panels.ask(name))

    found = panels.ask("job")
    (iteration,) = series(found, "Iteration")
    assert before <= iteration.last <= job.iteration()
    (live,) = series(found, "Live workers")
    assert live.last == len(job.live())
    busy = {
        (int(s.labels["rank"]), int(s.labels["attempt"]))
        for s in series(found, "Busy time relative to the median")
    }
    assert busy == job.live()
    accepted = series(found, "Share of iterations that accepted a worker's gradient")
    assert sum(s.last for s in accepted) == pytest.approx(2, abs=0.2), "N of N + b, in every iteration"
    conditions = {s.labels["type"]: s.last for s in series(found, "Conditions")}
    assert {kind for kind, value in conditions.items() if value == 1} >= {
        "Accepted",
        "Ready",
        "MetricsAvailable",
    }


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER)
def test_all_views_show_the_same_slow_worker_and_the_same_time(
    ns: Namespace, operator: Operator, tmp_path: Path
) -> None:
    program = {"cpu_seconds": 0.002, "heavy": 1, "heavy_cpu_seconds": 0.12}
    job = ns.start(
        "observed",
        program={"entrypoint": "linear:Computing", "args": program},
        training={"iterations": LONG},
        aggregation={"workers": 3, "backupWorkers": 0},
        stragglers={"replacementSeconds": 5},
    )
    panels = Panels(Prometheus(operator.api), job.namespace, job.name)
    job.wait_until_live(3)
    job.wait_for_more(20)
    healthy = job.worker(0)
    assert healthy is not None
    ns.api.delete("pod", ns.name, name_of(healthy))
    job.wait_until_replaced(healthy)
    job.wait_for_more(20)
    job.wait_until_written_again()
    restart_seconds = job.status["jobTime"]["restartSeconds"]
    assert restart_seconds > 0

    ns.api.delete("pod", NAMESPACE, name_of(operator.wait_until_ready()))
    job.wait(lambda: operator.active() and job.status["slow"] == 1, timeout=300)

    def slow_ranks(dashboard: str, title: str) -> set[int]:
        return {int(found.labels["rank"]) for found in series(panels.ask(dashboard, minutes=0.1), title)}

    for dashboard, title in (
        ("job", "Slowdown of each slow worker"),
        ("job", "Time lost to each slow worker"),
        ("platform", "All slow workers"),
        ("platform", "Lost time as a share of twice the replacement cost"),
    ):
        job.wait(partial(lambda *panel: slow_ranks(*panel) == {1}, dashboard, title))
    job.wait_until_written_again()
    status = job.status
    assert [rank["rank"] for rank in status["ranks"] if rank.get("slow") and rank["lostSeconds"]] == [1]
    assert (status["stragglerRule"]["name"], status["stragglerRule"]["priceSeconds"]) == ("BreakEven", 5)
    assert status["jobTime"]["slowWorkerSeconds"] > 0
    assert status["jobTime"]["restartSeconds"] == restart_seconds
    for dashboard in DASHBOARDS:
        found = panels.ask(dashboard)
        assert [shown.last for shown in series(found, "Restarts")] == [restart_seconds]
        shares = [one.series[0].last for one in found if one.panel.title == "Shares of the time so far"]
        assert sum(shares) == pytest.approx(1)
        panels.draw(dashboard, found)
    run = Cli(ns, tmp_path)
    assert "rule BreakEven" in run("explain", job.name, "--cluster", "--all").out
    for command in ("status", "explain"):
        text = run(command, job.name, "--cluster").out
        assert "waiting for slow workers" in text
        assert "worker 1" in text


@pytest.mark.full
def test_prometheus_has_every_alert_and_can_evaluate_it(operator: Operator) -> None:
    def evaluated() -> list[dict[str, Any]]:
        """A Prometheus that has just started has not evaluated every group yet."""
        groups = Prometheus(operator.api).ask("rules", type="alert")["groups"]
        found = [rule for group in groups for rule in group["rules"]]
        return [] if any(rule["health"] == "unknown" for rule in found) else found

    rules = wait(evaluated)
    assert {rule["name"] for rule in rules} == {page.stem for page in RUNBOOKS.glob("BackupSync*.md")}
    assert {(rule["health"], rule.get("lastError", "")) for rule in rules} == {("ok", "")}
