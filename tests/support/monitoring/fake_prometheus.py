"""A fake Prometheus server, whose responses a test can corrupt."""

import re
import ssl
import time
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web
from prometheus_client.parser import text_string_to_metric_families
from web_server import WebServer

TARGET = {
    "namespace": "lab",
    "pod": "digits-aggregator-1",
    "job_uid": "u-1",
    "job_name": "digits",
    "role": "aggregator",
    "node": "node1",
    "job": "backupsync-jobs",
    "instance": "10.1.2.3:8080",
}
DURATION = re.compile(r"[0-9]+(\.[0-9]+)?|([0-9]+m)?([0-9]+s)?([0-9]+ms)?")
"""A Prometheus duration, simplified: a number, or units without fractions."""
Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


def matrix(page: str, at: float, **target: str) -> list[dict[str, Any]]:
    """The series of one scrape of a metrics page, as a range query returns them."""
    return [
        {"metric": {"__name__": s.name, **s.labels, **TARGET, **target}, "values": [[at, repr(s.value)]]}
        for family in text_string_to_metric_families(page)
        for s in family.samples
    ]


def answer(*rows: dict[str, Any], **more: Any) -> dict[str, Any]:
    """A successful response with these series."""
    return {"status": "success", "data": {"resultType": "matrix", "result": list(rows)}, **more}


def json_answer(body: Any, status: int = 200, **headers: str) -> Handler:
    """Respond with this body as JSON."""

    async def handler(_: web.Request) -> web.StreamResponse:
        return web.json_response(body, status=status, headers=headers)

    return handler


def scraped(page: str, *, ago: float = 0.0, date: str = "", **target: str) -> Handler:
    """Answer with a scrape of the page, from now or from some seconds ago."""
    headers = {"Date": date} if date else {}

    async def handler(_: web.Request) -> web.StreamResponse:
        rows = matrix(page, time.time() - ago, **target)
        return web.json_response(answer(*rows), headers=headers)

    return handler


def scraped_for_any_target(page: Callable[[], str]) -> Handler:
    """Answer with a fresh scrape, for whichever aggregator is queried."""

    async def handler(request: web.Request) -> web.StreamResponse:
        target = dict(re.findall(r'(namespace|pod|job_uid)="([^"]*)"', request.query["query"]))
        return await scraped(page(), **target)(request)

    return handler


class FakePrometheus(WebServer):
    """Serves on 127.0.0.1; `say` is the request handler."""

    name = "localhost"

    def __init__(self, say: Handler, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(web.get("/api/v1/query", self._query), tls=tls)
        self.say = say
        self.requests: list[web.Request] = []
        self.at_once = self.most_at_once = 0

    async def _query(self, request: web.Request) -> web.StreamResponse:
        self.requests.append(request)
        self.at_once += 1
        self.most_at_once = max(self.most_at_once, self.at_once)
        try:
            if not DURATION.fullmatch(longest := request.query["timeout"]):
                message = f'cannot parse "{longest}" to a valid duration'
                return web.json_response(
                    {"status": "error", "errorType": "bad_data", "error": message}, status=400
                )
            return await self.say(request)
        finally:
            self.at_once -= 1
