"""A job whose workers reach the aggregator through one slow link says so, and `plan` agrees."""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
from real_jobs.tcp_proxy import Proxy
from real_jobs.threaded_job import ThreadedJob
from typer.testing import CliRunner

from backupsync.trace import Traffic
from backupsync_client.cli.app import app
from backupsync_client.local.launch_config import LaunchBuilder


@pytest.fixture
def slow_link(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the aggregator listen like a pod, and put a link of 80 Mbit/s between it and all workers."""
    proxies: list[Proxy] = []
    aggregator, worker = LaunchBuilder.aggregator, LaunchBuilder.worker

    def with_endpoint(config: Any, endpoint: str) -> Any:
        return config._replace(launch=msgspec.structs.replace(config.launch, endpoint=endpoint))

    def like_a_pod(*arguments: Any, **options: Any) -> Any:
        config = aggregator(*arguments, **options)
        port = int(config.launch.endpoint.rpartition(":")[2])
        proxies.append(Proxy(port, bytes_per_second=10e6))
        return with_endpoint(config, f"tcp://*:{port}")

    def behind_the_link(*arguments: Any) -> Any:
        return with_endpoint(worker(*arguments), f"tcp://127.0.0.1:{proxies[-1].port}")

    monkeypatch.setattr(LaunchBuilder, "aggregator", like_a_pod)
    monkeypatch.setattr(LaunchBuilder, "worker", behind_the_link)
    yield
    for proxy in proxies:
        proxy.close()


@pytest.mark.usefixtures("slow_link")
def test_the_status_the_report_and_the_plan_recommend_shards(jobs: Callable[[str], ThreadedJob]) -> None:
    job = jobs("slow-link").write(
        program={"entrypoint": "wide:Wide"},
        aggregation={"workers": 3, "backupWorkers": 0, "wire": {"transport": "Tcp"}},
        training={"iterations": 22, "optimizer": {"lr": 1e-6}},
    )
    assert job.run() == 0, job.explain()
    [traffic] = [line for line in job.trace if isinstance(line, Traffic)]
    assert (traffic.gradient_bytes, traffic.one_host) == (4 * 126_001, False)
    assert traffic.parameter_bytes == pytest.approx(traffic.gradient_bytes, abs=4 * 64)
    [warning] = job.status.progress.remarks
    assert warning.fact.startswith("the aggregator's link limits the job"), warning
    assert "sends and receives 3.02 MB" in warning.fact and warning.remedy.startswith(
        "set aggregation.shards: 3 and aggregation.mirrorShards: true "
    )
    assert job.report["remarks"] == [msgspec.to_builtins(warning)]
    plan = CliRunner().invoke(app, ["plan", "--trace", str(job.home.trace_file)])
    assert "--set aggregation.shards=3" in plan.stdout, plan.output


@pytest.mark.usefixtures("slow_link")
def test_explain_names_the_link_and_one_remedy(jobs: Callable[[str], ThreadedJob]) -> None:
    job = jobs("slow-link").write(
        program={"entrypoint": "wide:Wide"},
        aggregation={"workers": 3, "backupWorkers": 0, "wire": {"transport": "Tcp"}},
        training={"iterations": 100_000, "optimizer": {"lr": 1e-6}},
    )
    job.start()
    job.wait(lambda: job.iteration >= 45)
    text = job.call("explain", job.name, "--local").stdout
    _, why, next_step, *_ = text.splitlines()
    assert "communicating" in why
    assert "aggregation.shards" in next_step
    assert text.count("aggregation.shards") == 1
