"""The command line and the aggregator of DDP mode under the user's own launcher."""

import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import msgspec
import pytest
import zmq

from backupsync.ddp import __main__ as command_line
from backupsync.ddp import standalone
from backupsync.trace import read_trace
from backupsync.wire import ddp_messages as wire
from backupsync.wire.auth import worker_proof
from backupsync.wire.frames import decode, encode
from backupsync_worker.ddp import start

KEY = bytes(range(32))
HELLO = wire.RankHello(standalone.JOB, 0, 1, wire.DDP_PROTOCOL, bytes(32))


def proof_for(challenge_frames):
    challenge, _ = decode(challenge_frames, 0, wire.TO_RANK)
    return wire.RankProof(worker_proof(KEY, HELLO, challenge))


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
