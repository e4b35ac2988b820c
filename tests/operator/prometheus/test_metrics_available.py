"""The MetricsAvailable condition with, without and during an outage of Prometheus."""

from collections.abc import Callable
from typing import Any

import aiohttp
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.fake_prometheus import FakePrometheus, json_answer, scraped_for_any_target
from monitoring.metrics_page import page

from backupsync_operator.app import Operator

SPEC: dict[str, Any] = {**forever(), "stragglers": {"minimumPeers": 2}}
OFTEN: dict[str, Any] = {"prometheus_interval_seconds": 1.0, "progress_seconds": 0.2}
"""The MetricsAvailable condition is written together with the progress."""
Run = Callable[..., Any]


def available(cluster: Cluster) -> tuple[str, str]:
    reported = cluster.condition("MetricsAvailable")
    return str(reported.get("status", "")), str(reported.get("reason", ""))


async def series_of(operator: Operator) -> set[str]:
    """Return the job's lines of the operator's /metrics page."""
    async with aiohttp.ClientSession() as session:
        answer = await session.get(f"http://127.0.0.1:{operator.http.port}/metrics")
        return {line for line in (await answer.text()).splitlines() if 'job_name="digits"' in line}


def test_without_prometheus_stragglers_are_not_evaluated(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(**OFTEN):
            await cluster.api.put("backupsyncjobs", job(**SPEC))
            await cluster.until("told", lambda: available(cluster) == ("Unknown", "NotConfigured"))

    run(body)


def test_a_failing_prometheus_affects_only_the_condition(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        windows = [1]
        well = scraped_for_any_target(lambda: page(windows[0]))
        async with (
            FakePrometheus(well) as prometheus,
            cluster.operator(prometheus_url=prometheus.url, **OFTEN) as operator,
        ):
            await cluster.api.put("backupsyncjobs", job(**SPEC))
            await cluster.until("windows are heard of", lambda: available(cluster)[0] == "True")
            pods = cluster.pods()
            held = cluster.api.get("backupsyncjobs", "digits")
            assert held is not None
            asked = prometheus.requests[-1].query["query"]
            for part in (
                'namespace="default"',
                'pod="digits-aggregator-1"',
                f'job_uid="{held["metadata"]["uid"]}"',
            ):
                assert part in asked

            prometheus.say = json_answer({"status": "error"}, 503)
            await cluster.until(
                "its failure is reported", lambda: available(cluster) == ("Unknown", "PrometheusFailed")
            )
            assert f"{prometheus.url} returned HTTP 503" in cluster.condition("MetricsAvailable")["message"]
            assert any('reason="PrometheusFailed"' in line for line in await series_of(operator))

            windows[0], prometheus.say = 2, well
            await cluster.until("queries succeed again", lambda: available(cluster)[0] == "True")
            assert cluster.pods() == pods
            assert cluster.state() == "Running"

    run(body)


def test_series_of_a_job_are_removed_with_it(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with (
            FakePrometheus(scraped_for_any_target(lambda: page(1))) as prometheus,
            cluster.operator(prometheus_url=prometheus.url, **OFTEN) as operator,
        ):
            await cluster.api.put("backupsyncjobs", job(**SPEC))
            await cluster.until("heard", lambda: available(cluster)[0] == "True")
            there = await series_of(operator)
            assert any(line.startswith("backupsync_job_info{") for line in there)
            assert any('type="MetricsAvailable"' in line for line in there)
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("forgotten", lambda: "digits" not in operator.metrics.exposition().decode())
            asked = len(prometheus.requests)
            await cluster.api.put("backupsyncjobs", job("other", **SPEC))
            await cluster.until("another is asked about", lambda: len(prometheus.requests) > asked + 1)
            later = [request.query["query"] for request in prometheus.requests[asked + 1 :]]
            assert all("other-aggregator-1" in query for query in later)

    run(body)


def test_a_finished_job_is_no_longer_queried(run: Run) -> None:
    async def body(cluster: Cluster) -> None:
        async with (
            FakePrometheus(scraped_for_any_target(lambda: page(1))) as prometheus,
            cluster.operator(prometheus_url=prometheus.url, **OFTEN),
        ):
            await cluster.api.put("backupsyncjobs", job(**SPEC))
            await cluster.until("heard", lambda: available(cluster)[0] == "True")
            await cluster.finish("digits-aggregator-1")
            await cluster.until("over", lambda: cluster.state() == "Succeeded")
            await cluster.quiet()
            asked = len(prometheus.requests)
            await cluster.api.put("backupsyncjobs", job("other", **SPEC))
            await cluster.until("another is asked about", lambda: len(prometheus.requests) > asked + 1)
            later = [request.query["query"] for request in prometheus.requests[asked:]]
            assert not any("digits-aggregator" in query for query in later)

    run(body)
