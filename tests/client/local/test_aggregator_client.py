"""The local aggregator client, against a scripted server."""

import json
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgspec
import pytest
from waiting import eventually

from backupsync.protocol.control_api import AggregatorStatus, Desired
from backupsync_client.local.aggregator_client import (
    MAX_RESPONSE_BYTES,
    AggregatorClient,
    StatusPoller,
    UnreachableError,
    read_port,
)


class Scripted:
    """A fake aggregator HTTP server that rejects some desired states before it applies one."""

    def __init__(self, epoch=1, refusals=0):
        self.epoch, self.refusals, self.applied, self.tokens = epoch, refusals, (0, 0), []
        self.body, self.endless, self.lacking = None, None, 0
        outer = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self):
                status = AggregatorStatus(
                    job="j", uid="u", epoch=outer.epoch, phase="Training", applied=outer.applied
                )
                self._answer(200, outer.body or msgspec.json.encode(status))

            def do_POST(self):
                outer.tokens.append(self.headers["Authorization"])
                document = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                if outer.refusals:
                    outer.refusals -= 1
                    return self._answer(503, b"busy")
                order = (document["term"], document["generation"])
                if order < outer.applied:
                    return self._answer(409, b"{}")
                outer.applied = order
                return self._answer(200, b"{}")

            def _answer(self, code, body):
                self.send_response(code)
                if outer.endless:
                    self._never_end(*outer.endless)
                    return
                self.send_header("Content-Length", str(len(body) + outer.lacking))
                self.end_headers()
                self.wfile.write(body)

            def _never_end(self, piece, pause):
                self.end_headers()
                with suppress(ConnectionError):
                    while True:
                        self.wfile.write(piece)
                        time.sleep(pause)

            def log_message(self, *_):
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.port = self.server.server_address[1]
        threading.Thread(target=self.server.serve_forever, daemon=True).start()


@pytest.fixture
def scripted():
    made = []

    def make(**options):
        made.append(Scripted(**options))
        return made[-1]

    yield make
    for one in made:
        one.server.shutdown()
        one.server.server_close()


@pytest.fixture
def poller(tmp_path):
    made = []

    def make(port, epoch=1, written=1):
        (tmp_path / "http.json").write_text(json.dumps({"port": port, "epoch": written}))
        made.append(StatusPoller(tmp_path / "http.json", epoch, "secret", lambda: None))
        return made[-1]

    yield make
    for one in made:
        one.close()


def desired(generation):
    return Desired(term=0, generation=generation, members=(), workers=1, backup_workers=0)


def test_the_latest_status_is_kept(scripted, poller):
    polled = poller(scripted().port)
    eventually(lambda: polled.latest is not None)
    assert polled.latest.phase == "Training"


def test_a_desired_state_is_sent_until_it_is_applied_with_the_control_token(scripted, poller):
    aggregator = scripted(refusals=2)
    polled = poller(aggregator.port)
    polled.set_desired(desired(3))
    eventually(lambda: polled.latest is not None and polled.latest.applied == (0, 3))
    assert set(aggregator.tokens) == {"Bearer secret"}
    assert len(aggregator.tokens) >= 3


def test_polling_continues_after_the_port_file_is_deleted(scripted, poller, tmp_path):
    polled = poller(scripted().port)
    eventually(lambda: polled.latest is not None)
    (tmp_path / "http.json").unlink()
    polled.set_desired(desired(3))
    eventually(lambda: polled.latest.applied == (0, 3))


def test_the_status_of_another_epoch_is_ignored(scripted, poller):
    stale = scripted(epoch=1)
    polled = poller(stale.port, epoch=2, written=2)
    stale_calls = poller(stale.port, epoch=1, written=1)
    eventually(lambda: stale_calls.latest is not None)
    assert polled.latest is None


def test_an_outdated_desired_state_is_rejected_without_an_error(scripted):
    aggregator = scripted()
    client = AggregatorClient(aggregator.port, "secret")
    assert client.control(desired(5))
    assert not client.control(desired(4))


def test_an_invalid_response_and_a_silent_port_are_unreachable(scripted):
    aggregator = scripted()
    aggregator.body = b"{}"
    with pytest.raises(UnreachableError, match="invalid response"):
        AggregatorClient(aggregator.port, "secret").status()
    with pytest.raises(UnreachableError):
        AggregatorClient(1, "secret").status()


@pytest.mark.parametrize(
    ("piece", "pause", "expected"),
    [
        (b" ", 0.02, "no complete response within 0.3 s|timed out"),
        (b" " * 2**20, 0.0, f"larger than {MAX_RESPONSE_BYTES} bytes"),
    ],
)
@pytest.mark.parametrize("ask", [AggregatorClient.status, AggregatorClient.metrics])
def test_an_endless_response_is_unreachable(scripted, ask, piece, pause, expected):
    aggregator = scripted()
    aggregator.endless = piece, pause
    with pytest.raises(UnreachableError, match=expected):
        ask(AggregatorClient(aggregator.port, "secret", 0.3 if pause else 30.0))


def test_a_truncated_response_is_an_error(scripted):
    aggregator = scripted()
    aggregator.lacking = 7
    with pytest.raises(UnreachableError, match="IncompleteRead"):
        AggregatorClient(aggregator.port, "secret").metrics()


def test_a_port_file_of_another_epoch_or_half_written_holds_no_port(tmp_path):
    path = tmp_path / "http.json"
    assert read_port(path) is None
    path.write_text('{"port": 47')
    assert read_port(path) is None
    path.write_text('{"port": 4711, "epoch": 1}')
    assert read_port(path, 1) == 4711
    assert read_port(path, 2) is None


def test_the_time_without_a_valid_response_spans_polls_and_ends_with_one(scripted, poller):
    aggregator = scripted()
    aggregator.body = b"not a status"
    polled = poller(aggregator.port)
    eventually(lambda: polled.unanswered_seconds > 0.5)
    aggregator.body = None
    eventually(lambda: polled.unanswered_seconds == 0)
