"""A scripted worker that uses the real wire protocol."""

import hashlib
import mmap
import secrets
from typing import Any

import numpy as np
import zmq
from zmq.utils import z85

from backupsync.protocol.wire import messages as wire
from backupsync.protocol.wire.auth import aggregator_proof, derive_key, peer_proof
from backupsync.protocol.wire.frames import FROM_AGGREGATOR, decode, encode
from backupsync.protocol.wire.schema import Schema, chunks
from backupsync.protocol.wire.shared_memory import map_readable, map_writable

from .running_aggregator import CHUNK, KEY, SIZE, TARGET, UID, RunningAggregator, entries


class ScriptedPeer:
    """A worker that sends only what the test scripts."""

    def __init__(self, aggregator: RunningAggregator, rank: int = 0, **traits: Any) -> None:
        self.aggregator = aggregator
        self._maps = traits.get("maps", False)
        self.key: bytes = traits.get("key", KEY)
        self.entries = traits.get("entries", entries())
        self.schema = Schema(self.entries)
        self.hello = wire.Hello(
            job=traits.get("job", UID),
            rank=rank,
            attempt=traits.get("attempt", 1),
            start=traits.get("start", 0),
            incarnation=traits.get("incarnation", secrets.token_bytes(32)),
            protocol=traits.get("protocol", wire.PROTOCOL),
            schema_hash=self.schema.hash,
            nonce=secrets.token_bytes(32),
        )
        self.sections: dict[str, bytearray] = {}
        self.held = -1
        self.memory: mmap.mmap | None = None
        """Shared memory for gradients; None if they are sent as messages."""
        self.view: memoryview | None = None
        self.regions: set[int] = set()
        """The newest parameters in the aggregator's shared memory."""
        self.evaluates = True
        """Answer EVALUATE automatically, with `metrics`."""
        self.metrics: dict[str, float] = {}
        self.received: list[wire.FromAggregator] = []
        self.received_frames: list[list[bytes]] = []
        """The raw frames received from the aggregator."""
        self.sent: list[list[bytes]] = []
        self._context = zmq.Context()
        self.socket = self._context.socket(zmq.DEALER)
        self.socket.linger = 0
        if traits.get("curve"):
            public, secret = zmq.curve_keypair()
            self.socket.curve_publickey, self.socket.curve_secretkey = public, secret
            self.socket.curve_serverkey = zmq.curve_public(z85.encode(derive_key(self.key, "curve")))
        self.socket.connect(aggregator.launch.endpoint)

    def close(self) -> None:
        self._context.destroy(linger=0)  # also monitors, which a failing test leaves open

    def send(self, message: wire.FromWorker, payload: bytes | None = None) -> None:
        self.send_raw([bytes(frame) for frame in encode(message, payload)])

    def send_raw(self, frames: list[bytes]) -> None:
        self.sent.append(frames)
        self.socket.send_multipart(frames)

    def receive(self) -> wire.FromAggregator:
        """Return the next message, assembling parameter chunks along the way."""
        self.aggregator.until(lambda: self.socket.poll(20), f"a message to rank {self.hello.rank}")
        self.received_frames.append(self.socket.recv_multipart())
        message, payload = decode(self.received_frames[-1], CHUNK, FROM_AGGREGATOR)
        if isinstance(message, wire.Parameters) and message.memory is not None:
            self.view, self.held = memoryview(map_readable(message.memory)), message.iteration
            self.regions.add(message.memory.number)
            self.sections["moving"] = bytearray(self.view)
        elif isinstance(message, wire.Parameters):
            section = self.sections.setdefault(message.section, bytearray(message.total))
            section[message.offset : message.offset + len(payload)] = payload
            if message.section == "moving" and message.offset + len(payload) == message.total:
                self.held = message.iteration
        if isinstance(message, wire.Evaluate) and self.evaluates:
            self.send(wire.Evaluated(message.iteration, self.metrics))
        self.received.append(message)
        return message

    def expect(self, kind: type) -> Any:
        """Return the next message of this kind; earlier messages are kept in `received`."""
        while not isinstance(message := self.receive(), kind):
            pass
        return message

    def quiet(self) -> bool:
        return not self.socket.poll(0)

    def prove(self) -> None:
        """Send HELLO and answer the challenge."""
        self.send(self.hello)
        challenge = self.expect(wire.Challenge)
        self.expected_mac = aggregator_proof(self.key, self.hello, challenge)
        self.send(wire.Proof(peer_proof(self.key, self.hello, challenge), self.entries))

    def join(self) -> wire.Welcome:
        """Join, and send the initial state when asked."""
        self.prove()
        welcome = self.expect(wire.Welcome)
        assert welcome.mac == self.expected_mac
        self.epoch = welcome.epoch
        if self._maps:
            self.memory = map_writable(welcome.gradient)
        if welcome.send_initial:
            self.give_initial()
        return welcome

    def refusal(self) -> wire.Refused:
        """Try to join and return the refusal."""
        self.send(self.hello)
        while isinstance(answer := self.receive(), wire.Challenge):
            self.send(wire.Proof(peer_proof(self.key, self.hello, answer), self.entries))
        assert isinstance(answer, wire.Refused), answer
        return answer

    def initial_sections(self) -> tuple[bytes, bytes]:
        moving = bytearray(self.schema.section_bytes(self.schema.moving))
        return bytes(moving), b"\1" * self.schema.section_bytes(self.schema.frozen)

    def give_initial(self) -> None:
        moving, frozen = self.initial_sections()
        for section, data in (("moving", moving), ("frozen", frozen)):
            for offset, size in chunks(len(data), CHUNK):
                self.send(wire.Initial(section, offset), data[offset : offset + size])
        self.send(wire.InitialDone(hashlib.sha256(moving + frozen).digest(), 100))

    def ready(self) -> None:
        self.send(wire.Ready(self.held, maps=self.memory is not None))

    def parameters(self) -> np.ndarray:
        return np.frombuffer(bytes(self.sections["moving"]), dtype=np.float32)[:SIZE].copy()

    def gradient(self) -> bytes:
        """Gradient of half the squared distance to the target."""
        return (self.parameters() - TARGET).tobytes()

    def push(self, assign: wire.Assign, data: bytes | None = None, skip: int | None = None) -> None:
        """Send the chunks of a gradient, except the one at `skip`."""
        data = self.gradient() if data is None else data
        if self.memory is not None:
            self.memory[:] = data
            return
        for offset, size in chunks(len(data), CHUNK):
            if offset != skip:
                chunk = wire.Chunk(assign.iteration, assign.ticket, offset)
                self.send(chunk, data[offset : offset + size])

    def commit(self, assign: wire.Assign, payload: bytes | None = None, **changes: Any) -> None:
        fields = {"scale": 1.0, "examples": 4, "finite": True, "norm": 1.0, "loss": 0.5}
        fields |= {"written": self.memory is not None} | changes
        self.send(
            wire.Commit(
                epoch=assign.epoch,
                attempt=self.hello.attempt,
                iteration=assign.iteration,
                ticket=assign.ticket,
                **fields,
            ),
            payload,
        )

    def assigned(self) -> wire.Assign:
        """Send READY and wait for a ticket."""
        self.ready()
        return self.expect(wire.Assign)

    def await_leave(self) -> wire.Leave:
        """Send the last READY and wait for LEAVE."""
        self.ready()
        return self.expect(wire.Leave)

    def answer(self, assign: wire.Assign) -> wire.Verdict:
        """Compute the ticket's gradient, send all of it and return the verdict."""
        self.push(assign)
        self.commit(assign)
        return self.expect(wire.Verdict)
