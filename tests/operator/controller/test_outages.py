"""kopf's log output during an API server outage is reduced to one warning."""

import logging
import sys
from collections.abc import Callable
from typing import Any

import aiohttp
import kopf
import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions

from backupsync_operator.controller.informers import LOGGERS, OUTAGE_END_SECONDS, OutageLogFilter

RETRY = "Request attempt #1/9 failed; will retry: GET https://api/pods -> ClientConnectorError('refused')"
ENDS = "Request attempt #9/9 failed; escalating: GET https://api/pods -> "


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def filtered(text: str, filter_: OutageLogFilter, error: BaseException | None = None) -> str:
    """Return the filtered form of an error that kopf logs, or "" if it is suppressed."""
    info: Any = None
    if error is not None:
        try:
            raise error
        except type(error):
            info = sys.exc_info()
    record = logging.LogRecord("kopf", logging.ERROR, "api.py", 1, text, (), info)
    if not filter_.filter(record):
        return ""
    return f"{record.levelname} {record.getMessage()}{' with a traceback' if record.exc_info else ''}"


def test_an_outage_is_one_warning_however_long_it_lasts(clock: Clock) -> None:
    filter_ = OutageLogFilter(clock)
    first = filtered(RETRY, filter_)
    assert mentions(first, "WARNING", "not responding", "ClientConnectorError('refused')")
    for _ in range(100):
        clock.now += 30.0
        assert filtered(RETRY, filter_) == ""
        assert filtered(f"{ENDS}ClientConnectorError('refused')", filter_) == ""
    clock.now += OUTAGE_END_SECONDS + 1
    assert filtered(RETRY, filter_) == first


def test_a_forbidden_namespace_is_a_separate_outage(clock: Clock) -> None:
    filter_ = OutageLogFilter(clock)
    closed = RETRY.replace("api/pods", "api/v1/namespaces/team-b/pods?watch=true")
    closed = closed.replace("ClientConnectorError('refused')", "APIForbiddenError('no')")
    assert mentions(filtered(closed, filter_), "WARNING", "namespace team-b", "APIForbiddenError('no')")
    assert filtered(closed, filter_) == ""
    assert filtered(RETRY, filter_).startswith("WARNING the API server is not responding")


def test_a_lost_connection_needs_no_traceback(clock: Clock) -> None:
    lost = aiohttp.ServerDisconnectedError()
    line = filtered("Watcher for pods has failed", OutageLogFilter(clock), lost)
    assert line.startswith("WARNING the API server is not responding")
    assert "traceback" not in line


def test_rejected_credentials_are_an_outage_and_watcher_failures_are_filtered(
    clock: Clock,
) -> None:
    filter_ = OutageLogFilter(clock)
    refused = kopf.LoginError("Ran out of valid credentials.")
    refused.__cause__ = ValueError("Unauthorized")
    line = filtered("Watcher for pods has failed: Ran out of valid credentials.", filter_, refused)
    assert mentions(line, "WARNING", "credentials", "Unauthorized")
    assert filtered("Watcher for nodes has failed: Connection closed.", filter_, RuntimeError("closed")) == ""


@pytest.mark.parametrize("text", [f"{ENDS}APIForbiddenError('pods is forbidden')", "Something else"])
def test_fatal_errors_pass_through_unchanged(clock: Clock, text: str) -> None:
    filter_ = OutageLogFilter(clock)
    filtered(RETRY, filter_)
    assert filtered(text, filter_) == f"ERROR {text}"
    assert filtered("A bug", filter_, KeyError("x")) == "ERROR A bug with a traceback"


def test_an_operator_cut_off_from_its_server_warns_once(
    run: Callable[..., Any], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    raw_messages: list[str] = []
    original = OutageLogFilter.filter

    def listen(self: OutageLogFilter, record: logging.LogRecord) -> bool:
        raw_messages.append(record.getMessage())
        return original(self, record)

    monkeypatch.setattr(OutageLogFilter, "filter", listen)
    for name in LOGGERS:  # an outage of the test before must not count as the same one
        monkeypatch.setattr(logging.getLogger(name), "filters", [])

    def logged() -> list[logging.LogRecord]:
        return [r for r in caplog.records if r.name in LOGGERS and r.levelno >= logging.WARNING]

    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            cluster.sever(operator)
            cluster.api.cut_watches()
            await cluster.until("tries in vain", lambda: len(raw_messages) > 20)
            cluster.api.severed.clear()
            await cluster.kubelet.exit("digits-worker-1-1", 1, "a crash")
            await cluster.until("its successor", lambda: "digits-worker-1-2" in cluster.running_pods())

    run(body)
    assert [(r.levelname, r.exc_info) for r in logged()] == [("WARNING", None)]
