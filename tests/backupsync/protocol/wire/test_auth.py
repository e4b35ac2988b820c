"""A join proof is bound to the key, the side and the whole handshake."""

import msgspec
import pytest

from backupsync.protocol.launch_config import control_token
from backupsync.protocol.wire.auth import Authenticator, aggregator_proof, derive_key, matches, peer_proof
from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import Proof

from .wire_examples import CHALLENGE, HELLO, digest

KEY, OTHER = bytes(range(32)), bytes(range(1, 33))
CHANGES = {
    "job": "other", "rank": 4, "attempt": 2, "start": 1, "incarnation": digest(1), "protocol": 1,
    "schema_hash": digest(1), "nonce": digest(1),
}  # fmt: skip


@pytest.mark.parametrize("proof", [peer_proof, aggregator_proof])
def test_the_same_handshake_and_key_give_a_matching_proof(proof):
    assert matches(proof(KEY, HELLO, CHALLENGE), proof(KEY, HELLO, CHALLENGE))
    assert len(proof(KEY, HELLO, CHALLENGE)) == 32


@pytest.mark.parametrize("proof", [peer_proof, aggregator_proof])
def test_another_key_proves_nothing(proof):
    assert not matches(proof(KEY, HELLO, CHALLENGE), proof(OTHER, HELLO, CHALLENGE))


def test_the_changes_cover_every_field_of_a_hello():
    assert CHANGES.keys() == set(HELLO.__struct_fields__)


@pytest.mark.parametrize(("field", "value"), CHANGES.items(), ids=CHANGES)
def test_a_proof_holds_for_no_other_hello(field, value):
    other = msgspec.structs.replace(HELLO, **{field: value})
    assert not matches(peer_proof(KEY, HELLO, CHALLENGE), peer_proof(KEY, other, CHALLENGE))


@pytest.mark.parametrize(("field", "value"), [("nonce", digest(1)), ("epoch", 3)])
def test_a_proof_cannot_be_replayed_against_another_challenge_or_epoch(field, value):
    other = msgspec.structs.replace(CHALLENGE, **{field: value})
    assert not matches(peer_proof(KEY, HELLO, CHALLENGE), peer_proof(KEY, HELLO, other))


def test_a_workers_proof_cannot_be_reflected_as_the_aggregators():
    assert not matches(peer_proof(KEY, HELLO, CHALLENGE), aggregator_proof(KEY, HELLO, CHALLENGE))


def test_keys_of_different_purposes_are_unrelated_and_none_is_the_jobs_key():
    derived = {derive_key(KEY, purpose) for purpose in ("control", "curve", "")}
    assert len(derived) == 3
    assert KEY not in derived
    assert control_token(KEY) == derive_key(KEY, "control").hex()


def test_a_proof_of_the_wrong_length_does_not_match():
    assert not matches(peer_proof(KEY, HELLO, CHALLENGE), b"")


@pytest.mark.parametrize(("limit", "expired"), [(1, 0), (2, 1)])
def test_a_challenge_ends_with_its_proof_at_the_limit_or_when_it_expires(limit, expired):
    auth = Authenticator(type(HELLO), HELLO.job, KEY, 1, limit)
    challenges = {route: auth.challenge(route, HELLO, now) for now, route in enumerate((b"old", b"new"))}
    proofs = {route: Proof(peer_proof(KEY, HELLO, one), ()) for route, one in challenges.items()}
    auth.expire(before=expired)
    assert auth.verify(b"new", proofs[b"new"]).hello == HELLO
    for route, proof in proofs.items():
        with pytest.raises(Rejected, match="not-joined"):
            auth.verify(route, proof)
