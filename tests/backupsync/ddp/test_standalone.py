"""The command line and the aggregator of DDP mode under the user's own launcher."""

import subprocess
import sys
from contextlib import ExitStack
from socket import create_server
from types import SimpleNamespace
from urllib.request import urlopen

import msgspec
import pytest
import zmq
from message_facts import mentions

from backupsync.ddp import __main__ as command_line
from backupsync.ddp import standalone
from backupsync.ddp.server import RankServer
from backupsync.ddp.standalone_metrics import MetricsEndpoint, parse_port
from backupsync.ddp.totals import SkipTotals
from backupsync.protocol.status_fields import Hang
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.auth import peer_proof
from backupsync.protocol.wire.frames import decode, encode
from backupsync.protocol.wire.messages import PROTOCOL
from backupsync.trace import read_trace
from backupsync_worker.ddp import start

KEY = bytes(range(32))
HELLO = wire.RankHello(standalone.JOB, 0, 1, PROTOCOL, bytes(32))


def proof_for(challenge_frames):
    challenge, _ = decode(challenge_frames, 0, wire.TO_RANK)
    return wire.RankProof(peer_proof(KEY, HELLO, challenge))


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_only_a_separator_before_the_script_is_dropped(monkeypatch, separator):
    started = []
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setattr(sys, "argv", ["backupsync.ddp", *separator, __file__, "--port", "1", "--", "a"])
    monkeypatch.setattr(sys, "path", ["", *sys.path])
    monkeypatch.setattr(command_line, "enable", lambda *_, **__: None)
    monkeypatch.setattr(start, "run_script", lambda *command, module: started.append((*command, module)))
    command_line.main()
    assert started == [(__file__, ["--port", "1", "--", "a"], False)]


class ScriptedRouter:
    """The socket of a job with one rank, which joins and later reports one pass. Waiting advances `now`."""

    def __init__(self, reports_at):
        self.now = 0.0
        self.pending = [(0.0, HELLO), (reports_at, wire.Done(iteration=0))]
        self.is_challenged = False

    def poll(self, milliseconds):
        assert milliseconds > 0, "the aggregator would spin"
        self.now += milliseconds / 1000
        assert self.now < 60, "the aggregator would never end"

    def recv_multipart(self, _):
        if not self.pending or self.pending[0][0] > self.now:
            raise zmq.Again
        _, message = self.pending.pop(0)
        return [b"rank", *encode(message)]

    def send_multipart(self, frames, _):
        if not self.is_challenged:
            self.is_challenged = True
            self.pending.insert(0, (self.now, proof_for(frames[1:])))


@pytest.mark.parametrize(("seconds_later", "iterations"), [(1.8, 1), (2.6, 0)])
def test_reports_count_for_two_seconds_after_rank_0_has_died(monkeypatch, seconds_later, iterations):
    died_at = 5.0
    router = ScriptedRouter(reports_at=died_at + seconds_later)
    monkeypatch.setattr(standalone, "time", SimpleNamespace(monotonic=lambda: router.now))
    monkeypatch.setattr(standalone, "os", SimpleNamespace(getppid=lambda: 7 if router.now < died_at else 1))
    aggregator = standalone._Aggregator(standalone.Settings("", KEY, 1, 0, 1, None), router, None)
    aggregator.serve()
    assert aggregator.totals.updates == iterations


@pytest.mark.parametrize(("seconds", "is_ignored"), [(29, False), (31, True)])
def test_a_rank_that_never_connects_ends_the_timing_after_thirty_seconds(monkeypatch, seconds, is_ignored):
    router = ScriptedRouter(reports_at=0.0)
    ignored = []

    def parent():
        if router.now >= seconds and not ignored:
            ignored.append(aggregator._server.ignores_training)
        return 1 if ignored else 7

    monkeypatch.setattr(standalone, "time", SimpleNamespace(monotonic=lambda: router.now))
    monkeypatch.setattr(standalone, "os", SimpleNamespace(getppid=parent))
    aggregator = standalone._Aggregator(standalone.Settings("", KEY, 2, 0, 1, None), router, None)
    aggregator.serve()
    assert ignored == [is_ignored]


@pytest.mark.parametrize("text", ["0", "65536", "tcp://10.0.0.1:80"])
def test_an_invalid_metrics_port_is_one_warning(text):
    warnings = []
    assert parse_port(text, warnings.append) is None
    (warning,) = warnings
    assert mentions(warning, "BACKUPSYNC_METRICS_PORT", text, "1 to 65535")


@pytest.mark.integration
def test_a_port_is_served_once_it_is_free_and_names_the_node_of_a_missing_rank():
    server = RankServer("job", KEY, 1, processes=2, send=None, record=None, log=None)
    server._waiting.nodes.update({0: "a", 1: "a", 2: "b", 3: "b"})
    server.hang = Hang(cause="Stuck", seconds=61.0, ranks=(3,))
    warnings = []
    with create_server(("", 0)) as owner:
        port = owner.getsockname()[1]
        endpoint = MetricsEndpoint(port, 2, 0, SkipTotals(), warnings.append)
        endpoint.update(server, 0.0)
        endpoint.update(server, 1.0)
    endpoint.update(server, 2.0)
    with urlopen(f"http://127.0.0.1:{port}/metrics") as response:
        page = response.read().decode()
    assert len(warnings) == 1
    assert 'backupsync_ddp_hang_seconds{cause="Stuck",rank="3"} 61.0' in page
    assert 'backupsync_ddp_missing_rank_info{rank="3",rank_node="b"} 1.0' in page
    assert 'backupsync_ddp_worker_info{rank="1",rank_node="b"} 1.0' in page


@pytest.fixture
def dealer(tmp_path):
    """A connection to a real aggregator, which writes `trace.jsonl`."""
    settings = standalone.Settings("tcp://127.0.0.1:0", KEY, 1, 0, 1, str(tmp_path / "trace.jsonl"))
    command = [sys.executable, "-m", standalone.__name__]
    with ExitStack() as stack:
        process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        stack.callback(process.kill)
        process.stdin.write(msgspec.json.encode(settings) + b"\n")
        process.stdin.flush()
        context = zmq.Context()
        stack.callback(context.destroy, linger=0)
        socket = context.socket(zmq.DEALER)
        socket.rcvtimeo = 30_000
        socket.connect(f"tcp://127.0.0.1:{int(process.stdout.readline())}")
        yield socket


@pytest.mark.integration
def test_the_trace_can_be_read_while_the_job_runs(dealer, tmp_path):
    dealer.send_multipart(encode(HELLO))
    dealer.send_multipart(encode(proof_for(dealer.recv_multipart())))
    dealer.recv_multipart()  # the welcome
    dealer.recv_multipart()  # the first pace, which follows the line about the worker
    assert [line.event for line in read_trace(tmp_path / "trace.jsonl")] == ["joined"]


@pytest.mark.integration
def test_a_peer_that_sends_an_oversized_message_is_disconnected(dealer):
    with dealer.get_monitor_socket(zmq.EVENT_DISCONNECTED) as disconnections:
        dealer.send(bytes(100_000))
        assert disconnections.poll(10_000)
        dealer.disable_monitor()
