"""A fake aggregator: a ROUTER socket that sends what a test scripts and records the worker's messages."""

import secrets
import time
from typing import Any

import numpy as np
import pytest
import zmq
from zmq.utils import z85

from backupsync.protocol.wire.auth import aggregator_proof, derive_key, matches, peer_proof
from backupsync.protocol.wire.frames import decode_from_worker, encode
from backupsync.protocol.wire.messages import (
    Assign,
    Challenge,
    Chunk,
    Commit,
    Evaluate,
    Hello,
    Leave,
    Parameters,
    Proof,
    Ready,
    Refused,
    Welcome,
)
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.wire.shared_memory import SharedMemory

DEADLINE = 30.0


class ScriptedAggregator:
    """One connection at a time; every wait has a deadline and ends at once when the worker has ended."""

    def __init__(self, endpoint: str, key: bytes, curve: bool = False) -> None:
        self.endpoint, self.key, self._curve = endpoint, key, curve
        self.failed = lambda: None
        """Returns a reason to stop waiting, if any."""
        self.route = b""
        self.memory: SharedMemory | None = None
        """Shared memory offered to each joining worker for its gradients."""
        self.received: list[Any] = []
        self.frames: list[list[bytes]] = []
        """The raw frames received."""
        self.context = zmq.Context()
        self.open()

    def open(self) -> None:
        self.socket = self.context.socket(zmq.ROUTER)
        self.socket.linger = 500
        if self._curve:
            self.socket.curve_server = True
            self.socket.curve_secretkey = z85.encode(derive_key(self.key, "curve"))
        self.socket.bind(self.endpoint)

    def disconnect(self) -> None:
        """Cut every connection."""
        self.socket.close()

    def close(self) -> None:
        self.disconnect()
        self.context.term()

    def receive(self, kind: Any = object, allow_ended: bool = False, timeout: float = DEADLINE) -> Any:
        """Return the next message of `kind` (and its payload in `.payload`), skipping others."""
        deadline = time.monotonic() + timeout
        while True:
            if self.socket.poll(20):
                route, *frames = self.socket.recv_multipart()
                message, payload = decode_from_worker(frames, 1 << 26)
                self.received.append(message)
                self.frames.append(frames)
                if isinstance(message, kind):
                    self.route, self.payload = route, payload
                    return message
                continue
            if not allow_ended and (why := self.failed()) is not None:
                pytest.fail(f"the worker ended while {kind} was awaited: {why}")
            if time.monotonic() > deadline:
                pytest.fail(f"no {kind} within {timeout} s; received {self.received[-5:]}")

    def received_of(self, op: str) -> list[tuple[Any, bytes]]:
        """Every message of a kind so far, with its payload."""
        pairs = zip(self.received, self.frames, strict=True)
        return [(m, frames[-1]) for m, frames in pairs if m.__struct_config__.tag == op]

    def send(self, message: Any, payload: Any = None) -> None:
        self.socket.send_multipart([self.route, *encode(message, payload)])

    def greet(self, epoch: int = 1) -> tuple[Hello, Challenge]:
        """HELLO and challenge."""
        return self.challenge(self.receive(Hello), epoch)

    def challenge(self, hello: Hello, epoch: int = 1) -> tuple[Hello, Challenge]:
        challenge = Challenge(secrets.token_bytes(32), epoch)
        self.send(challenge)
        return hello, challenge

    def welcome(self, epoch: int = 1, iteration: int = 0, send_initial: bool = False) -> Hello:
        """Run the complete join handshake."""
        return self.answer(self.receive(Hello), epoch, iteration, send_initial)

    def answer(self, hello: Hello, epoch: int = 1, iteration: int = 0, send_initial: bool = False) -> Hello:
        """Run the join after its HELLO; a HELLO repeated on a new connection takes precedence."""
        proof: Any = hello
        while isinstance(proof, Hello):
            hello, challenge = self.challenge(proof, epoch)
            proof = self.receive((Hello, Proof))
        assert matches(peer_proof(self.key, hello, challenge), proof.mac)
        self.schema = Schema(proof.schema)
        assert self.schema.hash == hello.schema_hash
        self.epoch = epoch
        region = self.memory.region if self.memory else None
        self.send(
            Welcome(aggregator_proof(self.key, hello, challenge), epoch, iteration, send_initial, region)
        )
        return hello

    def refuse(self, code: str, detail: str = "no") -> None:
        self.receive(Hello)
        self.send(Refused(code, detail))

    def parameters(
        self, iteration: int, moving: bytes | None = None, section: str = "moving", parts: int = 1
    ) -> None:
        slots = self.schema.frozen if section == "frozen" else self.schema.moving
        total = self.schema.section_bytes(slots)
        data = bytes(total) if moving is None else moving
        size = -(-total // parts)
        for offset in range(0, total, size):
            part = data[offset : offset + size]
            self.send(Parameters(self.epoch, iteration, section, offset, total), part)

    def share_parameters(self, iteration: int, memory: SharedMemory) -> None:
        """Announce that the parameters are in `memory`."""
        total = self.schema.section_bytes(self.schema.moving)
        self.send(Parameters(self.epoch, iteration, "moving", 0, total, memory.region))

    def assign(
        self, iteration: int, ticket: int, to_the_end: bool = False, next_tickets: tuple[int, ...] = ()
    ) -> None:
        self.send(Assign(self.epoch, iteration, ticket, next_tickets, to_the_end))

    def gradient(self) -> tuple[Commit, bytes]:
        """The next gradient: its COMMIT and its bytes in the wire dtype."""
        flat = bytearray()
        while True:
            message = self.receive((Chunk, Commit))
            if isinstance(message, Commit):
                return message, bytes(flat)
            assert message.offset == len(flat)
            if message.narrowed:
                assert all(message.narrowed), "this peer cannot read a chunk with both dtypes"
                flat += (np.frombuffer(self.payload, np.uint16).astype(np.uint32) << 16).tobytes()
            else:
                flat += self.payload

    def one_iteration(self, iteration: int, ticket: int) -> tuple[Commit, bytes]:
        """READY, parameters, ticket, gradient."""
        self.receive(Ready)
        self.parameters(iteration)
        self.assign(iteration, ticket)
        return self.gradient()

    def serve_until_commit(self, iteration: int, ticket: int) -> Commit:
        """Answer the worker as a real aggregator would, until a gradient is complete."""
        greeted: dict[bytes, tuple[Hello, Challenge]] = {}
        while True:
            text = self.receive((Hello, Proof, Ready, Commit))
            match text:
                case Hello():
                    greeted[self.route] = self.challenge(text)
                case Proof():
                    self.send(Welcome(aggregator_proof(self.key, *greeted[self.route]), 1, iteration, False))
                case Ready():
                    self.parameters(iteration)
                    self.assign(iteration, ticket)
                case Commit():
                    return text

    def evaluate(self, iteration: int, averaged: bool = True) -> None:
        self.send(Evaluate(iteration, averaged))

    def dismiss(self, why: str = "succeeded", **more: Any) -> None:
        self.send(Leave(why, **more))
