"""The operator's Prometheus client connected to a test server, and sample responses."""

import asyncio
from collections.abc import Awaitable, Callable
from ssl import SSLContext
from typing import Any

from aiohttp import web

from backupsync.planner.stragglers.samples import Samples
from backupsync_operator.prometheus.client import PrometheusClient, Server
from backupsync_operator.prometheus.poller import SampleSource
from backupsync_operator.prometheus.queries import JobQuery
from backupsync_operator.telemetry.metrics import OperatorMetrics
from monitoring.fake_prometheus import FakePrometheus, Handler, scraped
from monitoring.metrics_page import page

ASKED = JobQuery("lab", "digits", "u-1", 1, 60.0)
PAGE = page(1)
HEALTHY = scraped(PAGE)


def plain(body: bytes | str, content: str = "application/json", status: int = 200, **headers: str) -> Handler:
    async def handler(_: web.Request) -> web.StreamResponse:
        raw = body.encode() if isinstance(body, str) else body
        return web.Response(body=raw, status=status, headers={"Content-Type": content, **headers})

    return handler


class Connection:
    """The operator's client for one server, with a clock that the test controls."""

    def __init__(self, server: FakePrometheus, **reported: Any) -> None:
        self.server, self.metrics = server, OperatorMetrics()
        self.client = PrometheusClient(Server(**{"url": server.url, "timeout_seconds": 0.5, **reported}))
        self.source = SampleSource(self.client, self.metrics, interval=0.01)

    async def ask(self, question: JobQuery = ASKED) -> Samples:
        return await self.source.samples(question)

    async def until_well(self) -> Samples:
        async with asyncio.timeout(30):
            while (heard := await self.ask()).problem:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
        return heard


def run(
    body: Callable[[Connection], Awaitable[None]],
    say: Handler = HEALTHY,
    tls: SSLContext | None = None,
    **reported: Any,
) -> None:
    async def whole() -> None:
        async with FakePrometheus(say, tls) as server:
            line = Connection(server, **reported)
            try:
                async with asyncio.timeout(60):
                    await body(line)
            finally:
                await line.client.close()

    asyncio.run(whole())
