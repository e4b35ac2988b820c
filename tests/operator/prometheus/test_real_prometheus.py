"""The operator queries a real Prometheus that scrapes rendered pods with the chart's configuration."""

import asyncio
import contextlib
import itertools
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import helm
import pytest
import yaml
from aiohttp import web
from kubernetes_fakes.fake_api import FakeApi
from kubernetes_fakes.fake_cluster import Kubelet
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from kubernetes_fakes.pod_rendering import resource
from message_facts import mentions
from monitoring.metrics_page import BUSY, page
from monitoring.real_prometheus import RealPrometheus, local
from tools import self_signed, tool
from web_server import WebServer

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.samples import Samples
from backupsync_operator.controller.job_spec import job_of
from backupsync_operator.prometheus.client import PrometheusClient, Server
from backupsync_operator.prometheus.poller import SampleSource
from backupsync_operator.prometheus.queries import JobQuery, promql
from backupsync_operator.render import Images, JobContext, pod
from backupsync_operator.telemetry.metrics import OperatorMetrics

pytestmark = pytest.mark.chart

PASSWORD = "se:same"
HASHED = "$2b$04$abcdefghijklmnopqrstuuvZu4piEMtgdLZmzdKWbwxVlH.HF6kWm"
"""The bcrypt hash of the password."""
AGGREGATOR = ReplicaId("aggregator", 0, 1)
ASKED = JobQuery("lab", "digits", "u-1", 1, 60.0)


class Pages:
    """Serves each pod's /metrics page, by pod address."""

    def __init__(self) -> None:
        self.responses: dict[str, str | int] = {}
        """The page, or the HTTP status code of an error response."""

    async def metrics(self, request: web.Request) -> web.Response:
        assert request.transport is not None
        response = self.responses.get(request.transport.get_extra_info("sockname")[0], 404)
        if isinstance(response, int):
            return web.Response(status=response)
        return web.Response(text=response, headers={"Content-Type": "text/plain; version=0.0.4"})


class World:
    """Pods, their metrics, and the Prometheus that scrapes them."""

    def __init__(self, api: FakeApi, pages: Pages, prometheus: RealPrometheus) -> None:
        self.api, self.pages, self.prometheus = api, pages, prometheus
        self._hosts = iter(range(2, 250))

    async def pod(
        self,
        replica: ReplicaId,
        response: str | int,
        *,
        namespace: str = "lab",
        uid: str = "u-1",
        **labels: str,
    ) -> str:
        """Run a pod as the operator renders it, and return its address."""
        address = f"127.0.0.{next(self._hosts)}"
        self.pages.responses[address] = response
        job = job_of(resource(metadata={"namespace": namespace, "uid": uid}))
        images = Images(worker="worker:1", aggregator="aggregator:1")
        pod_object = pod(
            JobContext(job=job, namespace=namespace, uid=uid, images=images, status=JobStatus()), replica
        )
        pod_object["metadata"]["labels"] |= labels
        pod_object["spec"]["nodeName"] = "node1"
        pod_object["status"] = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]}
        await self.api.put("pods", pod_object, namespace)
        return address

    async def observed_pod(self, name: str, response: str) -> None:
        """Run rank 0 of a JobSet that copies the name, the namespace and the labels of the job in `ASKED`."""
        address = f"127.0.0.{next(self._hosts)}"
        self.pages.responses[address] = response
        labels = {
            "backupsync.dev/observe": "true",
            "jobset.sigs.k8s.io/jobset-name": ASKED.job,
            "jobset.sigs.k8s.io/jobset-uid": ASKED.uid,
            "backupsync.dev/job": ASKED.job,
            "backupsync.dev/job-uid": ASKED.uid,
            "backupsync.dev/role": "aggregator",
        }
        port = {"name": "backupsync", "containerPort": names.METRICS_PORT}
        pod_object = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": ASKED.namespace, "labels": labels},
            "spec": {"nodeName": "node1", "containers": [{"name": "aggregator", "ports": [port]}]},
            "status": {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}]},
        }
        await self.api.put("pods", pod_object, ASKED.namespace)

    @contextlib.asynccontextmanager
    async def source(self, **changes: Any) -> AsyncIterator[SampleSource]:
        """Yield the operator's Prometheus client."""
        clock = changes.pop("clock", time.time)
        client = PrometheusClient(Server(**{"url": self.prometheus.url, **changes}))
        try:
            yield SampleSource(client, OperatorMetrics(), interval=0.1, clock=clock)
        finally:
            await client.close()

    async def query_until(
        self, found: Callable[[Samples], Any], question: JobQuery = ASKED, **changes: Any
    ) -> Samples:
        """Query until the samples satisfy `found`."""
        last: list[Samples] = []
        async with self.source(**changes) as source:

            async def asked() -> bool:
                last[:] = [await source.samples(question)]
                return bool(found(last[0]))

            try:
                await self.prometheus.until("an answer", asked)
            except AssertionError as error:
                raise AssertionError(f"{error}\nlast heard: {last}") from error
        return last[0]


@pytest.fixture(scope="module")
def binary() -> Path:
    return tool("prometheus")


@pytest.fixture(scope="module")
def objects() -> helm.Rendered:
    values = {"prometheus": {"bundled": True}, "metrics": {"observedJobs": {"enabled": True}}}
    return helm.find().template(values)


@pytest.fixture(scope="module")
def config(objects: helm.Rendered) -> dict[str, Any]:
    (made,) = objects.of("ConfigMap", "-prometheus")
    return dict(yaml.safe_load(made["data"]["prometheus.yml"]))


@pytest.fixture(scope="module")
def arguments(objects: helm.Rendered) -> list[str]:
    """Return the chart's arguments for Prometheus, except for paths and addresses."""
    (container,) = objects.one("Deployment", "-prometheus")["spec"]["template"]["spec"]["containers"]
    ours = ("--config.file=", "--storage.tsdb.path=", "--web.listen-address=")
    return [argument for argument in container["args"] if not argument.startswith(ours)]


@pytest.fixture
def run(
    binary: Path, config: dict[str, Any], arguments: list[str], tmp_path: Path
) -> Iterator[Callable[..., Any]]:
    def runner(
        body: Callable[[World], Awaitable[None]],
        change: Callable[[Any], None] = lambda _: None,
        prepare: Callable[[RealPrometheus], None] = lambda _: None,
        more: tuple[str, ...] = (),
    ) -> None:
        async def main() -> None:
            pages = Pages()
            async with (
                WebServer(web.get("/metrics", pages.metrics), host="0.0.0.0") as server,
                FakeApi() as api,
            ):
                ports = {str(declared): server.port for declared in (names.HTTP_PORT, names.METRICS_PORT)}
                reported = local(config, api.url, ports)
                change(reported)
                prometheus = RealPrometheus(binary, tmp_path, reported, *arguments, *more)
                prepare(prometheus)
                async with prometheus:
                    await body(World(api, pages, prometheus))

        asyncio.run(main())

    yield runner


def window(number: int) -> Callable[[Samples], bool]:
    return lambda samples: samples.window_id == number


def reason(word: str) -> Callable[[Samples], bool]:
    return lambda samples: samples.reason == word


def test_the_aggregators_window_metrics_are_received(run: Callable[..., Any]) -> None:
    async def body(world: World) -> None:
        address = await world.pod(AGGREGATOR, page(0))
        waiting = await world.query_until(lambda samples: not samples.problem)
        assert (waiting.window_id, waiting.workers, waiting.epoch) == (0, (), 1)
        world.pages.responses[address] = page(1)
        # a fraction, which is not a valid Prometheus duration
        first = await world.query_until(window(1), timeout_seconds=2.5)
        assert abs(first.at - time.time()) < ASKED.stale_after
        assert (first.window_iterations, first.window_seconds, first.iteration_p50) == (60, 12.0, 0.2)
        assert {(w.rank, w.attempt): w.busy_p50 for w in first.workers} == BUSY
        assert [(w.samples, w.late_ratio, w.cpu_ratio) for w in first.workers if w.rank == 2] == [
            (15, 0.9, 0.8)
        ]
        # A removed attempt disappears at the next scrape, although its series are not yet stale.
        world.pages.responses[address] = page(2, {(0, 1): 0.1, (1, 1): 0.1, (2, 2): 0.1})
        second = await world.query_until(window(2))
        assert {(w.rank, w.attempt) for w in second.workers} == {(0, 1), (1, 1), (2, 2)}

    run(body)


def test_pods_that_impersonate_the_aggregator_are_ignored(run: Callable[..., Any]) -> None:
    """Service discovery overrides the labels, series and timestamps that a pod reports."""
    forged = page(9, {(0, 1): 9.0}).replace(
        "{rank=", '{namespace="lab",job_uid="u-1",pod="digits-aggregator-1",rank='
    )

    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(9, {(0, 1): 9.0}), namespace="other")
        await world.pod(AGGREGATOR, forged, namespace="another", uid="u-2")
        await world.pod(ReplicaId("worker", 0, 1), forged)
        await world.pod(ReplicaId("aggregator", 0, 2), page(9, {(0, 1): 9.0}), uid="u-0")
        honest = await world.pod(AGGREGATOR, page(1))

        async def scraped() -> bool:
            targets = await world.prometheus.ask("targets", state="active")
            return len([t for t in targets["activeTargets"] if t["health"] == "up"]) == 5

        await world.prometheus.until("five targets", scraped)
        samples = await world.query_until(window(1))
        assert {w.rank: w.busy_p50 for w in samples.workers} == {
            rank: busy for (rank, _), busy in BUSY.items()
        }
        # If the pod's own timestamps were honored, they would be a year ahead.
        world.pages.responses[honest] = (
            "\n".join(
                line if line.startswith("#") or not line else f"{line} {int(time.time() + 3e7) * 1000}"
                for line in page(2).splitlines()
            )
            + "\n"
        )
        assert (await world.query_until(window(2))).at <= time.time()

    run(body)


def test_an_observed_job_of_the_same_name_never_reaches_the_straggler_rules(run: Callable[..., Any]) -> None:
    """The rules see only the samples of this query, so `Enforce` cannot act on such a job's figures."""
    slow = page(9, {(0, 1): 9.0})
    forged = slow.replace("{attempt=", f'{{job_uid="{ASKED.uid}",attempt=')
    assert forged != slow
    next_aggregator = ASKED._replace(epoch=2)

    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        await world.observed_pod("digits-node-0-0", slow)
        await world.observed_pod(next_aggregator.pod, forged)

        async def scraped() -> bool:
            query = 'backupsync_window_id{namespace="lab", job_name="JobSet/digits"} == 9'
            return len((await world.prometheus.ask("query", query=query))["result"]) == 2

        await world.prometheus.until("both observed pods", scraped)
        samples = await world.query_until(window(1))
        assert {(w.rank, w.attempt): w.busy_p50 for w in samples.workers} == BUSY
        assert (await world.prometheus.ask("query", query=promql(next_aggregator)))["result"] == []
        assert (await world.query_until(lambda _: True, next_aggregator)).reason == "MetricsMissing"

    run(body)


def test_targets_have_the_expected_labels(run: Callable[..., Any]) -> None:
    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        await world.pod(ReplicaId("worker", 2, 3), "backupsync_worker_iteration 7\n")
        await world.query_until(window(1))

        async def seen() -> Any:
            return [
                series["metric"]
                for name in ("backupsync_iteration", "backupsync_worker_iteration")
                for series in (await world.prometheus.ask("query", query=name))["result"]
            ]

        async def both() -> bool:
            return len(await seen()) == 2

        await world.prometheus.until("both", both)
        common = {
            "namespace": "lab",
            "node": "node1",
            "job_name": "digits",
            "job_uid": "u-1",
            "job": "backupsync-jobs",
        }
        aggregator, worker = (
            {k: v for k, v in m.items() if k not in ("__name__", "instance")} for m in await seen()
        )
        assert aggregator == common | {"pod": "digits-aggregator-1", "role": "aggregator"}
        assert worker == common | {"pod": "digits-worker-2-3", "role": "worker", "rank": "2", "attempt": "3"}

    run(body)


def test_a_failed_scrape_is_tolerated_and_missing_samples_are_reported(run: Callable[..., Any]) -> None:
    brief = ASKED._replace(stale_after=2.0)

    async def body(world: World) -> None:
        address = await world.pod(AGGREGATOR, page(1))
        await world.query_until(window(1), brief)
        world.pages.responses[address] = 503

        async def failed() -> bool:
            (up,) = (await world.prometheus.ask("query", query='up{role="aggregator"}'))["result"]
            return bool(up["value"][1] == "0")

        await world.prometheus.until("a failed scrape", failed)
        assert (await world.prometheus.ask("query", query="backupsync_window_id"))["result"] == []
        assert (await world.query_until(lambda s: True, ASKED)).window_id == 1, (
            "an instant query would return nothing by now"
        )
        assert "staleSeconds is 2" in (await world.query_until(reason("MetricsStale"), brief)).problem
        missing = await world.query_until(reason("MetricsMissing"), brief)
        assert "pod='digits-aggregator-1', job_uid='u-1'" in missing.problem
        world.pages.responses[address] = page(2)
        await world.query_until(window(2), brief)

    run(body)


def test_one_pod_that_is_scraped_twice_is_ambiguous(run: Callable[..., Any]) -> None:
    def twice(config: Any) -> None:
        config["scrape_configs"].append(config["scrape_configs"][0] | {"job_name": "again"})

    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        problem = (await world.query_until(reason("MetricsAmbiguous"))).problem
        assert mentions(problem, "digits-aggregator-1", "2 targets")
        assert '{job="again"}' in problem

    run(body, twice)


def test_a_target_label_that_hides_the_ranks_is_named(run: Callable[..., Any]) -> None:
    def ranked(config: Any) -> None:
        rule = {"source_labels": ["role"], "target_label": "rank", "replacement": "0"}
        config["scrape_configs"][0]["relabel_configs"].append(rule)

    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        assert "to exported_rank" in (await world.query_until(reason("LabelsClash"))).problem

    run(body, ranked)


@pytest.mark.parametrize(("ahead", "side"), [(600.0, "behind"), (-600.0, "ahead of")])
def test_a_clock_skew_of_ten_minutes_is_reported(run: Callable[..., Any], ahead: float, side: str) -> None:
    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        await world.query_until(window(1))
        apart = await world.query_until(reason("ClocksDiffer"), clock=lambda: time.time() + ahead)
        assert side in apart.problem

    run(body)


def test_queries_recover_after_prometheus_restarts(run: Callable[..., Any]) -> None:
    async def body(world: World) -> None:
        address = await world.pod(AGGREGATOR, page(1))
        await world.query_until(window(1))
        async with world.source() as source:
            world.prometheus.kill()

            async def answer() -> Samples:
                return await source.samples(ASKED)

            down = await answer()
            assert down.reason == "PrometheusUnreachable"
            assert world.prometheus.url in down.problem
            world.pages.responses[address] = page(2)
            await world.prometheus.start()

            async def back() -> bool:
                return (await answer()).window_id == 2

            await world.prometheus.until("back", back)

    run(body)


@pytest.mark.parametrize("invalid", ["NaN", "+Inf", "-1"])
def test_invalid_metrics_are_rejected(run: Callable[..., Any], invalid: str) -> None:
    def corrupted(of: str) -> str:
        reported = page(2)
        assert of in reported
        return reported.replace(of, of.rpartition(" ")[0] + f" {invalid}")

    async def body(world: World) -> None:
        address = await world.pod(AGGREGATOR, corrupted("backupsync_window_id 2.0"))
        assert "backupsync_window_id" in (await world.query_until(reason("MetricsInvalid"))).problem
        slow = 'backupsync_worker_busy_seconds{attempt="1",quantile="0.5",rank="2"} 0.4'
        world.pages.responses[address] = corrupted(slow)
        samples = await world.query_until(window(2))
        assert [(w.samples, w.busy_p50) for w in samples.workers if w.rank == 2] == [(0, 0.0)]

    run(body)


def test_a_hanging_prometheus_is_reported_and_recovers(run: Callable[..., Any]) -> None:
    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        await world.query_until(window(1))
        world.prometheus.freeze(True)
        hanging = await world.query_until(reason("PrometheusTimeout"), timeout_seconds=0.5)
        assert "no complete response within 0.5 s" in hanging.problem
        world.prometheus.freeze(False)
        await world.query_until(window(1))

    run(body)


def test_query_limits_are_reported_with_the_servers_message(run: Callable[..., Any]) -> None:
    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        refused = await world.query_until(reason("QueryRefused"))
        assert "query processing would load too many samples" in refused.problem

    run(body, more=("--query.max-samples=2",))


def test_basic_auth_works_over_tls(run: Callable[..., Any], tmp_path: Path) -> None:
    place = self_signed(tmp_path)
    secret = tmp_path / "secret"
    secret.mkdir()

    def guard(prometheus: RealPrometheus) -> None:
        web = {
            "tls_server_config": {"cert_file": "cert.pem", "key_file": "key.pem"},
            "basic_auth_users": {"operator": HASHED},
        }
        prometheus.guard(web, "Basic b3BlcmF0b3I6c2U6c2FtZQ==")

    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        ours = {"ca": str(place / "cert.pem"), "credentials": str(secret)}
        assert "certificate" in (await world.query_until(reason("PrometheusUntrusted"))).problem
        await world.query_until(reason("PrometheusUnauthorized"), ca=ours["ca"])
        (secret / "username").write_text("operator")
        (secret / "password").write_text("guessed")
        await world.query_until(reason("PrometheusUnauthorized"), **ours)
        (secret / "password").write_text(PASSWORD)
        await world.query_until(window(1), **ours)

    run(body, prepare=guard)


def test_the_operator_detects_a_straggler_from_scraped_metrics(run: Callable[..., Any]) -> None:
    """End to end: the aggregator's metrics, discovery, scrape, query, detection and the job's status."""
    even = dict.fromkeys(BUSY, 0.1)
    stragglers = {
        "minimumPeers": 2,
        "patience": {"withSlack": 2, "withoutSlack": 1},
        "warmUpWindows": 1,
        "late": {"minimum": 0.5, "maximum": 0.8},
    }

    async def body(world: World) -> None:
        busy = [BUSY]

        async def windows_close(kubelet: Kubelet) -> None:
            for number in itertools.count(1):
                for address in kubelet.aggregators:
                    world.pages.responses[address] = page(number, busy[0])
                await asyncio.sleep(1.0)

        async with Kubelet(world.api) as kubelet:
            cluster = Cluster(world.api, kubelet)
            reported = {"prometheus_url": world.prometheus.url, "prometheus_interval_seconds": 1.0}
            async with cluster.operator(**reported, progress_seconds=0.2):
                await world.api.put("backupsyncjobs", job(**forever(), stragglers=stragglers))
                async with cluster.beside(windows_close(kubelet)):

                    def named() -> bool:
                        return bool(cluster.condition("StragglersPresent").get("status") == "True")

                    await cluster.until("named", named)
                    ranks = cluster.status()["ranks"]
                    assert {r["rank"]: r["verdict"] for r in ranks}[2] == "Straggler"
                    assert "digits-worker-2-1" in cluster.running_pods(), "Observe mode replaces no worker"
                    busy[0] = even
                    await cluster.until("recovered", lambda: not named())

    run(body)


def test_promtool_accepts_the_query(binary: Path, run: Callable[..., Any]) -> None:
    promtool = str(tool("promtool"))
    query = promql(ASKED)
    done = subprocess.run(
        [promtool, "--experimental", "promql", "format", query], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr

    async def body(world: World) -> None:
        await world.pod(AGGREGATOR, page(1))
        await world.query_until(window(1))
        reported = await asyncio.create_subprocess_exec(
            promtool, "query", "instant", world.prometheus.url, query, stdout=asyncio.subprocess.PIPE
        )
        out = (await reported.communicate())[0].decode()
        assert reported.returncode == 0
        assert out.count("backupsync_worker_busy_seconds") == len(BUSY), "only medians"
        assert 'quantile="0.9"' not in out

    run(body)
