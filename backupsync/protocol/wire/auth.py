"""HMAC authentication: both sides prove that they have the job's key, bound to the HELLO message.

`Authenticator` is the aggregator's side of the handshake, and `backupsync.protocol.connector` the other.
"""

import hashlib
import hmac
import secrets
from collections.abc import Callable
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

import msgspec

from backupsync.errors import VERSION_REMEDY
from backupsync.protocol.wire.ddp_messages import RankHello
from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import PROTOCOL, Challenge, Hello, RefusalCode
from backupsync.protocol.wire.shard_messages import ShardHello

AnyHello = Hello | ShardHello | RankHello
H = TypeVar("H", bound=AnyHello)

_ROLES: Final[dict[type, str]] = {Hello: "worker", ShardHello: "shard", RankHello: "rank"}


class Signed(Protocol):
    """A message with a proof of the job's key."""

    @property
    def mac(self) -> bytes:
        """The HMAC with which the sender proves that it holds the job's key."""


class Authenticated(NamedTuple, Generic[H]):
    """A peer that holds the job's key."""

    hello: H
    challenge: Challenge
    mac: bytes
    """The HMAC that the aggregator puts in its welcome message, to prove that it holds the job's key too."""


class _Pending(NamedTuple, Generic[H]):
    hello: H
    challenge: Challenge
    sent_at: float


class Authenticator(Generic[H]):
    """The aggregator's side of the HMAC handshake, for one `kind` of peer, such as workers.

    It only checks that a peer holds the job's key, and speaks this protocol version. The caller
    decides who belongs to the job.
    """

    def __init__(
        self,
        kind: type[H],
        uid: str,
        key: bytes,
        aggregator_attempt: int,
        limit: int,
        is_member: Callable[[H], bool] = lambda _: False,
    ) -> None:
        """At most `limit` unanswered challenges are kept; beyond that, the oldest is dropped."""
        self.version_conflict = ""
        """The error about the first authenticated peer with another protocol version for which `is_member`
        holds; else empty. It fails the job, which a stranger or a replaced pod must not be able to do."""
        self._is_member = is_member
        self._role = _ROLES[kind]
        self._uid = uid
        self._key = key
        self._aggregator_attempt = aggregator_attempt
        self._limit = limit
        self._pending: dict[bytes, _Pending[H]] = {}

    def challenge(self, route: bytes, hello: H, now: float = 0.0) -> Challenge:
        """Return a challenge, and keep it under `route`. Raises Rejected for a peer of another job."""
        if hello.job != self._uid:
            detail = (
                f"this aggregator serves job {self._uid}, but the {self._role} belongs to job {hello.job}"
            )
            raise Rejected(RefusalCode.WRONG_JOB, detail)
        challenge = Challenge(secrets.token_bytes(32), self._aggregator_attempt)
        self._pending.pop(route, None)
        self._pending[route] = _Pending(hello, challenge, now)
        if len(self._pending) > self._limit:
            del self._pending[next(iter(self._pending))]
        return challenge

    def claimed(self, route: bytes) -> H | None:
        """Return the unverified hello of the peer at `route`, if it has an unanswered challenge."""
        return self._pending[route].hello if route in self._pending else None

    def verify(self, route: bytes, proof: Signed | None) -> Authenticated[H]:
        """Check a challenge's one answer, which is None for any other message. Raises Rejected."""
        if proof is None or route not in self._pending:
            detail = f"the {self._role} sent a message before it had authenticated; it must reconnect"
            raise Rejected(RefusalCode.NOT_JOINED, detail)
        hello, challenge, _ = self._pending.pop(route)
        check_proof(self._key, hello, challenge, proof)
        self._check_protocol(hello)
        return Authenticated(hello, challenge, aggregator_proof(self._key, hello, challenge))

    def expire(self, before: float) -> None:
        """Drop the unanswered challenges for which `challenge` was given a `now` earlier than `before`."""
        self._pending = {
            route: pending for route, pending in self._pending.items() if pending.sent_at >= before
        }

    def _check_protocol(self, hello: H) -> None:
        if hello.protocol == PROTOCOL:
            return
        detail = (
            f"the aggregator speaks protocol {PROTOCOL}, but a {self._role} speaks protocol "
            f"{hello.protocol}; {VERSION_REMEDY}"
        )
        if not self.version_conflict and self._is_member(hello):
            self.version_conflict = detail
        raise Rejected(RefusalCode.PROTOCOL, detail)


def check_proof(key: bytes, hello: AnyHello, challenge: Challenge, proof: Signed) -> None:
    """Raise Rejected unless the peer holds the job's key."""
    if not matches(peer_proof(key, hello, challenge), proof.mac):
        role = _ROLES[type(hello)]
        detail = f"the {role} could not prove that it holds this job's key (its shared secret)"
        raise Rejected(RefusalCode.WRONG_KEY, detail)


def peer_proof(key: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    """Return the 32-byte MAC with which a peer answers `challenge`."""
    return _mac(key, b"worker", hello, challenge)


def aggregator_proof(key: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    """Return the 32-byte MAC with which the aggregator proves to a joining peer that it holds `key` too."""
    return _mac(key, b"aggregator", hello, challenge)


def attach_proof(
    key: bytes, side: Literal["worker", "shard"], shard_nonce: bytes, connection: int, worker_nonce: bytes
) -> bytes:
    """Return the MAC with which `side` proves the job's key on a worker's connection to a shard.

    A shard that connects in order to mirror another is the "worker".
    """
    transcript = msgspec.msgpack.encode(("attach", side, shard_nonce, connection, worker_nonce))
    return hmac.new(key, transcript, hashlib.sha256).digest()


def matches(expected: bytes, given: bytes) -> bool:
    """Whether two MACs or tokens are equal, compared in constant time."""
    return hmac.compare_digest(expected, given)


def derive_key(key: bytes, purpose: str) -> bytes:
    """Derive a 32-byte key for one purpose (control token, CURVE secret) from the job's single secret."""
    return hmac.new(key, b"backupsync/1/" + purpose.encode(), hashlib.sha256).digest()


def _mac(key: bytes, side: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    transcript = msgspec.msgpack.encode((side, hello, challenge))
    return hmac.new(key, transcript, hashlib.sha256).digest()
