"""Unknown peers that connect to a job training over TCP."""

import socket
import struct
import time
from contextlib import ExitStack, suppress

import pytest

LIMIT = 256
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(20, b"\0") + bytes(32)
READY = b"\x05READY\x0bSocket-Type" + struct.pack(">I", 6) + b"DEALER"
EMPTY_MESSAGE = b"\x00\x00"
PING = b"\x04\x07\x04PING\x00\x00"


@pytest.mark.parametrize("which", ["-Sn", "-n"], ids=["soft", "hard"])
def test_more_idle_connections_than_the_file_limit_do_not_lose_the_model(job, free_port, which):
    port, _ = free_port
    job.write(
        program={"args": {"step_seconds": 0.02}},
        aggregation={"wire": {"transport": "Tcp", "port": port}},
        training={"iterations": 100},
    )
    job.start_cold(shell=f"ulimit {which} {LIMIT}; exec RUN").wait_for_iteration(1)
    with ExitStack() as connections:
        for _ in range(LIMIT + 50):
            connections.enter_context(socket.create_connection(("127.0.0.1", port)))
        assert job.finish() == 0, job.explain()
    assert job.traced_iterations() == 100


def flood(port: int, message: bytes) -> None:
    """Send a ZeroMQ greeting and thousands of empty messages, then disconnect."""
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as peer:
        peer.settimeout(0.05)
        peer.sendall(GREETING)
        peer.recv(64)
        peer.sendall(b"\x04" + bytes([len(READY)]) + READY)
        peer.sendall(message * 5000)
        peer.recv(64)


@pytest.mark.parametrize("message", [EMPTY_MESSAGE, EMPTY_MESSAGE + PING], ids=["messages", "pings"])
def test_floods_of_aborted_connections_do_not_crash_the_aggregator(job, free_port, message):
    """Many unread messages on closed connections make libzmq's heartbeats abort."""
    port, _ = free_port
    job.write(
        program={"args": {"step_seconds": 0.05}},
        aggregation={"wire": {"transport": "Tcp", "port": port, "heartbeatSeconds": 0.1}},
        training={"iterations": 200},
    )
    job.start().wait_for_iteration(1)
    for _ in range(5):
        for _ in range(30):
            flood(port, message)
        time.sleep(1.0)  # a heartbeat of these connections would be due
    assert job.finish() == 0, job.explain()
    assert job.status.aggregator.attempt == 1, job.explain()
