"""Scraping the aggregator's /metrics, with invalid content or a missing port file."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from monitoring.metrics_page import BUSY, page
from waiting import eventually

from backupsync.spec import StragglerSpec
from backupsync_client.local.aggregator_client import SampleReader

RULE = StragglerSpec.model_validate({"window": {"seconds": 1}, "staleSeconds": 1})


class Page:
    """An aggregator's /metrics endpoint and its scraper."""

    def __init__(self, directory: Path) -> None:
        self.body, self.code = page(1), 200
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(outer.code)
                self.end_headers()
                self.wfile.write(outer.body.encode())

            def log_message(self, *_: Any) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        self.port_file = directory / "http.json"
        self.port_file.write_text(json.dumps({"port": self.server.server_address[1], "epoch": 1}))
        self.reader = SampleReader(self.port_file, 1, RULE, lambda: None)

    def close(self) -> None:
        self.reader.close()
        self.server.shutdown()
        self.server.server_close()


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[Page]:
    made = Page(tmp_path)
    yield made
    made.close()


def test_scraping_continues_after_the_port_file_is_deleted(endpoint: Page) -> None:
    eventually(lambda: endpoint.reader.latest.window_id == 1)
    endpoint.port_file.unlink()
    endpoint.body = page(2)
    eventually(lambda: endpoint.reader.latest.window_id == 2)
    assert {(w.rank, w.attempt): w.busy_p50 for w in endpoint.reader.latest.workers} == BUSY


@pytest.mark.parametrize(
    ("code", "invalid", "reason"),
    [
        (500, "oops", "MetricsStale"),
        (200, "<!doctype html>\n", "MetricsStale"),
        (200, "", "MetricsMissing"),
        (200, page(2).replace("backupsync_window_id 2.0", "backupsync_window_id NaN"), "MetricsInvalid"),
        (200, page(2).replace("_worker_window_id{", "_worker_wind{"), "MetricsInvalid"),
    ],
    # Do not compare the pages themselves: they include the process's memory, so they always differ.
    ids=["an error", "HTML", "nothing", "a window that is no number", "workers of no window"],
)
def test_invalid_metrics_are_reported_and_then_recover(
    endpoint: Page, code: int, invalid: str, reason: str
) -> None:
    eventually(lambda: endpoint.reader.latest.window_id == 1)
    endpoint.body, endpoint.code = invalid, code
    eventually(lambda: endpoint.reader.latest.reason == reason)
    assert endpoint.reader.latest.workers == ()
    endpoint.body, endpoint.code = page(3), 200
    eventually(lambda: endpoint.reader.latest.window_id == 3)
