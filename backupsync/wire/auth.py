"""HMAC authentication: both sides prove that they have the job's key, bound to the HELLO message.

`Authenticator` is the aggregator's side of the handshake, and `backupsync.connector` the other.
"""

import hashlib
import hmac
import secrets
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

import msgspec

from backupsync.wire.ddp_messages import SUPPORTED_DDP_PROTOCOLS, RankHello
from backupsync.wire.frames import Rejected
from backupsync.wire.messages import PROTOCOL, SUPPORTED_PROTOCOLS, Challenge, Hello, RefusalCode
from backupsync.wire.shard_messages import ShardHello

AnyHello = Hello | ShardHello | RankHello
H = TypeVar("H", bound=AnyHello)

_ROLES: Final[dict[type, tuple[str, tuple[int, ...], str]]] = {
    Hello: ("worker", SUPPORTED_PROTOCOLS, "run the same BackupSync version on both"),
    ShardHello: ("shard", (PROTOCOL,), "use the aggregator's image in spec.shard.template"),
    RankHello: ("rank", SUPPORTED_DDP_PROTOCOLS, "run the same version of BackupSync on both"),
}
"""For each type of hello message, which opens a connection: who sends it, the supported protocol versions,
and the suggested fix for a peer with another version."""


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
    """An authentication challenge that was sent to a peer, and has not been answered yet."""

    hello: H
    challenge: Challenge
    sent_at: float


class Authenticator(Generic[H]):
    """The aggregator's side of the HMAC handshake, for one `kind` of peer, such as workers.

    It only checks that a peer holds the job's key. The caller decides who belongs to the job.
    """

    def __init__(self, kind: type[H], uid: str, key: bytes, epoch: int, limit: int) -> None:
        """Prepare to authenticate the peers whose hello message has the type `kind`, for the job `uid`.

        `epoch` is the aggregator's attempt number, which rises with each replacement. At most `limit`
        unanswered challenges are kept; beyond that, the oldest is dropped.
        """
        self._role, _, _ = _ROLES[kind]
        self._uid = uid
        self._key = key
        self._epoch = epoch
        self._limit = limit
        self._pending: dict[bytes, _Pending[H]] = {}

    def challenge(self, route: bytes, hello: H, now: float = 0.0) -> Challenge:
        """Return a new challenge for the peer that sent `hello`, and remember it under its ZeroMQ `route`.

        `now` is stored for `expire`. Raises Rejected if the peer has another protocol version or job.
        """
        check_hello(hello, self._uid)
        challenge = Challenge(secrets.token_bytes(32), self._epoch)
        self._pending.pop(route, None)
        self._pending[route] = _Pending(hello, challenge, now)
        if len(self._pending) > self._limit:
            del self._pending[next(iter(self._pending))]
        return challenge

    def claimed(self, route: bytes) -> H | None:
        """Return the hello message of the peer at this ZeroMQ `route`, whose claims are not verified yet.

        Returns None if that peer has no unanswered challenge.
        """
        return self._pending[route].hello if route in self._pending else None

    def verify(self, route: bytes, proof: Signed | None) -> Authenticated[H]:
        """Check a peer's answer to its challenge, and return the authenticated peer.

        `proof` is None if the peer sent any other message. A challenge can be answered only once. Raises
        Rejected.
        """
        if proof is None or route not in self._pending:
            detail = f"the {self._role} sent a message before it had authenticated; it must reconnect"
            raise Rejected(RefusalCode.NOT_JOINED, detail)
        hello, challenge, _ = self._pending.pop(route)
        check_proof(self._key, hello, challenge, proof)
        return Authenticated(hello, challenge, aggregator_proof(self._key, hello, challenge))

    def expire(self, before: float) -> None:
        """Drop the unanswered challenges for which `challenge` was given a `now` earlier than `before`."""
        self._pending = {
            route: pending for route, pending in self._pending.items() if pending.sent_at >= before
        }


def check_hello(hello: AnyHello, uid: str) -> None:
    """Raise Rejected if the peer uses another protocol version or belongs to another job."""
    role, protocols, remedy = _ROLES[type(hello)]
    if hello.protocol not in protocols:
        supported = f"{protocols[0]} to {protocols[-1]}" if len(protocols) > 1 else protocols[0]
        detail = (
            f"the aggregator supports protocol {supported}, but the {role} uses {hello.protocol}; {remedy}"
        )
        raise Rejected(RefusalCode.PROTOCOL, detail)
    if hello.job != uid:
        detail = f"this aggregator serves job {uid}, but the {role} belongs to job {hello.job}"
        raise Rejected(RefusalCode.WRONG_JOB, detail)


def check_proof(key: bytes, hello: AnyHello, challenge: Challenge, proof: Signed) -> None:
    """Raise Rejected unless the peer holds the job's key."""
    if not matches(worker_proof(key, hello, challenge), proof.mac):
        role, _, _ = _ROLES[type(hello)]
        detail = f"the {role} could not prove that it holds this job's key (its shared secret)"
        raise Rejected(RefusalCode.WRONG_KEY, detail)


def worker_proof(key: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    """Return the 32-byte MAC with which any kind of peer answers `challenge`."""
    return _mac(key, b"worker", hello, challenge)


def aggregator_proof(key: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    """Return the 32-byte MAC with which the aggregator proves to a joining peer that it holds `key` too."""
    return _mac(key, b"aggregator", hello, challenge)


def attach_proof(
    key: bytes, side: Literal["worker", "shard"], shard_nonce: bytes, connection: int, worker_nonce: bytes
) -> bytes:
    """Return the 32-byte MAC that proves the job's key when a worker connects to a shard.

    `side` says which of the two sends it; a shard that connects in order to mirror another is the "worker".
    The MAC covers each side's random nonce and `connection`, the number that identifies this connection.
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
