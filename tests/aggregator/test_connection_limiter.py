"""Connections that do not join are closed if they are too many or send too much; workers never are."""

import select
import socket
from contextlib import ExitStack

import pytest
import zmq
from message_facts import mentions

from backupsync_aggregator.network import connection_limits
from backupsync_aggregator.network.connection_limits import RECEIVE_LIMIT
from backupsync_aggregator.network.transport import Link

from .running_aggregator import free_port

PATIENCE_MS = 60_000


@pytest.fixture(params=["127.0.0.1", "*"])
def line(request, small_wire):
    """A link, its port, and a peer that connects once."""
    port = free_port()
    link = Link(f"tcp://{request.param}:{port}", small_wire, None)
    context = zmq.Context()
    peer = context.socket(zmq.DEALER)
    peer.reconnect_ivl, peer.sndtimeo = -1, PATIENCE_MS
    peer.connect(f"tcp://127.0.0.1:{port}")
    yield link, port, peer
    context.destroy(linger=0)
    link.close(0)


def send_message(link, peer, *, joined=False) -> None:
    peer.send(b"word")
    assert link.socket.poll(PATIENCE_MS)
    link.limiter.count_message(link.receive()[1][0], joined=joined)


def test_a_connection_that_keeps_sending_without_joining_is_closed(line):
    link, _, peer = line
    ends = peer.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    for _ in range(RECEIVE_LIMIT + 1):
        send_message(link, peer)
    assert ends.poll(PATIENCE_MS)
    peer.disable_monitor()
    ends.close()


def test_the_oldest_unjoined_connections_are_closed_and_a_worker_stays(line, monkeypatch, caplog):
    link, port, peer = line
    monkeypatch.setattr(connection_limits, "allowed_files", lambda: 100)
    send_message(link, peer, joined=True)
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 20)) for _ in range(20)]
        assert all(one.recv(64) for one in idle), "every connection should get a greeting"
        link.limiter.enforce_limit()
        assert [one.recv(64) for one in idle[:4]] == [b""] * 4
        rest = select.poll()
        for one in idle[4:]:
            rest.register(one, select.POLLIN)
        assert rest.poll(0) == []
    send_message(link, peer)
    assert mentions(caplog.text, "20", "not authenticated", "limit", "100")
