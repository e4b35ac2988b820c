"""The operator's HTTP server: liveness and readiness checks, and the metrics endpoint."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from aiohttp import web

from backupsync_operator.telemetry.metrics import OperatorMetrics

STUCK_SECONDS: Final = 120.0
"""How long a job may be queued or reconciled before liveness fails: several request timeouts and a margin."""

Check = Callable[[], str]
"""Returns a description of the problem, or an empty string."""


class HttpServer:
    """Serves /metrics, and the named checks of liveness (/healthz) and readiness (/readyz), until closed."""

    def __init__(self, metrics: OperatorMetrics) -> None:
        self.alive: dict[str, Check] = {}
        self.ready: dict[str, Check] = {}
        self._metrics = metrics
        self._runner: web.AppRunner | None = None
        self.port = 0

    async def start(self, port: int) -> None:
        """Listen at `port` on every address or, if it is 0, at a free port on localhost. Raises OSError."""
        application = web.Application()
        application.router.add_get("/healthz", partial(self._respond, self.alive))
        application.router.add_get("/readyz", partial(self._respond, self.ready))
        application.router.add_get("/metrics", self._exposition)
        self._runner = web.AppRunner(application, access_log=None)
        await self._runner.setup()
        # Bind IPv4 and IPv6, except for an ephemeral port, which would differ between the two.
        host = None if port else "127.0.0.1"
        site = web.TCPSite(self._runner, host, port, reuse_address=True)
        await site.start()
        self.port = int(self._runner.addresses[0][1])

    async def close(self) -> None:
        """Stop serving."""
        if self._runner is not None:
            await self._runner.cleanup()

    async def _exposition(self, _: web.Request) -> web.Response:
        headers = {"Content-Type": "text/plain; version=0.0.4; charset=utf-8"}
        return web.Response(body=self._metrics.exposition(), headers=headers)

    async def _respond(self, checks: Mapping[str, Check], _: web.Request) -> web.Response:
        results = ((name, check()) for name, check in checks.items())
        if problems := [f"{name}: {problem}" for name, problem in results if problem]:
            return web.Response(status=503, text="\n".join(problems) + "\n")
        return web.Response(text="ok\n")
