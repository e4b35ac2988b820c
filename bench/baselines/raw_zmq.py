"""The raw ZeroMQ baseline: moves the bytes of an iteration in both directions and does nothing else.

One process sends chunks to every worker and waits for as many bytes back, like synchronous SGD. Nothing is
reassembled, summed or copied.

`raw_zmq.py ENDPOINT WORKERS BYTES CHUNK_BYTES` prints its iteration times until it is killed.
"""

import multiprocessing
import sys
import time
from collections.abc import Callable
from typing import Final, NoReturn

import zmq
from harness.local_runs import print_timing

from backupsync.runtime.malloc_tuning import keep_freed_memory

READY: Final = b"ready"
TCP: Final = "tcp://127.0.0.1:*"
"""An endpoint on a free port."""


def answer(endpoint: str, length: int, chunk: int) -> NoReturn:
    """Run a worker: receive all bytes, then send as many back."""
    server = connected(endpoint)
    pieces = chunks(length, chunk)
    while True:
        for _ in pieces:
            server.recv(copy=False)
        for piece in pieces:
            server.send(piece, copy=False)


def serve(endpoint: str, workers: int, length: int, chunk: int) -> NoReturn:
    """Run the server."""
    socket, routes = gather(endpoint, workers, answer, length, chunk)
    pieces = chunks(length, chunk)
    while True:
        started_at = time.perf_counter()
        for piece in pieces:
            for route in routes:
                socket.send_multipart([route, piece], copy=False)
        for _ in range(len(pieces) * workers):
            socket.recv(copy=False)
            socket.recv(copy=False)
        print_timing(time.perf_counter() - started_at)


def chunks(length: int, size: int) -> list[memoryview]:
    """Return `length` bytes in chunks of `size`."""
    payload = memoryview(bytearray(length))
    return [payload[at : at + size] for at in range(0, length, size)]


def gather(
    endpoint: str, workers: int, work: Callable[..., NoReturn], *arguments: object
) -> tuple["zmq.Socket[bytes]", list[bytes]]:
    """Start workers that call `work(endpoint, *arguments)`; return the server socket and their routes."""
    server = _socket(zmq.ROUTER)
    server.bind(endpoint)
    where = server.getsockopt_string(zmq.LAST_ENDPOINT).rstrip("\0")
    # Fork to reuse the imports. pyzmq creates a new context in each child.
    context = multiprocessing.get_context("fork")
    for _ in range(workers):
        context.Process(target=work, args=(where, *arguments)).start()
    return server, [server.recv_multipart()[0] for _ in range(workers)]


def connected(endpoint: str) -> "zmq.Socket[bytes]":
    """Connect to the server and announce this worker."""
    socket = _socket(zmq.DEALER)
    socket.connect(endpoint)
    socket.send(READY)
    return socket


def _socket(kind: int) -> "zmq.Socket[bytes]":
    keep_freed_memory()  # like all other sides
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context.instance()
    socket = context.socket(kind)
    # No queue limit, so that only the transfer itself takes time.
    socket.set_hwm(0)
    return socket


if __name__ == "__main__":
    serve(sys.argv[1], *map(int, sys.argv[2:]))
