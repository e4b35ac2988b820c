"""Runs the job dashboard's queries against a real Prometheus that scrapes a real local run with shards.

The results are compared with the run's trace. Windows are short, so that some close during the test.
"""

import asyncio
import time

import pytest
from real_jobs.local_job import LocalJob
from tools import tool

from backupsync.trace import Gradient, Iteration
from backupsync_dashboards import runner
from backupsync_dashboards.job_ddp_panels import DDP
from backupsync_dashboards.picture import draw_dashboard
from backupsync_dashboards.prometheus_api import Prometheus, PrometheusError
from backupsync_dashboards.registry import DASHBOARDS

real_prometheus = pytest.importorskip(
    "monitoring.real_prometheus", reason="the operator's extra is not installed"
)

SCRAPE_SECONDS = 0.25
CHOSEN = {"namespace": "local", "job_name": "live"} | runner.intervals(SCRAPE_SECONDS * 4)


class Live:
    """A job that trained, its Prometheus data up to `at` (Unix seconds), and its earlier progress."""

    def __init__(
        self, url: str, found: list[runner.QueryResult], at: float, before: int, trace: list
    ) -> None:
        self.url, self.found, self.at, self.before = url, found, at, before
        self.prometheus = Prometheus.at(url)
        self.iterations = [line for line in trace if isinstance(line, Iteration)]
        self.gradients = [line for line in trace if isinstance(line, Gradient)]

    def value(self, expr: str) -> float:
        (series,) = self.prometheus.instant(runner.substitute_variables(expr, CHOSEN), self.at)
        return series.last


@pytest.fixture(scope="module")
def live(tmp_path_factory, fork_server):
    place = tmp_path_factory.mktemp("live")
    job = LocalJob(place, "live").write(
        program={"entrypoint": "tiny:Tiny", "args": {"step_seconds": 0.02}},
        aggregation={"workers": 2, "backupWorkers": 1, "shards": 2, "mirrorShards": True},
        training={"iterations": 100_000},
        stragglers={"window": {"iterations": 10, "seconds": 1, "samples": 1}},
    )
    targets = place / "targets.json"
    config = {
        "global": {"scrape_interval": "250ms", "scrape_timeout": "250ms"},
        "scrape_configs": [{"job_name": "jobs", "file_sd_configs": [{"files": [str(targets)]}]}],
    }
    binary = tool("prometheus")
    server = real_prometheus.RealPrometheus(binary, place, config)
    job.start()
    try:
        job.wait_for_iteration(5)
        targets.write_text(job.call("metrics", "live", "--local", "-o", "json").stdout)
        asyncio.run(server.start())
        prometheus = Prometheus.at(server.url)
        before = job.traced_iterations()
        job.wait(lambda: _windows(prometheus) >= 3)
        at = time.time()
        span = runner.TimeSpan(at - 10, at)
        found = list(runner.run_queries(DASHBOARDS["job"], prometheus, CHOSEN, span))
        job.interrupt()
        job.finish()
        yield Live(server.url, found, at, before, job.trace)
    finally:
        server.kill()
        if job.engine is not None and job.engine.poll() is None:
            job.engine.kill()


def _windows(prometheus: Prometheus) -> float:
    """Return the number of completed windows, once the workers, shards and waiting have been measured."""
    now = time.time()
    pages = prometheus.instant('count_over_time(up{role="worker"}[30s]) > 2', now)
    closed = prometheus.instant("backupsync_window_id", now)
    delays = prometheus.instant("backupsync_shard_delay_seconds", now)
    # This counter grows only every 20 iterations, and a rate needs a scrape before and after that.
    analyzed = prometheus.instant("rate(backupsync_analyzed_seconds_total[5m]) > 0", now)
    return closed[0].last if closed and delays and analyzed and len(pages) == 3 else 0


def test_every_panel_shows_something(live):
    empty = [(f.panel.title, f.query.expr) for f in live.found if f.missing and not f.of_operator]
    assert not empty
    shown = {f.panel.title for f in live.found if f.series and not f.constant}
    blank = {panel.title for panel in DASHBOARDS["job"].panels} - shown
    of_operator = {f.panel.title for f in live.found if f.of_operator}
    of_ddp = {panel.title for panel in DDP.panels}
    if_slow = {"Gradients dropped or refused, by worker", "Causes of the waiting"}
    if_slow |= {"Slowdown of each slow worker", "Time lost to each slow worker"}
    assert blank <= of_operator | of_ddp | if_slow | {"Batch size of each worker"}


def test_series_are_named_by_their_workers(live):
    (busy,) = [
        f for f in live.found if f.panel.title == "Busy time relative to the median" and not f.constant
    ]
    assert {(s.labels["rank"], s.labels["attempt"]) for s in busy.series} == {
        ("0", "1"),
        ("1", "1"),
        ("2", "1"),
    }


def test_counters_agree_with_the_trace(live):
    iterations = live.value('sum(backupsync_iterations_total{namespace="$namespace"})')
    assert live.before <= iterations <= len(live.iterations)
    assert live.value('max(backupsync_iteration{namespace="$namespace"})') == pytest.approx(iterations, abs=1)
    examples = sum(line.examples for line in live.gradients if line.outcome == "accepted")
    per_iteration = examples / len(live.iterations)
    applied = live.value('sum(backupsync_examples_applied_total{namespace="$namespace"})')
    assert applied == pytest.approx(iterations * per_iteration, abs=2 * per_iteration), (
        "a scrape is not an atomic snapshot"
    )
    dropped = live.value('sum(backupsync_gradients_total{namespace="$namespace", outcome="dropped"})')
    assert 0 < dropped <= sum(line.outcome == "dropped" for line in live.gradients)


def test_shares_and_times_agree_with_the_trace(live):
    seconds = sorted(line.seconds for line in live.iterations)
    p50 = live.value('max(backupsync_window_iteration_seconds{quantile="0.5"})')
    assert seconds[0] <= p50 <= seconds[-1]
    (mean,) = next(f.series for f in live.found if f.panel.title == "Current iteration time")
    assert seconds[0] <= mean.last <= seconds[-1]
    accepted = live.value("sum(backupsync_worker_accepted_ratio)")
    assert accepted == pytest.approx(2, abs=0.05), "N of N + b are accepted in every iteration"
    ranks = {str(line.rank) for line in live.gradients}
    (by_rank,) = [f for f in live.found if "backupsync_worker_accepted_ratio" in f.query.expr]
    assert {series.labels["rank"] for series in by_rank.series} == ranks


def test_the_shards_account_for_the_model_and_for_the_bytes_of_the_workers(live):
    assert live.value('sum(backupsync_shard_state{state="Live"})') == 2
    assert live.value("sum(backupsync_shard_parts)") == 2
    assert live.value("sum(backupsync_shard_parameter_bytes)") >= 5 * 4
    received = live.value("sum(backupsync_shard_received_bytes_total)")
    assert received >= live.value('sum(backupsync_gradients_total{outcome="accepted"})') * 5 * 4
    assert live.value("sum(backupsync_worker_sent_bytes_total)") > received / 2


def test_the_command_line_reports_the_same(live, capsys, monkeypatch):
    monkeypatch.setattr(runner.time, "time", lambda: live.at)
    arguments = [
        live.url,
        "--namespace",
        "local",
        "--job",
        "live",
        "--dashboard",
        "job",
        "--interval",
        "1",
    ]
    lines: list[str] = []
    assert runner.main([*arguments, "--local"], lines.append) == 0, "".join(lines)
    assert lines[-1] == "0 required queries returned no data\n"
    assert runner.main(arguments, lines.append) == 1, "without an operator its panels are empty"
    assert any("EMPTY" in line and "Conditions" in line for line in lines)
    assert runner.main(["http://127.0.0.1:9", *arguments[1:]], lines.append) == 2
    assert "Connection refused" in lines[-1]


def test_a_rejected_expression_shows_prometheus_error(live):
    with pytest.raises(PrometheusError, match="parse error"):
        live.prometheus.instant("sum(", live.at)


def test_the_plot_has_every_panel(live, tmp_path):
    figure = draw_dashboard(DASHBOARDS["job"], live.found, runner.TimeSpan(live.at - 10, live.at))
    titles = {axes.get_title(loc="left") for axes in figure.axes} - {""}
    assert titles == {panel.title for panel in DASHBOARDS["job"].panels}
    figure.savefig(tmp_path / "job.png")
    assert (tmp_path / "job.png").stat().st_size > 100_000
    by_title = {axes.get_title(loc="left"): axes for axes in figure.axes}
    assert {line.get_label() for line in by_title["Compute"].lines} == {
        f"worker {rank}-1" for rank in range(3)
    }
