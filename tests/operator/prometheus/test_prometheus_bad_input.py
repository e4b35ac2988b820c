"""Invalid, stale or failed Prometheus responses yield a reason instead of samples, until it recovers."""

import asyncio
import gzip
import json
import random
import time
from email.utils import formatdate
from typing import Any

import pytest
from aiohttp import web
from monitoring.fake_prometheus import TARGET, Handler, answer, json_answer, matrix, scraped
from monitoring.metrics_page import BUSY, page
from monitoring.prometheus_connection import ASKED, HEALTHY, PAGE, Connection, plain, run
from waiting import until

from backupsync.planner.stragglers.samples import Samples
from backupsync_operator.prometheus.client import MAX_RESPONSE_BYTES, PrometheusClient, Server
from backupsync_operator.prometheus.poller import MAX_CONCURRENT_QUERIES, OUTAGE_THRESHOLD, SampleSource
from backupsync_operator.prometheus.queries import parse_response

WINDOW = "backupsync_window_id"


def streaming(chunk: bytes, pause: float = 0.0) -> Handler:
    """Return a handler that streams an endless body."""

    async def handler(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        try:
            while True:
                await response.write(chunk)
                await asyncio.sleep(pause)
        except (ConnectionError, asyncio.CancelledError):
            return response

    return handler


async def never(_: web.Request) -> web.StreamResponse:
    await asyncio.sleep(3600)
    raise AssertionError


async def hangs_up(request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.write(
        b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 99\r\n\r\n{"
    )
    request.transport.close()
    return web.Response()


def corrupted(old: str, new: str) -> Handler:
    """Return a handler that serves the response with `old`, which must occur, replaced by `new`."""
    assert old in PAGE, PAGE
    return scraped(PAGE.replace(old, new))


def rows(*made: Any, **more: Any) -> Handler:
    return json_answer(answer(*made, **more))


def row(*values: Any, **metric: str) -> dict[str, Any]:
    return {"metric": {"__name__": "backupsync_window_id", **TARGET, **metric}, "values": list(values)}


BAD: dict[str, tuple[Handler, str, str]] = {
    "500": (plain("oops", "text/plain", 500), "PrometheusFailed", "returned HTTP 500"),
    "502 with a page": (plain("<html>", "text/html", 502), "PrometheusFailed", "returned HTTP 502"),
    "503 with JSON": (json_answer({"status": "error"}, 503), "PrometheusFailed", "returned HTTP 503"),
    "429": (plain("", "text/plain", 429), "PrometheusOverloaded", "too many requests"),
    "401": (plain("", "text/plain", 401), "PrometheusUnauthorized", "401 for a request with no credentials"),
    "403": (plain("", "text/plain", 403), "PrometheusUnauthorized", "returned HTTP 403"),
    "404": (plain("", "text/plain", 404), "NotPrometheus", "base URL that precedes /api/v1/query"),
    "redirect": (
        plain("", status=302, Location="https://sso.example/login"),
        "PrometheusRedirects",
        "prometheus.url may have to be set to https://sso.example/login",
    ),
    "a web page": (plain("<!doctype html>", "text/html"), "NotPrometheus", "returned text/html"),
    "no type": (plain("", "application/octet-stream"), "NotPrometheus", "check that it is a Prometheus"),
    "bad query": (
        json_answer({"status": "error", "errorType": "bad_data", "error": "parse error at char 3"}, 400),
        "QueryRefused",
        "parse error at char 3",
    ),
    "too much of a query": (
        json_answer({"status": "error", "error": "too many samples"}, 422),
        "QueryRefused",
        "too many samples",
    ),
    "cut JSON": (plain('{"status": "succ'), "AnswerInvalid", "an invalid response"),
    "empty": (plain(""), "AnswerInvalid", "an invalid response"),
    "no data": (json_answer({"status": "success"}), "AnswerInvalid", "no data"),
    "another type": (
        json_answer({"status": "success", "data": {"resultType": "vector", "result": []}}),
        "AnswerInvalid",
        "vector",
    ),
    "not UTF-8": (plain(b'{"status": "\xff\xfe"}'), "AnswerInvalid", "invalid response"),
    "without bottom": (plain('{"x":' + "[" * 100_000), "AnswerInvalid", "invalid response"),
    "a value that is no number": (rows(row([1.0, "many"])), "AnswerInvalid", "many"),
    "a time that is no number": (rows(row(["now", "1"])), "AnswerInvalid", "invalid response"),
    "a time beyond time": (rows(row([1e308, "1"])), "MetricsFromTheFuture", "clocks are synchronized"),
    "part of it": (
        rows(warnings=["store-2 is \x1b[31mdown"]),
        "AnswerIncomplete",
        "store-2 is [31mdown",
    ),
    "endless": (streaming(b" " * 1_000_000), "AnswerTooLarge", f"exceeds {MAX_RESPONSE_BYTES} bytes"),
    "a bomb": (
        plain(gzip.compress(b" " * (MAX_RESPONSE_BYTES + 1)), **{"Content-Encoding": "gzip"}),
        "AnswerTooLarge",
        "exceeds",
    ),
    "silence": (never, "PrometheusTimeout", "no complete response within 0.5 s"),
    "a trickle": (streaming(b" ", 0.01), "PrometheusTimeout", "no complete response within 0.5 s"),
    "half a body": (hangs_up, "PrometheusUnreachable", "http://localhost"),
    "no such series": (rows(), "MetricsMissing", "job_uid='u-1'"),
    "series without values": (rows(row()), "MetricsMissing", "PodMonitor"),
    "series of another job": (scraped(PAGE, job_uid="u-2"), "AnswerInvalid", "series of digits-aggreg"),
    "series of another tenant": (scraped(PAGE, namespace="other"), "AnswerInvalid", "an invalid response"),
    "series of nobody": (rows(row([time.time(), "3"], __name__="up")), "MetricsMissing", "no metrics"),
    "stale": (scraped(PAGE, ago=90), "MetricsStale", "staleSeconds is 60"),
    "ahead": (scraped(PAGE, ago=-600), "MetricsFromTheFuture", "s in the future"),
    "a clock behind": (
        scraped(PAGE, ago=600, date="Tue, 01 Jan 2019 00:00:00 GMT"), "ClocksDiffer", "behind the operator's",
    ),
    "a clock ahead": (
        scraped(PAGE, date="Fri, 01 Jan 2100 00:00:00 GMT"), "ClocksDiffer", "ahead of the operator's",
    ),
    "two targets": (
        rows(*matrix(PAGE, time.time()), *matrix(PAGE, time.time(), instance="10.9.9.9:8080")),
        "MetricsAmbiguous",
        'instance="10.9.9.9:8080"',
    ),
    "ranks pushed aside": (scraped(PAGE, exported_rank="1"), "LabelsClash", "of digits-aggregator-1 to"),
    "window NaN": (corrupted(f"{WINDOW} 1.0", f"{WINDOW} NaN"), "MetricsInvalid", WINDOW),
    "window infinite": (corrupted(f"{WINDOW} 1.0", f"{WINDOW} +Inf"), "MetricsInvalid", WINDOW),
    "window negative": (corrupted(f"{WINDOW} 1.0", f"{WINDOW} -3"), "MetricsInvalid", WINDOW),
    "no valid worker": (corrupted("_worker_window_id{", "_worker_wind{"), "MetricsInvalid", "no worker has"),
}  # fmt: skip


@pytest.mark.parametrize("what", BAD)
def test_a_bad_response_yields_a_reason_and_then_recovers(what: str) -> None:
    respond, reason, message = BAD[what]

    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert (samples.reason, samples.workers, samples.window_id) == (reason, (), 0)
        assert message in samples.problem, samples.problem
        assert samples.problem.isprintable()
        assert len(samples.problem) < 600
        connection.server.say = HEALTHY
        assert {(w.rank, w.attempt): w.busy_p50 for w in (await connection.until_well()).workers} == BUSY

    # Use a short timeout only where the case tests a timeout; a busy machine may be slow.
    run(body, respond, timeout_seconds=0.5 if reason == "PrometheusTimeout" else 30.0)


@pytest.mark.parametrize("invalid", ["NaN", "+Inf", "-Inf", "-0.1", "0"])
def test_an_invalid_busy_time_is_dropped(invalid: str) -> None:
    """The other workers are still read, and `assess` decides how to treat the missing sample."""
    old = 'backupsync_worker_busy_seconds{attempt="1",quantile="0.5",rank="2"} 0.4'

    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert {w.rank: w.samples for w in samples.workers} == {0: 15, 1: 15, 2: 0}
        assert {w.busy_p50 for w in samples.workers} == {0.1, 0.0}

    run(body, corrupted(old, old.replace("0.4", invalid)))


def test_no_cookie_is_kept() -> None:
    """Cookies would accumulate until the server rejected every request as too large."""

    async def respond(request: web.Request) -> web.StreamResponse:
        response = await (plain("", "text/plain", 400) if request.cookies else HEALTHY)(request)
        response.set_cookie("session", "x" * 1000)
        return response

    async def body(connection: Connection) -> None:
        for _ in range(3):
            assert (await connection.ask()).problem == ""

    run(body, respond)


def test_consecutive_targets_are_not_ambiguous() -> None:
    """A pod came back with another address while scrapes of the old one are still recent."""

    def later(rows: list[dict[str, Any]], *times: float) -> list[dict[str, Any]]:
        return [r | {"values": [[t, r["values"][0][1]] for t in times]} for r in rows]

    now = time.time()
    before = later(matrix(PAGE, now, instance="10.1.1.1:8080"), now - 40, now - 30)
    after = later(matrix(page(2), now), now - 20, now - 10)

    async def body(connection: Connection) -> None:
        assert (await connection.ask()).window_id == 2

    run(body, rows(*before, *after))


def at(rows: list[dict[str, Any]], *times: float) -> list[dict[str, Any]]:
    """Return the same series with samples at these times."""
    return [{**r, "values": [[t, r["values"][0][1]] for t in times]} for r in rows]


def of(rank: str) -> list[dict[str, Any]]:
    """The series of one worker; of the job itself where `rank` is empty."""
    return [r for r in matrix(page(2, BUSY | {(9, 1): 5.0}), 0.0) if r["metric"].get("rank", "") == rank]


def samples_at(now: float, *series: dict[str, Any], stale_after: float = 60.0) -> Samples:
    return parse_response(json.dumps(answer(*series)).encode(), ASKED._replace(stale_after=stale_after), now)


def ranks_in(*made: list[dict[str, Any]]) -> list[int]:
    """Return the ranks that have samples in these series."""
    received: list[int] = []

    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert (samples.problem, samples.window_id) == ("", 2)
        received.extend(worker.rank for worker in samples.workers)

    run(body, rows(*(row for some in made for row in some)))
    return received


def test_a_series_missing_from_later_scrapes_has_ended() -> None:
    last = time.time() - 11
    assert ranks_in(at(of("") + of("0"), last - 15, last), at(of("9"), last - 30, last - 15)) == [0]


@pytest.mark.parametrize("times", [(970, 985, 1000), (990, 995, 1000)])
@pytest.mark.parametrize("seed", range(5))
def test_a_scrape_that_has_arrived_in_part_is_not_used_yet(seed: int, times: tuple[float, ...]) -> None:
    """Remote write divides the series of a scrape between batches."""
    series = matrix(PAGE, 0.0)
    random.Random(seed).shuffle(series)
    half = len(series) // 2
    partial = samples_at(1003, *at(series[:half], *times), *at(series[half:], *times[:-1]))
    assert partial.workers
    assert partial == samples_at(1003, *at(series, *times[:-1]))


def test_a_series_may_lag_by_several_short_scrapes() -> None:
    received = samples_at(1001, *at(of("") + of("0"), 994, 996, 998, 1000), *at(of("9"), 994, 996))
    assert (received.at, [worker.rank for worker in received.workers]) == (996, [0, 9])


def test_a_whole_scrape_is_used_at_once_also_if_a_series_has_ended_earlier() -> None:
    received = samples_at(1001, *at(of("") + of("0"), 970, 985, 1000), *at(of("9"), 970))
    assert (received.at, [worker.rank for worker in received.workers]) == (1000, [0])


def test_waiting_for_a_series_never_makes_the_samples_stale() -> None:
    received = samples_at(1006, *at(of("") + of("0"), 995, 1000), *at(of("9"), 995), stale_after=10)
    assert (received.problem, received.at) == ("", 1000)


def test_the_content_type_of_victoriametrics_is_accepted() -> None:
    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert (samples.problem, samples.window_id) == ("", 1)

    text = json.dumps(answer(*matrix(PAGE, time.time())))
    run(body, plain(text, "application/stream+json; charset=utf-8"))


def test_series_of_two_replicas_are_combined() -> None:
    """Thanos picks a replica for each series independently, and sometimes switches."""
    now = time.time()
    first, second = (now - 30, now - 15, now), (now - 37, now - 22, now - 7)
    assert ranks_in(at(of("") + of("0"), *first), at(of("1"), *second), at(of("9"), *second[1:])) == [0, 1, 9]
    assert ranks_in(at(of("") + of("0"), *second), at(of("1"), *first)) == [0, 1]


def test_a_store_that_is_down_hides_no_job_of_another() -> None:
    async def body(connection: Connection) -> None:
        assert (await connection.ask()).problem == ""

    run(body, rows(*matrix(PAGE, time.time()), warnings=["store-2, of last year's blocks, is down"]))


def test_a_failed_scrape_is_ignored() -> None:
    """VictoriaMetrics has NaN at its time, in every series."""
    now = time.time() - 11
    failed = [now, "NaN"]
    well = at(of("") + of("0") + of("1"), now - 30, now - 15)
    assert ranks_in([{**r, "values": [*r["values"], failed]} for r in well]) == [0, 1]
    gone = [{**r, "values": [*r["values"], failed]} for r in at(of("9"), now - 30, now - 15)]
    assert ranks_in(at(of("") + of("0"), now - 30, now - 15, now), gone) == [0]


def test_during_an_outage_one_probe_per_interval_serves_all_jobs() -> None:
    async def body(connection: Connection) -> None:
        source = SampleSource(connection.client, connection.metrics, interval=3600.0)
        jobs = [ASKED._replace(job=f"job-{i}") for i in range(100)]
        received = await asyncio.gather(*(source.samples(job) for job in jobs))
        assert {samples.reason for samples in received} == {"PrometheusFailed"}
        assert len(connection.server.requests) <= OUTAGE_THRESHOLD + MAX_CONCURRENT_QUERIES, (
            "only the queries that were already in flight"
        )
        connection.server.requests.clear()
        assert {(await source.samples(job)).reason for job in jobs} == {"PrometheusFailed"}
        assert connection.server.requests == []

    run(body, plain("", "text/plain", 503))


@pytest.mark.parametrize(("skew_seconds", "tolerated"), [(29, True), (-29, True), (31, False), (-31, False)])
def test_the_clocks_may_differ_by_half_the_staleness_limit(skew_seconds: int, tolerated: bool) -> None:
    now = 1_800_000_000
    body = json.dumps({"status": "success", "data": {"resultType": "matrix", "result": []}}).encode()
    date = formatdate(now + skew_seconds, usegmt=True)
    samples = parse_response(body, ASKED._replace(stale_after=60.0), now, date)
    assert samples.reason == ("MetricsMissing" if tolerated else "ClocksDiffer")


def test_a_rejected_query_does_not_block_other_queries() -> None:
    async def respond(request: web.Request) -> web.StreamResponse:
        bad = "job-bad" in request.query["query"]
        return await (json_answer({"status": "error", "error": "no"}, 422) if bad else HEALTHY)(request)

    async def body(connection: Connection) -> None:
        source = SampleSource(connection.client, connection.metrics, interval=3600.0)
        assert (await source.samples(ASKED._replace(job="job-bad"))).reason == "QueryRefused"
        assert (await source.samples(ASKED)).problem == ""

    run(body, respond)


@pytest.mark.parametrize("too_much", ["said", "unsaid"])
def test_one_oversized_job_does_not_block_other_jobs(too_much: str) -> None:
    late = {"status": "error", "errorType": "timeout", "error": "query timed out in expression evaluation"}
    large = json_answer(late, 503) if too_much == "said" else never

    async def respond(request: web.Request) -> web.StreamResponse:
        return await (large if "job-large" in request.query["query"] else HEALTHY)(request)

    async def body(connection: Connection) -> None:
        source = SampleSource(connection.client, connection.metrics, interval=3600.0)
        for _ in range(OUTAGE_THRESHOLD + 1):
            samples = await source.samples(ASKED._replace(job="job-large"))
            assert samples.reason == ("PrometheusFailed" if too_much == "said" else "PrometheusTimeout")
            assert too_much == "unsaid" or "query timed out" in samples.problem
        assert (await source.samples(ASKED)).problem == ""

    run(body, respond)


def test_concurrent_queries_are_limited() -> None:
    release = asyncio.Event()

    async def respond(request: web.Request) -> web.StreamResponse:
        await release.wait()
        return await HEALTHY(request)

    async def body(connection: Connection) -> None:
        asked = asyncio.gather(*(connection.ask(ASKED._replace(job=f"job-{i}")) for i in range(30)))
        await until(lambda: connection.server.at_once == 4)
        release.set()
        await asked
        assert (connection.server.most_at_once, len(connection.server.requests)) == (4, 30)

    run(body, respond, timeout_seconds=30.0)


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("http://127.0.0.1:1", "PrometheusUnreachable"),
        ("http://prometheus.invalid:9090", "PrometheusUnreachable"),
        ("https://{server}", "PrometheusUntrusted"),
        ("http://[::1", "PrometheusUnreachable"),
    ],
)
def test_an_unreachable_server_is_reported_with_its_address(url: str, reason: str) -> None:
    async def body(connection: Connection) -> None:
        place = url.replace("{server}", connection.server.url.removeprefix("http://"))
        client = PrometheusClient(Server(place, timeout_seconds=10.0))
        samples = await SampleSource(client, connection.metrics, interval=0.01).samples(ASKED)
        await client.close()
        assert samples.reason == reason
        assert place in samples.problem

    run(body)
