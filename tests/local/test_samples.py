"""What the engine hears of an aggregator's own /metrics, whatever that page says and wherever its port is."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from window_page import BUSY, page

from backupsync.spec import StragglerSpec
from backupsync_client.local.samples import SampleReader

RULE = StragglerSpec.model_validate({"window": {"seconds": 1}, "staleSeconds": 1})


class Page:
    """An aggregator's /metrics, and the reader of it."""

    def __init__(self, directory: Path) -> None:
        self.says, self.code = page(1), 200
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(outer.code)
                self.end_headers()
                self.wfile.write(outer.says.encode())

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
def said(tmp_path: Path) -> Iterator[Page]:
    made = Page(tmp_path)
    yield made
    made.close()


def eventually(predicate: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 30.0
    while not predicate():
        assert time.monotonic() < deadline, "did not happen in time"
        time.sleep(0.01)


def test_it_is_heard_also_when_the_port_file_was_tidied_away(said: Page) -> None:
    eventually(lambda: said.reader.latest.window_id == 1)
    said.port_file.unlink()
    said.says = page(2)
    eventually(lambda: said.reader.latest.window_id == 2)
    assert {(w.rank, w.attempt): w.busy_p50 for w in said.reader.latest.workers} == BUSY


@pytest.mark.parametrize(
    ("code", "lie", "reason"),
    [
        (500, "oops", "MetricsStale"),
        (200, "<!doctype html>\n", "MetricsStale"),
        (200, "", "MetricsMissing"),
        (200, page(2).replace("backupsync_window_id 2.0", "backupsync_window_id NaN"), "MetricsInvalid"),
        (200, page(2).replace("_worker_window_id{", "_worker_wind{"), "MetricsInvalid"),
    ],
    # Not the pages themselves: they tell the memory of the process that made them, so no two are alike.
    ids=["an error", "HTML", "nothing", "a window that is no number", "workers of no window"],
)
def test_a_page_that_lies_brings_a_reason_and_passes(said: Page, code: int, lie: str, reason: str) -> None:
    eventually(lambda: said.reader.latest.window_id == 1)
    said.says, said.code = lie, code
    eventually(lambda: said.reader.latest.reason == reason)
    assert said.reader.latest.workers == ()
    said.says, said.code = page(3), 200
    eventually(lambda: said.reader.latest.window_id == 3)
