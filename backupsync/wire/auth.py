"""HMAC authentication: both sides prove that they have the job's key, bound to the HELLO message."""

import hashlib
import hmac
from typing import Literal

import msgspec

from backupsync.wire.chief_messages import ChiefHello
from backupsync.wire.ddp_messages import RankHello
from backupsync.wire.messages import Challenge, Hello
from backupsync.wire.shard_messages import ShardHello

AnyHello = Hello | ShardHello | ChiefHello | RankHello


def worker_proof(key: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    """Return the 32-byte MAC with which a worker, a shard or a chief answers `challenge`."""
    return _mac(key, b"worker", hello, challenge)


def aggregator_proof(key: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    """Return the 32-byte MAC that authenticates the aggregator's WELCOME."""
    return _mac(key, b"aggregator", hello, challenge)


def attach_proof(
    key: bytes, side: Literal["worker", "shard"], shard_nonce: bytes, connection: int, worker_nonce: bytes
) -> bytes:
    """Return the 32-byte MAC with which one `side` of a connection between a worker and a shard signs it."""
    transcript = msgspec.msgpack.encode(("attach", side, shard_nonce, connection, worker_nonce))
    return hmac.new(key, transcript, hashlib.sha256).digest()


def matches(expected: bytes, given: bytes) -> bool:
    """Compare in constant time."""
    return hmac.compare_digest(expected, given)


def derive_key(key: bytes, purpose: str) -> bytes:
    """Derive a 32-byte key for one purpose (control token, CURVE secret) from the job's single secret."""
    return hmac.new(key, b"backupsync/1/" + purpose.encode(), hashlib.sha256).digest()


def _mac(key: bytes, side: bytes, hello: AnyHello, challenge: Challenge) -> bytes:
    transcript = msgspec.msgpack.encode((side, hello, challenge))
    return hmac.new(key, transcript, hashlib.sha256).digest()
